package write

import (
	"cmp"
	"fmt"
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

// This search strands one attempt on a replica that is cut off, and lets another attempt at that write succeed. It runs each
// sequence of requests with and without the stranded attempt, and tolerates no difference in what a client sees.

const (
	stepGap  = 4 * time.Second // between two requests
	shortTTL = 2 * time.Second // passes before the next request
	midTTL   = 6 * time.Second // passes after the next request
	longTTL  = time.Hour
)

// A step is a request with the default quorums. A change with a TTL renews the key.
type step struct {
	kind kind
	ttl  time.Duration
}

func (s step) String() string {
	if s.ttl == 0 {
		return kindNames[s.kind]
	}
	return fmt.Sprintf("%s (%v)", kindNames[s.kind], s.ttl)
}

// stranding says how the attempts at the retried write are timed and numbered.
type stranding struct {
	isFirst        bool          // the stranded attempt is marked as the first
	isAfterFirst   bool          // it is a retry: the first attempt succeeds, and another retry confirms that
	wait, lead, by time.Duration // the request is this late, its stranded attempt has read this much earlier, and stores after by
}

var strandings = []stranding{
	{isFirst: true, lead: 100 * time.Millisecond},
	{lead: 100 * time.Millisecond},
	{isAfterFirst: true, lead: 100 * time.Millisecond},
	// An earlier expiry passes between the attempts, in either order.
	{isFirst: true, wait: 2500 * time.Millisecond, lead: time.Second},
	{isFirst: true, wait: 1900 * time.Millisecond, lead: 100 * time.Millisecond, by: 400 * time.Millisecond},
	// The attempt is stored after the write has expired, or after the next request.
	{isFirst: true, lead: 100 * time.Millisecond, by: 3 * time.Second},
	{isFirst: true, lead: 100 * time.Millisecond, by: 7 * time.Second},
}

// timeline is a sequence of requests, and the state of the majority after it.
type timeline struct {
	text     string
	n        int
	now      time.Time
	majority replica
	stranded replica   // what the replica that is cut off holds; nil contents if no attempt is stranded yet
	storedAt time.Time // when it stored the stranded attempt
	last     replica   // the state if it has returned after the last request
	healed   []replica // the majority's state if that replica has returned after an earlier request
}

type strandedSearch struct {
	*searchCluster

	steps     []step
	length    int
	histories int
	failures  map[string]string
}

// attempt runs one attempt at the next request on the state r, and returns the new state.
func (s *strandedSearch) attempt(l *timeline, st step, r replica, run attemptRun) replica {
	id := kv.NewWriteID(l.now, func() uint64 { return uint64(l.n) })
	run.write, run.number, run.ttl, run.renewsKey = &searchWrite{kind: st.kind, id: id}, l.n, st.ttl, st.ttl != 0
	run.found, run.held, run.majority, run.isUnanimous = r, r, r, true
	if st.kind.is("PX") { // all attempts have the context of the client's one read
		run.write.context.token.Seen = cmp.Or(run.clientRead, r).own.Clock.WithoutRetired(nil)
	}
	if st.kind.is("K") && r.listItems(0) == 0 {
		return r
	}
	if s.runAttempt(&run); run.result != nil {
		r = replica{contents: run.result}
	}
	if st.kind.is("K") && s.observe(r, run.at) == (view{}) { // the coordinator clears the expiry of a key that has become empty
		return s.attempt(l, step{kind: 'Z'}, r, attemptRun{at: run.at.Add(time.Millisecond), isFirst: true, newActor: run.newActor + 100})
	}
	return r
}

// observe returns the values and, as stored, the members that a client sees.
func (s *strandedSearch) observe(r replica, at time.Time) view {
	v := s.view(r, at)
	return view{shown: v.shown, doubled: v.doubled, stored: s.viewItems(r, at)}
}

func (s *strandedSearch) extend(l timeline) {
	if l.n == s.length {
		return
	}
	for _, st := range s.steps {
		if l.stranded.contents != nil {
			s.tryLater(l, st)
			continue
		}
		for _, how := range strandings {
			s.tryStranding(l, st, how)
		}
		next := l
		next.majority = s.attempt(&l, st, l.majority, attemptRun{at: l.now, isFirst: true, newActor: vclock.Actor(10 + l.n)})
		next = next.after(st.String(), 0)
		if at := next.now.Add(3 * longTTL); st.kind.is("POT") {
			s.require(s.viewItems(l.majority, at)&^s.viewItems(next.majority, at) == 0, "a value's TTL erases members", &next, at)
		}
		s.extend(next)
	}
}

func (l timeline) after(text string, wait time.Duration) timeline {
	l.text, l.n, l.now = l.text+"\n  "+text, l.n+1, l.now.Add(wait+stepGap)
	return l
}

func (s *strandedSearch) tryStranding(l timeline, st step, how stranding) {
	next, at := l, l.now.Add(how.wait+100*time.Millisecond)
	l.now = at.Add(-how.lead) // when the client issues the ID
	next.storedAt = l.now.Add(how.by)
	next.stranded = s.attempt(&l, st, l.majority, attemptRun{at: next.storedAt, delay: how.by, isFirst: how.isFirst, newActor: 1})
	if how.isAfterFirst {
		next.majority = s.attempt(&l, st, next.majority, attemptRun{at: at, isFirst: true, newActor: 2})
	}
	next.majority = s.attempt(&l, st, next.majority, attemptRun{at: at.Add(5 * time.Millisecond), newActor: 3, clientRead: l.majority})
	if next.stranded == l.majority || next.majority == l.majority { // an attempt was refused, or had nothing to do
		return
	}
	s.check(next.after(fmt.Sprintf("%v, stranded as %+v", st, how), how.wait))
}

// tryLater runs a request after the retry, with and without the loss of all write IDs that a busy key or four minutes cause.
func (s *strandedSearch) tryLater(l timeline, st step) {
	for _, forgets := range []bool{false, true} {
		apply := func(r replica) replica {
			run := attemptRun{at: l.now, isFirst: true, newActor: vclock.Actor(10 + l.n)}
			if r == l.last { // the replica returns between the client's read and its write
				run.clientRead = l.majority
			}
			r = s.attempt(&l, st, r, run)
			if forgets && len(r.own.Live) > 0 {
				r.contents = s.forgetIDs(r.contents, l.now)
			} else if forgets {
				r.contents = s.intern(contents{own: r.own, receipts: s.forgetIDs(r.contents, l.now).receipts})
			}
			return r
		}
		next := l
		next.majority, next.healed, next.last = apply(l.majority), nil, replica{}
		for _, r := range l.healed {
			next.healed = append(next.healed, apply(r))
		}
		s.check(next.after(st.String()+map[bool]string{true: ", and the key forgets its IDs"}[forgets], 0))
	}
}

// check lets the replica return, compares what clients see from now on, and extends the timeline.
func (s *strandedSearch) check(l timeline) {
	s.histories++
	if l.storedAt.Before(l.now) {
		l.last = s.merge(l.majority, l.stranded)
		l.healed = append(slices.Clip(l.healed), l.last)
	}
	for _, r := range l.healed {
		for _, at := range []time.Time{l.now, l.now.Add(stepGap), l.now.Add(longTTL / 2), l.now.Add(3 * longTTL)} {
			want, got := s.observe(l.majority, at), s.observe(r, at)
			s.require(want.shown&^got.shown == 0 && want.stored&^got.stored == 0, "a stranded attempt erases data", &l, at)
			s.require(got.shown&^want.shown == 0 && got.stored&^want.stored == 0, "a stranded attempt brings data back", &l, at)
			s.require(got.doubled == 0 && !r.isAsymmetric, "a write counts twice, or a merge is not commutative", &l, at)
		}
	}
	s.extend(l)
}

func (s *strandedSearch) require(ok bool, check string, l *timeline, at time.Time) {
	if known, hasFailed := s.failures[check]; !ok && (!hasFailed || strings.Count(known, "\n") > l.n+1) {
		s.failures[check] = fmt.Sprintf("%s\n  the difference shows %v after the last request", l.text, at.Sub(l.now)+stepGap)
	}
}

var (
	valueSteps = []step{{'P', 0}, {'O', 0}, {'T', shortTTL}, {'X', 0}, {'D', 0}, {'E', shortTTL}, {'F', midTTL}, {'R', longTTL}}
	itemSteps  = []step{
		{'M', 0}, {'M', shortTTL}, {'M', midTTL}, {'M', longTTL}, {'K', 0}, {'E', shortTTL}, {'R', longTTL}, {'O', 0}, {'T', shortTTL},
	}
	// A put or a delete beside members can set an expiry too.
	mixedSteps = []step{{'M', 0}, {'M', midTTL}, {'U', longTTL}, {'T', shortTTL}, {'D', 0}, {'K', 0}, {'P', 0}}
	countSteps = []step{{'I', 0}, {'I', midTTL}, {'I', longTTL}, {'S', 0}, {'S', midTTL}, {'C', 0}, {'E', shortTTL}, {'P', 0}, {'X', 0}}
)

// TestStrandedAttempts checks that an attempt has no effect once another has succeeded, however long its replica is away.
func TestStrandedAttempts(t *testing.T) {
	trials.SkipUnlessSlow(t)
	length := 3
	if trials.All() {
		length = 4
	}
	for name, steps := range map[string][]step{"values": valueSteps, "items": itemSteps, "both": mixedSteps, "counters": countSteps} {
		for suffix, b := range map[string]bucket.Entry{
			"": {}, " with a default TTL": {Properties: bucket.Properties{TTL: 2 * longTTL}}, " under last write wins": {Created: bucket.LWW},
		} {
			t.Run(name+suffix, func(t *testing.T) {
				s := &strandedSearch{searchCluster: newSearchCluster(t, b, release.Current), steps: steps, length: length}
				s.failures = make(map[string]string)
				s.extend(timeline{now: baseTime, majority: s.empty})
				t.Logf("%d histories, %d different states", s.histories, len(s.interned))
				for check, text := range s.failures {
					t.Errorf("%s:%s", check, text)
				}
			})
		}
	}
}
