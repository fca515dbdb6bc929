package home

import (
	"fmt"
	"math"
	"math/bits"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// This file searches all orders in which a few writes of two keys, the creation of a unique index, an expiry, repairs and failovers
// can happen on three replicas. Production code computes the records, finds the claims and decides them. The log record, its
// takeover and the group's lock follow DESIGN.md. A write that a failover interrupts is sent again, even if it was committed.

// uniqueRule is a rule of the protocol around the check. The search can leave one out, to show that it is needed.
type uniqueRule string

const (
	locksWholeGroup uniqueRule = "a claim locks its group"
	asksQuorum      uniqueRule = "a lookup asks a quorum"
	takesOverFirst  uniqueRule = "a step waits for the takeover"
	informsAll      uniqueRule = "the search for duplicates waits until all nodes enforce the index"
	commitsLog      uniqueRule = "the search for duplicates commits the log record"
)

// maxUniqueStates ends a search that has grown too large, before it takes all memory.
const maxUniqueStates = 300_000

const earlyTime, expiryTime, lateTime = 1000, 2000, 3000

var (
	searchIndex = index.Definition{ID: 1, Bucket: "b~one", Name: "i", Pointer: "/v", Type: index.String, PerGroup: true, Unique: true}
	searchPeers = [2]uint8{1, 2}
	searchKeys  = [2]string{"a", "b"}
	searchOps   = map[string]kv.Op{
		"x":       {Verb: kv.VerbSet, Value: []byte(`{"v":"x"}`)},
		"y":       {Verb: kv.VerbSet, Value: []byte(`{"v":"y"}`)},
		"xy":      {Verb: kv.VerbSet, Value: []byte(`{"v":["x","y"]}`)},
		"x+ttl":   {Verb: kv.VerbSet, Value: []byte(`{"v":"x"}`), Ends: expiryTime},
		"expire":  {Verb: kv.VerbExpire, Ends: expiryTime},
		"persist": {Verb: kv.VerbExpire},
		"delete":  {Verb: kv.VerbRemove},
	}
	searchValues = [2]index.Value{"x", "y"}
)

// searchWrite names the operation of one step on each key. The empty write only commits the log record.
type searchWrite [2]string

// A version is only a rank among the three replicas. Records are indexes into [uniqueSearch.records], where 0 is the absent record.
type searchReplica struct {
	data     [2]struct{ version, record uint8 }
	log      searchLog
	enforces bool
}

type searchLog struct {
	version   uint8
	isForeign bool // an earlier term has written it
	pending   [2]uint8
}

type writePhase uint8

const (
	waiting  writePhase = iota
	lookedUp            // the write holds the group's lock, and knows the holders
	sent                // the log record is only on the home
	committed
	finished
)

type searchProgress struct {
	phase   writePhase
	holders [2][2]bool // by value and key
}

const (
	maxSearchWrites = 3
	creationWrite   = maxSearchWrites     // the position of the creation's empty write
	takeoverWrite   = maxSearchWrites + 1 // the position of the home's takeover
)

type uniqueState struct {
	replicas   [3]searchReplica
	writes     [maxSearchWrites + 2]searchProgress
	failovers  uint8
	isLate     bool // the expiry has passed
	isHomeLate bool // the home's clock says so
	isInformed bool // the creation may search for duplicates
	isVerified bool
}

type uniqueSearch struct {
	writes    []searchWrite
	failovers uint8
	without   uniqueRule

	records  []kv.Record
	indexes  map[string]uint8 // by describeRecord
	seen     map[uniqueState]bool
	path     []string
	failure  []string // the moves that lead to a duplicate
	refusals int
	verified int
}

func chooseTime(isLate bool) kv.HLC {
	if isLate {
		return kv.Instant(lateTime)
	}
	return kv.Instant(earlyTime)
}

func (s *uniqueSearch) applyOp(record uint8, op string, isLate bool) kv.Record {
	old := s.records[record]
	by := kv.Author{
		Stamp: max(chooseTime(isLate), old.LatestStamp()+1), Session: math.MaxUint64, Mint: func() vclock.Actor { return 1 },
		Home: true, MarksTTL: true,
	}
	next, _, _ := by.Apply(kv.Key{}, new(searchOps[op]), old)
	return next
}

// findRecord returns the index of a record that is equivalent to r.
func (s *uniqueSearch) findRecord(r kv.Record) uint8 {
	name := describeRecord(r)
	if _, isKnown := s.indexes[name]; !isKnown {
		s.indexes[name], s.records = uint8(len(s.records)), append(s.records, r)
	}
	return s.indexes[name]
}

// describeRecord leaves out the versions of a record, so that the search visits equivalent states once.
func describeRecord(r kv.Record) string {
	text := fmt.Append(nil, r.LatestStamp() >= chooseTime(true), r.End())
	for _, v := range r.Live {
		if text = fmt.Append(text, v.Value.Kind, v.Value.Expires); v.Value.Kind == kv.KindValue {
			text = append(text, v.Value.Inline...)
		}
	}
	return string(text)
}

func (s *uniqueSearch) listValues(record uint8, isLate bool) []kv.Version {
	return s.records[record].View(true, chooseTime(isLate).Time()).Values()
}

func (s *uniqueSearch) holdsValue(record uint8, v index.Value, isLate bool) bool {
	return slices.ContainsFunc(s.listValues(record, isLate), func(d kv.Version) bool { return searchIndex.Matches(d.Value.Inline, v) })
}

// readKey returns the newest record of a key on the given replicas.
func (st *uniqueState) readKey(key int, from ...uint8) uint8 {
	newest := st.replicas[from[0]].data[key]
	for _, i := range from {
		if found := st.replicas[i].data[key]; found.version > newest.version {
			newest = found
		}
	}
	return newest.record
}

// hasDuplicate looks at the data records of all replicas, which hold only committed changes.
func (s *uniqueSearch) hasDuplicate(st *uniqueState) bool {
	return slices.ContainsFunc(searchValues[:], func(v index.Value) bool {
		return s.holdsValue(st.readKey(0, 0, 1, 2), v, st.isLate) && s.holdsValue(st.readKey(1, 0, 1, 2), v, st.isLate)
	})
}

// home is the position of the home among the replicas, and newVersion outranks all versions of a normalized state.
const home, newVersion = 0, 4

// normalize replaces the versions with their ranks, and sorts the replicas other than the home.
func (st *uniqueState) normalize() {
	for _, field := range []func(*searchReplica) *uint8{
		func(r *searchReplica) *uint8 { return &r.log.version },
		func(r *searchReplica) *uint8 { return &r.data[0].version },
		func(r *searchReplica) *uint8 { return &r.data[1].version },
	} {
		used := uint8(1) // 0 stays the version of an absent record
		for i := range st.replicas {
			used |= 1 << *field(&st.replicas[i])
		}
		for i := range st.replicas {
			version := field(&st.replicas[i])
			*version = uint8(bits.OnesCount8(used & (1<<*version - 1)))
		}
	}
	if r := &st.replicas; slices.Compare(r[1].sortKey(), r[2].sortKey()) > 0 {
		r[1], r[2] = r[2], r[1]
	}
}

func (r *searchReplica) sortKey() []uint8 {
	return []uint8{r.log.version, r.data[0].version, r.data[1].version}
}

func (st *uniqueState) hasForeignLog() bool { return st.replicas[home].log.isForeign }

func (st *uniqueState) isAnyWrite(from, to writePhase) bool {
	return slices.ContainsFunc(st.writes[:], func(p searchProgress) bool { return p.phase >= from && p.phase <= to })
}

func (st *uniqueState) sendLog(i int, pending [2]uint8) {
	st.replicas[home].log, st.writes[i] = searchLog{version: newVersion, pending: pending}, searchProgress{phase: sent}
}

// decideWrite runs write i at the home, which catches up with its keys from itself and peer.
func (s *uniqueSearch) decideWrite(st uniqueState, i int, peer uint8) uniqueState {
	var pending [2]uint8
	var changes []index.KeyChange
	for key, op := range s.writes[i] {
		if old := st.readKey(key, home, peer); op != "" {
			next := s.applyOp(old, op, st.isHomeLate)
			pending[key] = s.findRecord(next)
			changes = append(changes, index.KeyChange{
				Name: searchKeys[key], Before: s.listValues(old, st.isHomeLate), After: next.View(true, chooseTime(st.isHomeLate).Time()).Values(),
			})
		}
	}
	facts, missing, p := uniqueFacts{holders: map[indexedValue][]string{}}, missingFactsError{}, &st.writes[i]
	for v := 0; v < len(searchValues) && p.phase == lookedUp; v++ {
		facts.holders[indexedValue{searchIndex, searchValues[v]}] = slices.DeleteFunc(slices.Clone(searchKeys[:]), func(name string) bool {
			return !p.holders[v][slices.Index(searchKeys[:], name)]
		})
	}
	switch {
	case !st.replicas[home].enforces:
		st.sendLog(i, pending)
	case facts.checkIndex(&searchIndex, changes, nil, &missing) != nil:
		*p, s.refusals = searchProgress{phase: finished}, s.refusals+1
	case len(missing.values) == 0:
		st.sendLog(i, pending)
	default:
		if p.phase = lookedUp; s.without == asksQuorum {
			peer = home
		}
		for v, value := range searchValues {
			for key := range searchKeys {
				p.holders[v][key] = s.holdsValue(st.readKey(key, home, peer), value, st.isHomeLate)
			}
		}
	}
	return st
}

// visitWrites tries to begin each step. A group has one round in flight.
func (s *uniqueSearch) visitWrites(st uniqueState, peer uint8) {
	if st.isAnyWrite(sent, committed) {
		return
	}
	if st.hasForeignLog() {
		next := st
		for i := range next.writes { // the takeover needs the group's lock, so a write that holds it starts again
			if next.writes[i].phase == lookedUp {
				next.writes[i] = searchProgress{}
			}
		}
		next.sendLog(takeoverWrite, st.replicas[home].log.pending)
		s.visit(next, "take over")
	}
	isLocked := st.isAnyWrite(lookedUp, lookedUp) && s.without != locksWholeGroup
	for i, w := range s.writes {
		phase := st.writes[i].phase
		if phase == waiting && !isLocked && (!st.hasForeignLog() || s.without == takesOverFirst) || phase == lookedUp && !st.hasForeignLog() {
			s.visit(s.decideWrite(st, i, peer), "run %q with replica %d", w, peer)
		} else if phase == lookedUp && s.without == takesOverFirst {
			s.visit(s.keepFactsOverTakeover(st), "take over under the lock")
		}
	}
	if st.isInformed && st.writes[creationWrite].phase == waiting && !isLocked && !st.hasForeignLog() {
		if st.sendLog(creationWrite, [2]uint8{}); s.without != commitsLog {
			s.visit(st, "commit the log record")
		}
	}
}

func (*uniqueSearch) keepFactsOverTakeover(st uniqueState) uniqueState {
	st.sendLog(takeoverWrite, st.replicas[home].log.pending)
	return st
}

// visitRound advances the round in flight.
func (s *uniqueSearch) visitRound(st uniqueState, peer uint8) {
	i := slices.IndexFunc(st.writes[:], func(p searchProgress) bool { return p.phase == sent || p.phase == committed })
	if i < 0 {
		return
	}
	log := st.replicas[home].log
	if st.writes[i].phase == sent {
		st.replicas[peer].log, st.writes[i].phase = log, committed
		s.visit(st, "commit on replica %d", peer)
		return
	}
	apply := func(replica uint8) {
		for key, record := range log.pending {
			if record != 0 {
				st.replicas[replica].data[key].version, st.replicas[replica].data[key].record = newVersion, record
			}
		}
	}
	apply(peer)
	s.visit(st, "apply on replica %d", peer)
	apply(home)
	st.replicas[home].log, st.writes[i].phase = searchLog{version: newVersion}, finished
	s.visit(st, "apply on replica %d and the home, and trim", peer)
}

// visitFailovers makes each replica the home of a new term. It merges the log record from itself and one peer.
func (s *uniqueSearch) visitFailovers(st uniqueState) {
	for i := range st.writes {
		if st.writes[i].phase != finished || i == takeoverWrite {
			st.writes[i] = searchProgress{}
		}
	}
	for i := range st.replicas {
		log := &st.replicas[i].log
		log.isForeign = log.version > 0
	}
	st.failovers, st.isHomeLate = st.failovers+1, false // the new home's clock may be behind
	for chosen := range st.replicas {
		for _, peer := range searchPeers {
			next := st
			r := &next.replicas
			if r[home], r[chosen] = r[chosen], r[home]; r[peer].log.version > r[home].log.version {
				r[home].log = r[peer].log
			}
			s.visit(next, "replica %d becomes the home with replica %d", chosen, peer)
		}
	}
}

// visitCreation advances the creation of the index.
func (s *uniqueSearch) visitCreation(st uniqueState) {
	enforcing := 0
	for i := range st.replicas {
		if next := st; st.replicas[i].enforces {
			enforcing++
		} else {
			next.replicas[i].enforces = true
			s.visit(next, "replica %d enforces the index", i)
		}
	}
	isSettled := st.writes[creationWrite].phase == finished ||
		s.without == commitsLog && !st.hasForeignLog() && !st.isAnyWrite(sent, committed)
	switch {
	case !st.isInformed && (enforcing == len(st.replicas) || s.without == informsAll && enforcing >= 2):
		st.isInformed = true
		s.visit(st, "begin the search for duplicates")
	case st.isInformed && isSettled && !s.hasDuplicate(&st):
		st.isVerified = true
		s.verified++
		s.visit(st, "find no duplicate")
	}
}

func (s *uniqueSearch) visit(st uniqueState, move string, args ...any) {
	if st.normalize(); s.seen[st] || s.failure != nil || len(s.seen) > maxUniqueStates {
		return
	}
	s.seen[st], s.path = true, append(s.path, fmt.Sprintf(move, args...))
	defer func() { s.path = s.path[:len(s.path)-1] }()
	if st.isVerified && s.hasDuplicate(&st) {
		s.failure = slices.Clone(s.path)
		return
	}
	for _, peer := range searchPeers {
		s.visitWrites(st, peer)
		s.visitRound(st, peer)
		if next := st; st.replicas[peer].log.version > st.replicas[home].log.version {
			next.replicas[home].log = st.replicas[peer].log
			s.visit(next, "repair the home's log record from replica %d", peer)
		}
	}
	if st.failovers < s.failovers {
		s.visitFailovers(st)
	}
	if !st.isVerified {
		s.visitCreation(st)
	}
	expires := func(w searchWrite) bool { return slices.Contains(w[:], "x+ttl") || slices.Contains(w[:], "expire") }
	if st.isLate, st.isHomeLate = true, true; slices.ContainsFunc(s.writes, expires) {
		s.visit(st, "the home's clock passes the expiry")
	}
}

type uniqueCase struct {
	writes     []searchWrite
	failovers  uint8
	isCreating bool // the index is created meanwhile
}

var uniqueCases = map[string]uniqueCase{
	"rivals":              {writes: []searchWrite{{"x", ""}, {"", "x"}, {"delete", ""}}, failovers: 2},
	"a swap":              {writes: []searchWrite{{"x", "y"}, {"y", "x"}, {"", "xy"}}, failovers: 1},
	"one batch":           {writes: []searchWrite{{"x", "xy"}, {"x", ""}, {"delete", "x"}}, failovers: 1},
	"a value's TTL":       {writes: []searchWrite{{"x+ttl", ""}, {"", "x"}, {"x", ""}}, failovers: 1},
	"a key's expiry":      {writes: []searchWrite{{"x+ttl", ""}, {"", "x"}, {"persist", ""}}, failovers: 1},
	"a shortened expiry":  {writes: []searchWrite{{"x", ""}, {"expire", ""}, {"", "x"}}, failovers: 1},
	"a build":             {writes: []searchWrite{{"x", ""}, {"", "x"}}, failovers: 1, isCreating: true},
	"a build and a batch": {writes: []searchWrite{{"x", "x"}}, failovers: 2, isCreating: true},
}

func searchUnique(c uniqueCase, without uniqueRule) *uniqueSearch {
	s := &uniqueSearch{
		writes: c.writes, failovers: c.failovers, without: without,
		records: make([]kv.Record, 1), indexes: map[string]uint8{describeRecord(kv.Record{}): 0}, seen: make(map[uniqueState]bool),
	}
	st := uniqueState{isVerified: !c.isCreating}
	for i := range st.replicas {
		st.replicas[i].enforces = !c.isCreating
	}
	s.visit(st, "start")
	return s
}

// No two keys have one value in a verified index.
func TestSearchUniqueIndex(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for name, c := range uniqueCases {
		t.Run(name, func(t *testing.T) {
			s := searchUnique(c, "")
			if s.failure != nil {
				t.Fatalf("two keys have the same value after:\n%s", strings.Join(s.failure, "\n"))
			}
			if s.refusals == 0 || c.isCreating && s.verified == 0 || len(s.seen) > maxUniqueStates {
				t.Errorf("the search has met %d states, %d refusals and %d verified indexes", len(s.seen), s.refusals, s.verified)
			}
			t.Logf("%d states", len(s.seen))
		})
	}
}

func TestSearchUniqueIndexNeedsEveryRule(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for rule, name := range map[uniqueRule]string{
		locksWholeGroup: "rivals", asksQuorum: "rivals", takesOverFirst: "rivals", informsAll: "a build", commitsLog: "a build and a batch",
	} {
		if searchUnique(uniqueCases[name], rule).failure == nil {
			t.Errorf("the search finds no duplicate without the rule that %s", rule)
		}
	}
}
