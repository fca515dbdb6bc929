package write

import (
	"fmt"
	"maps"
	"math/bits"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// The search runs every small history of one leaderless key on the production code. kv/DESIGN.md describes its
// method and its limits. This file enumerates the histories, search_replica_test.go runs their attempts, and
// search_checks_test.go checks the guarantees.

// A kind is a type of request. Its letter is a capital if its w is a majority. Otherwise its w is 1, and its
// coordinator reaches no other replica.
type kind byte

var kindNames = map[kind]string{
	'P': "PUT with a context", 'X': "DELETE with a context", 'O': "overwrite", 'D': "delete",
	'B': "overwrite with a large value", 'N': "overwrite without an ID", 'T': "overwrite with a TTL",
	'I': "increment", 'S': "set of a counter", 'E': "expiry", 'F': "later expiry", 'R': "renewal",
	'L': "lock that is withdrawn", 'M': "new member of a set", 'U': "overwrite with a long TTL", 'C': "delete of a counter",
	'K': "removal of all members", 'Z': "removal of an empty key's expiry",
}

// is reports whether k is one of the given types, with any w.
func (k kind) is(capitals string) bool { return strings.IndexByte(capitals, byte(k&^0x20)) >= 0 }

func (k kind) hasMajority() bool { return k < 'a' }

// size limits the histories of one search.
type size struct {
	kinds            string
	writes, attempts int // a write has up to two attempts
}

// options describe the bucket, the cluster and the clients of one search.
type options struct {
	isSequence    bool // kinds has the type of each write, in order
	lastWriteWins bool
	hasDefaultTTL bool
	renewsKey     bool // each increment and each set of a counter has a TTL that outlasts the history
	isMixed       bool // the cluster has a node of the previous release, so retries leave no pins
	isConcurrent  bool // no write is acknowledged before another begins
	hasFastClocks bool // the IDs come from the future, and later writes have earlier ones
	isOvertaken   bool // each retry is stored before its first attempt
	isUnnumbered  bool // no attempt is marked as the first
	forgetsIDs    bool // one attempt may forget the IDs of all earlier writes
	keepsActors   bool // a value or increment gets the actor of an earlier attempt that its replica holds
	hasLateStores bool // a coordinator may receive more records between its read and its write
}

const (
	maxSearchWrites   = 5
	maxSearchAttempts = 8
)

// A set holds the numbers of attempts or of writes.
type set uint8

func (s set) has(i int) bool { return s&(1<<i) != 0 }

func (s set) all(yield func(int) bool) {
	for s != 0 && yield(bits.TrailingZeros8(uint8(s))) {
		s &= s - 1
	}
}

// replica is a state that some replica may be in.
type replica struct {
	*contents

	from set // the attempts whose results it has merged
}

type searchWrite struct {
	kind     kind
	id       kv.WriteID
	attempts set
	after    set // the writes that were acknowledged before this one began
	mustRead set // the attempts that a majority held then
	context  clientContext
}

func (w *searchWrite) isRetried() bool { return bits.OnesCount8(uint8(w.attempts)) > 1 }

// clientContext is a token, and what its client has seen.
type clientContext struct {
	source  replica
	token   vclock.Token
	shown   set  // the writes that the client has received
	isBlind bool // the source is a minority, which the write cannot reach
}

type searchAttempt struct {
	write       int
	base        replica // what its coordinator held
	stored      replica
	actor       vclock.Actor
	reply       vclock.Token
	isContinued bool // a later attempt has used its actor
	forgets     bool
	pins        bool // it is a retry with a majority
}

// history is a sequence of attempts, in the order in which they were stored.
type history struct {
	writes      [maxSearchWrites]searchWrite
	attempts    [maxSearchAttempts]searchAttempt
	nWrites, n  int
	states      []replica // all merges of the attempts' results, in all orders
	majority    replica   // what every read of a majority finds from now on
	hasMinority bool      // a request has used no majority
	hasForgot   bool
	unpinned    set // the writes whose IDs were forgotten by a replica that had received no retry of them
}

// search holds the state of one enumeration.
type search struct {
	size
	options
	*searchCluster

	buffers   [maxSearchAttempts][]replica
	winners   [1 << maxSearchWrites]set // the visible write for each set of concurrent overwrites
	histories int
	failures  map[string]failure
}

// failure is the shortest history that has failed a check.
type failure struct {
	length int
	text   string
}

func runSearch(t *testing.T, limit size, b options) *search {
	t.Helper()
	s := &search{size: limit, options: b, failures: make(map[string]failure)}
	e := bucket.Entry{}
	if b.lastWriteWins {
		e.Created = bucket.LWW
	}
	if b.hasDefaultTTL {
		e.TTL = time.Hour
	}
	oldest := release.Current
	if b.isMixed {
		oldest = release.Previous
	}
	s.searchCluster = newSearchCluster(t, e, oldest)
	s.extend(&history{states: []replica{s.empty}, majority: s.empty})
	return s
}

// extend tries every next attempt: a second one at an earlier write, or the first one at a new write.
func (s *search) extend(h *history) {
	if h.n == s.attempts {
		return
	}
	for i, w := range h.writes[:h.nWrites] {
		if !w.isRetried() && !w.kind.is("N") {
			s.tryReads(h, i)
		}
	}
	for acked := set(0); h.nWrites < s.writes && acked>>h.n == 0 && (acked == 0 || !s.isConcurrent); acked++ {
		s.beginWrite(*h, acked)
	}
}

// beginWrite tries every write that begins after the given attempts were acknowledged.
func (s *search) beginWrite(h history, acked set) {
	w := searchWrite{after: h.writesOf(acked), id: s.chooseID(&h)}
	for a := range acked.all {
		k := h.kindOf(a)
		if k.is("L") || bits.OnesCount8(uint8(acked&h.writes[h.attempts[a].write].attempts)) > 1 {
			return
		}
		if stored := h.attempts[a].stored; k.hasMajority() {
			w.mustRead, h.majority = w.mustRead|stored.from, s.merge(h.majority, stored)
		}
	}
	h.nWrites++
	kinds := s.kinds
	if s.isSequence {
		kinds = kinds[h.nWrites-1:][:1]
	}
	for _, k := range []byte(kinds) {
		w.kind = kind(k)
		if w.kind.is("PX") && acked&^h.attemptsOf(h.selectWrites(replacingKinds)) != 0 && h.selectWrites("MU") == 0 {
			continue // a context decides what a write replaces, so its start matters only to earlier overwrites and to expiries
		}
		for _, w.context = range s.listContexts(&h, w.kind) {
			next := h
			next.writes[h.nWrites-1], next.hasMinority = w, h.hasMinority || !w.kind.hasMajority() || w.context.isBlind
			s.tryReads(&next, h.nWrites-1)
		}
	}
}

func (s *search) chooseID(h *history) kv.WriteID {
	at := timeOfAttempt(h.n).Add(-time.Millisecond)
	if s.hasFastClocks {
		at = baseTime.Add(time.Minute - time.Duration(h.nWrites)*time.Second)
	}
	return kv.NewWriteID(at, func() uint64 { return uint64(h.nWrites) })
}

// listContexts returns the contexts that a client may have: from any read, and from any response to a write with w=1.
func (s *search) listContexts(h *history, k kind) []clientContext {
	list := []clientContext{{source: s.empty}}
	if !k.is("PX") {
		return list
	}
	if k.is("X") {
		list = nil
	}
	for _, r := range h.states[1:] {
		shown := s.view(r, timeOfAttempt(h.n)).shown
		list = append(list, clientContext{source: r, token: s.readToken(r, false), shown: shown},
			clientContext{source: r, token: s.readToken(r, true), shown: shown, isBlind: true})
	}
	for i, a := range h.attempts[:h.n] {
		if !h.kindOf(i).hasMajority() && a.reply.Seen.Dominates(a.stored.own.Clock) {
			list = append(list, clientContext{source: a.stored, token: a.reply, shown: 1 << a.write, isBlind: true})
		}
	}
	return list
}

// tryReads runs an attempt at write i on every state that its coordinator may find.
func (s *search) tryReads(h *history, i int) {
	w := &h.writes[i]
	switch {
	case w.context.isBlind:
		s.tryStores(h, i, s.empty)
	case w.kind.is("PX"):
		s.tryStores(h, i, w.context.source)
	default:
		for _, found := range h.states {
			isWithdrawal := w.kind.is("L") && w.attempts != 0
			if (isWithdrawal && found.from&w.attempts == 0) || (w.kind.hasMajority() && w.mustRead&^found.from != 0) {
				continue
			}
			s.tryStores(h, i, found)
		}
	}
}

func (s *search) tryStores(h *history, i int, found replica) {
	s.store(h, i, found, found)
	if !s.hasLateStores {
		return
	}
	for _, held := range h.states {
		if held != found && s.merge(held, found) == held {
			s.store(h, i, found, held)
		}
	}
}

// store runs an attempt at write i, whose coordinator has read found and now holds held. It goes on with the new
// history unless the attempt was refused or was a repeat, which adds no state.
func (s *search) store(before *history, i int, found, held replica) {
	h, w := *before, &before.writes[i]
	a := searchAttempt{write: i, base: held, actor: vclock.Actor(h.n + 1)}
	var mine vclock.Actor
	for earlier := range held.from.all {
		if s.keepsActors && !w.kind.is("EFR") && !h.attempts[earlier].isContinued && h.attempts[earlier].stored.from&^held.from == 0 {
			mine = h.attempts[earlier].actor
		}
	}
	run := attemptRun{
		write: w, number: i, isFirst: (w.attempts == 0) != s.isOvertaken && !s.isUnnumbered, at: timeOfAttempt(h.n),
		found: found, held: held, majority: h.majority, mine: mine, newActor: a.actor, renewsKey: s.renewsKey,
	}
	if w.kind.is("L") && w.attempts != 0 {
		run.withdrawn = vclock.Dot{Actor: h.attempts[bits.TrailingZeros8(uint8(w.attempts))].actor, Counter: 1}
	}
	if !s.runAttempt(&run) {
		return
	}
	a.pins = !run.isFirst && w.kind.hasMajority() && !s.isMixed
	a.actor, a.reply, a.stored = run.actor, run.reply, replica{run.result, held.from | 1<<h.n}
	for earlier := range h.n {
		h.attempts[earlier].isContinued = h.attempts[earlier].isContinued || h.attempts[earlier].actor == a.actor
	}
	h.majority = run.majority
	h.writes[i].attempts |= 1 << h.n
	s.addAttempt(h, a)
	if s.forgetsIDs && !h.hasForgot && i > 0 {
		newest := slices.MaxFunc(h.writes[:i], func(a, b searchWrite) int { return a.id.Compare(b.id) })
		h.hasForgot, a.forgets, a.stored.contents = true, true, s.forgetIDs(run.result, newest.id.Issued().Add(time.Millisecond))
		for j := range h.nWrites {
			if h.writes[j].id.Compare(newest.id) <= 0 {
				h.unpinned |= 1 << j
			}
		}
		for earlier := range (held.from | found.from).all {
			if h.attempts[earlier].pins {
				h.unpinned &^= 1 << h.attempts[earlier].write
			}
		}
		s.addAttempt(h, a)
	}
}

// addAttempt merges the result of an attempt with all states until nothing new appears. That includes every
// pattern of lost, repeated and delayed messages among any number of replicas.
func (s *search) addAttempt(h history, a searchAttempt) {
	h.attempts[h.n] = a
	first := len(h.states)
	states := append(append(s.buffers[h.n][:0], h.states...), a.stored)
	for i := first; i < len(states); i++ {
		for _, other := range states[1:i] {
			if m := s.merge(states[i], other); !slices.Contains(states[first:], m) {
				states = append(states, m)
			}
		}
	}
	s.buffers[h.n], h.states = states, states
	h.n++
	s.histories++
	s.checkHistory(&h, states[first:])
	s.extend(&h)
}

// hasLostEvidence reports whether a key has forgotten a write that has a second attempt, before a retry of it was acknowledged.
func (h *history) hasLostEvidence() bool {
	for i := range h.unpinned.all {
		if h.writes[i].isRetried() {
			return true
		}
	}
	return false
}

func (h *history) kindOf(attempt int) kind { return h.writes[h.attempts[attempt].write].kind }

func (h *history) writesOf(attempts set) (writes set) {
	for a := range attempts.all {
		writes |= 1 << h.attempts[a].write
	}
	return writes
}

func (h *history) attemptsOf(writes set) (attempts set) {
	for w := range writes.all {
		attempts |= h.writes[w].attempts
	}
	return attempts
}

// selectWrites returns the writes of the given types, with any w.
func (h *history) selectWrites(capitals string) (writes set) {
	for i := range h.nWrites {
		if h.writes[i].kind.is(capitals) {
			writes |= 1 << i
		}
	}
	return writes
}

// require keeps the history if it is the shortest that fails the named check in the state r.
func (s *search) require(ok bool, check string, h *history, r replica) {
	if ok {
		return
	}
	if known, hasFailed := s.failures[check]; hasFailed && known.length <= h.n {
		return
	}
	var text strings.Builder
	for i, a := range h.attempts[:h.n] {
		w := &h.writes[a.write]
		fmt.Fprintf(&text, "\n  %s: %s, w=%s, begun after %s, on a replica with %s", h.nameAttempts(1<<i), kindNames[w.kind&^0x20],
			map[bool]string{true: "2", false: "1"}[w.kind.hasMajority()], nameWrites(w.after), h.nameAttempts(a.base.from))
		if w.kind.is("PX") {
			fmt.Fprintf(&text, "; its context is from %s", h.nameAttempts(w.context.source.from))
		}
		if a.forgets {
			text.WriteString("; it forgets the earlier IDs")
		}
	}
	fmt.Fprintf(&text, "\n  a merge of %s shows %s", h.nameAttempts(r.from), nameWrites(s.view(r, endOfHistory).shown))
	s.failures[check] = failure{h.n, text.String()}
}

func (h *history) nameAttempts(attempts set) string {
	var names []string
	for a := range attempts.all {
		w := h.attempts[a].write
		names = append(names, fmt.Sprintf("%c%d", 'A'+w, 1+bits.OnesCount8(uint8(h.writes[w].attempts&(1<<a-1)))))
	}
	return "[" + strings.Join(names, " ") + "]"
}

func nameWrites(writes set) string {
	var names []string
	for w := range writes.all {
		names = append(names, string(rune('A'+w)))
	}
	return "[" + strings.Join(names, " ") + "]"
}

// searchCase is one search. It runs at its small size in the fast tests. TRIALS=all adds the large sizes.
type searchCase struct {
	name    string
	options options
	small   size
	large   []size
}

var searchCases = []searchCase{
	{"values", options{}, size{"PXODod", 3, 3}, []size{{"PXODod", 3, 4}, {"POo", 3, 5}}},
	{"majorities", options{hasFastClocks: true}, size{"OD", 3, 4}, []size{{"POD", 3, 5}}},
	{"retried deletes", options{isSequence: true}, size{"OD", 2, 4}, []size{{"ODOD", 4, 6}}},
	{"contexts", options{hasLateStores: true}, size{"POo", 2, 4}, []size{{"PXOo", 3, 4}}},
	{"cycles", options{hasFastClocks: true, isConcurrent: true}, size{"o", 3, 6}, nil},
	{"large values", options{isOvertaken: true}, size{"BD", 3, 4}, []size{{"BOD", 3, 5}}},
	{"one coordinator", options{hasFastClocks: true, keepsActors: true}, size{"PONTo", 3, 3}, []size{{"PONTo", 3, 4}}},
	{"forgotten IDs", options{forgetsIDs: true}, size{"OD", 3, 4}, []size{{"POo", 3, 4}, {"OD", 3, 5}}},
	{"forgotten expiries", options{forgetsIDs: true}, size{"OER", 3, 4}, []size{{"OER", 3, 5}}},
	{"forgotten renewals", options{forgetsIDs: true, renewsKey: true}, size{"SI", 2, 4}, []size{{"SID", 3, 4}}},
	{"unnumbered renewals", options{isUnnumbered: true, renewsKey: true, isConcurrent: true}, size{"I", 2, 4}, []size{{"I", 3, 6}}},
	{"cycles of renewals", options{isUnnumbered: true, renewsKey: true, isConcurrent: true}, size{"I", 3, 5}, nil},
	{"unnumbered overwrites", options{isUnnumbered: true, forgetsIDs: true}, size{"OD", 2, 4}, []size{{"POD", 3, 4}}},
	{"forgotten fast IDs", options{forgetsIDs: true, hasFastClocks: true}, size{"O", 3, 4}, []size{{"Oo", 3, 5}}},
	{"last write wins", options{lastWriteWins: true}, size{"ODo", 3, 3}, []size{{"ODodI", 3, 4}}},
	{"counters", options{keepsActors: true}, size{"SDIi", 3, 3}, []size{{"SODIi", 3, 4}}},
	{"counters beside PUTs", options{hasLateStores: true}, size{"PS", 2, 4}, []size{{"PS", 3, 5}, {"OS", 3, 4}}},
	{"overtaken counters", options{hasLateStores: true, isOvertaken: true}, size{"PS", 2, 4}, []size{{"PSD", 3, 4}}},
	{"expiries", options{keepsActors: true}, size{"IiEFr", 3, 3}, []size{{"TIiEFRr", 4, 4}}},
	{"counters with a TTL", options{keepsActors: true, renewsKey: true}, size{"SDIi", 3, 3}, []size{{"SDIi", 3, 4}}},
	{"retried counters with a TTL", options{isOvertaken: true, renewsKey: true}, size{"SIi", 2, 4}, nil},
	{"counters that renew", options{keepsActors: true, renewsKey: true}, size{"IiEF", 3, 3}, []size{{"IiEF", 4, 4}}},
	{"repeated renewals", options{isSequence: true}, size{"IFrr", 4, 4}, nil},
	{"overruled renewals", options{isSequence: true}, size{"IFRr", 4, 4}, nil},
	{"default TTL", options{hasDefaultTTL: true}, size{"TIisEF", 3, 3}, []size{{"TIisEF", 4, 4}}},
	{"deletes beside items", options{}, size{"MURFXDdC", 3, 3}, []size{{"MURXD", 4, 4}}},
	{"deletes of expired values", options{isSequence: true}, size{"MTD", 3, 4}, nil},
	{"deletes with old contexts", options{isSequence: true}, size{"MUOX", 4, 4}, nil},
	{"deletes beside increments", options{isSequence: true}, size{"UIX", 3, 4}, nil},
	{"locks", options{isSequence: true, isOvertaken: true}, size{"TLL", 3, 5}, nil},
	{"beside the previous release", options{forgetsIDs: true, isMixed: true}, size{"OD", 3, 4}, nil},
}

// TestEveryHistory checks the guarantees of leaderless writes on every small history, and prints the shortest that
// fails each check. Every change to the rules of writes, merges or reads must pass it.
func TestEveryHistory(t *testing.T) {
	for _, c := range searchCases {
		c.run(t, c.small)
	}
	for _, c := range searchCases {
		for i := 0; i < len(c.large) && trials.All(); i++ {
			c.run(t, c.large[i])
		}
	}
}

func (c searchCase) run(t *testing.T, limit size) {
	t.Helper()
	t.Run(fmt.Sprintf("%s:%s,%d,%d", c.name, limit.kinds, limit.writes, limit.attempts), func(t *testing.T) {
		s := runSearch(t, limit, c.options)
		t.Logf("%d histories, %d different states", s.histories, len(s.interned))
		for _, check := range slices.Sorted(maps.Keys(s.failures)) {
			t.Errorf("%s:%s", check, s.failures[check].text)
		}
	})
}
