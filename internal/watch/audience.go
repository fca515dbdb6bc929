package watch

import (
	"context"
	"iter"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// This file makes the cost of a change independent of the clients that watch other prefixes. A client that has read the
// whole log sleeps until an entry with its prefix is appended. It then skips the entries in between, even if they have been
// evicted, because none of them concerns it. A key that no client watches is not even read.

// audiences indexes a feed's clients by the prefix that they watch. It is guarded by feed.mu.
type audiences struct {
	byPrefix map[string]*audience
	lengths  []int // the distinct lengths of the prefixes, in ascending order
}

// audience holds the clients of one prefix.
type audience struct {
	clients  int
	leftAt   time.Time // when a client last disconnected
	sleepers []*sleeper
}

// sleeper is a client that waits for a change with its prefix.
type sleeper struct {
	wake    chan struct{}
	current []kv.NodeID // the members whose logged changes the client had all received when it fell asleep
	// These fields say where the client continues. They are set when wake is closed.
	isAwake  bool
	logIndex int
	passed   Cursor
}

// maxLingeringPrefixes is the size of the index above which a prefix is dropped with its last client. Otherwise it stays for
// feedLinger, so that a change between two long polls is read, and its later reports are recognized as duplicates.
const maxLingeringPrefixes = 8 << 10

// joinAudience registers a client of a prefix. The client must call leaveAudience.
func (f *feed) joinAudience(prefix string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.audiences.byPrefix[prefix] == nil {
		f.audiences.byPrefix[prefix] = new(audience)
		f.audiences.addLength(len(prefix))
	}
	f.audiences.byPrefix[prefix].clients++
}

func (f *feed) leaveAudience(prefix string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	a := f.audiences.byPrefix[prefix]
	a.clients, a.leftAt = a.clients-1, time.Now()
	if a.clients == 0 && len(f.audiences.byPrefix) > maxLingeringPrefixes {
		delete(f.audiences.byPrefix, prefix)
	}
}

func (x *audiences) addLength(n int) {
	if i, found := slices.BinarySearch(x.lengths, n); !found {
		x.lengths = slices.Insert(x.lengths, i, n)
	}
}

// dropAbandoned removes the prefixes that have had no client for feedLinger.
func (x *audiences) dropAbandoned(now time.Time) {
	x.lengths = x.lengths[:0]
	for prefix, a := range x.byPrefix {
		if a.clients == 0 && now.Sub(a.leftAt) > feedLinger {
			delete(x.byPrefix, prefix)
		} else {
			x.addLength(len(prefix))
		}
	}
}

// matchKey yields the audience of each watched prefix of a key's name.
func (x *audiences) matchKey(name string) iter.Seq[*audience] {
	return func(yield func(*audience) bool) {
		for _, n := range x.lengths {
			if n > len(name) {
				return
			}
			if a := x.byPrefix[name[:n]]; a != nil && !yield(a) {
				return
			}
		}
	}
}

// splitByAudience separates the changes that some client watches from the others, which it marks as unread.
func (f *feed) splitByAudience(changes []*change) (watched, unread []*change) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, c := range changes {
		if c.unread = len(slices.Collect(f.audiences.matchKey(c.key.Name))) == 0; c.unread {
			unread = append(unread, c)
		} else {
			watched = append(watched, c)
		}
	}
	return watched, unread
}

// needsEveryUpdate reports whether an idle client waits for something besides its events: a cursor, its goal, the end of an
// outage, or evidence for [feed.isAheadOfMember]. The caller must hold f.mu.
func (f *feed) needsEveryUpdate(r *follower) bool {
	for id, m := range f.members {
		if m.reachable && m.latest < positionOf(r.resumed.positions, id) {
			return true
		}
	}
	hasOutage := len(r.reported)+len(f.outages.list) > 0 || f.outages.listedAt.IsZero()
	return r.owesCursor || r.sync.goal != nil || (r.q.OnUnreadable != nil && hasOutage)
}

// beginSleep returns the channel on which a client waits that has read the whole log, and has the cursor c. The caller
// must hold f.mu, and must call endSleep before the client reads the log again.
func (f *feed) beginSleep(r *follower, c Cursor) <-chan struct{} {
	if f.needsEveryUpdate(r) {
		return f.changed
	}
	r.sleeper = &sleeper{wake: make(chan struct{})}
	for id, m := range f.members {
		if positionOf(c.Delivered, id) >= m.logEnd {
			r.sleeper.current = append(r.sleeper.current, id)
		}
	}
	a := f.audiences.byPrefix[r.q.Prefix]
	a.sleepers = append(a.sleepers, r.sleeper)
	return r.sleeper.wake
}

// sendHeartbeatAsleep sends a sleeping client its cursor if that is due, and reports whether it can sleep on. Waking it would
// take the feed's lock many times, and with thousands of clients on a busy machine, the polls would queue behind them.
func (r *follower) sendHeartbeatAsleep(ctx context.Context) bool {
	if r.sleeper == nil || r.sync.wanted || time.Since(r.sentAt) < heartbeat {
		return false
	}
	r.w.yieldToSim("follow", 0)
	return ctx.Err() == nil && r.f.advanceSleeper(r) && r.send(nil, r.c) == nil && len(r.reported) == 0
}

// advanceSleeper moves a client's cursor past the changes that it has slept through. It returns false if the client must wake.
func (f *feed) advanceSleeper(r *follower) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if r.sleeper.isAwake || f.needsEveryUpdate(r) {
		return false
	}
	for _, id := range r.sleeper.current {
		if m := f.members[id]; m != nil {
			r.c = r.c.advanceNode(id, m.polledUpTo)
		}
	}
	return true
}

// endSleep moves a client past the log entries that it has slept through.
func (f *feed) endSleep(r *follower) {
	s := r.sleeper
	if s == nil {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if !s.isAwake {
		a := f.audiences.byPrefix[r.q.Prefix]
		a.sleepers = slices.DeleteFunc(a.sleepers, func(other *sleeper) bool { return other == s })
		f.wakeSleeper(s)
	}
	r.sleeper, r.logIndex, r.c.Delivered = nil, s.logIndex, r.c.Delivered.Merge(s.passed.Delivered)
}

// wakeSleeper makes a client continue at the present end of the log. The caller must hold f.mu.
func (f *feed) wakeSleeper(s *sleeper) {
	s.isAwake, s.logIndex = true, f.dropped+len(f.log)
	for _, id := range s.current {
		if m := f.members[id]; m != nil {
			s.passed = s.passed.advanceNode(id, m.logEnd)
		}
	}
	close(s.wake)
}

func (f *feed) wakeAudience(a *audience) {
	for _, s := range a.sleepers {
		f.wakeSleeper(s)
	}
	a.sleepers = nil
}

// wakeEveryone wakes the clients of all prefixes, for a change in the state of a member. The caller must hold f.mu.
func (f *feed) wakeEveryone() {
	for _, prefix := range slices.Sorted(maps.Keys(f.audiences.byPrefix)) {
		f.wakeAudience(f.audiences.byPrefix[prefix])
	}
}
