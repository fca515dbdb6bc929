package coordinator

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// dotTracker checks that coordinators learn the IDs of the writes that they replace. Without the ID, a late
// retry of the replaced write is not recognized, and comes back as a sibling.
//
// The tracker records which nodes know the write ID of each dot (version). It reports a violation if a
// coordinator replaces a dot without knowing its ID, although one of those nodes was reachable.
type dotTracker struct {
	mu           sync.Mutex
	dots         map[vclock.Dot]*dotInfo
	names        map[kv.WriteID]string // the name (content type) of each write, by id
	reachability map[kv.NodeID]reachability
	// writes that a coordinator replaced without knowing their write ID, by content type
	covered    map[string]dotInfo
	violations []string
}

// dotInfo holds the write id of a dot, and the nodes that have stored that id.
type dotInfo struct {
	id      kv.WriteID
	holders []holder
}

type holder struct {
	node, fallbackFor kv.NodeID
	since             time.Time
}

// reachability records whether a node replies to requests, and since when that has been so.
type reachability struct {
	unreachable bool
	since       time.Time
}

func newDotTracker() *dotTracker {
	return &dotTracker{
		dots: map[vclock.Dot]*dotInfo{}, names: map[kv.WriteID]string{},
		reachability: map[kv.NodeID]reachability{}, covered: map[string]dotInfo{},
	}
}

// onStore records that a node has stored the record r.
func (w *dotTracker) onStore(by holder, r kv.Record) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, v := range r.Live {
		w.names[v.Value.WriteID] = v.Value.ContentType
	}
	for _, id := range r.IDs {
		for _, d := range id.Dots {
			k := w.dots[d]
			if k == nil {
				k = &dotInfo{id: id.ID}
				w.dots[d] = k
			}
			again := func(h holder) bool { return h.node == by.node && h.fallbackFor == by.fallbackFor }
			if !slices.ContainsFunc(k.holders, again) {
				by.since = time.Now()
				k.holders = append(k.holders, by)
			}
		}
	}
}

// onFault records that the injected faults of a node have changed.
func (w *dotTracker) onFault(node kv.NodeID, f nodeFault) {
	w.mu.Lock()
	defer w.mu.Unlock()
	unreachable := f.refused || f.silent || f.unconnected || f.loseReply || f.slow > 0
	if w.reachability[node].unreachable != unreachable {
		w.reachability[node] = reachability{unreachable, time.Now()}
	}
}

// onAssign checks a new write. It reports a violation if the write replaces a version whose write ID the
// coordinator does not know, but could have fetched from a reachable node. The arguments are the coordinator,
// its cluster view, and the record before and after the write.
func (w *dotTracker) onAssign(at kv.NodeID, view ring.View, old, next kv.Record) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for d, k := range w.dots {
		if !next.Clock.Covers(d) || old.Clock.Covers(d) || slices.Contains(next.Attempts(k.id), d) {
			continue
		}
		name := w.names[k.id]
		// Skip a write that was already replaced elsewhere. Only the first node to replace a write must know
		// its ID. Other nodes may learn of the replacement by merging records.
		if _, before := w.covered[name]; before {
			continue
		}
		reachable := func(h holder) bool {
			_, known := view.Member(h.node)
			return known && w.wasReachable(h)
		}
		if i := slices.IndexFunc(k.holders, reachable); i >= 0 {
			w.violations = append(w.violations,
				fmt.Sprintf("n%d covers %s without its write id, although n%d knew the id and was reachable", at, name, k.holders[i].node))
		}
		w.covered[name] = dotInfo{k.id, slices.Clone(k.holders)}
	}
}

// wasReachable reports whether a coordinator that asked node h for a write ID would certainly have received
// it. That requires two things:
//
//   - h has been reachable for over a second.
//   - h stored the ID more than [fanout.MaxRescueDelay] ago. A coordinator waits at most that long for
//     replies, so h already had the ID when it was asked.
func (w *dotTracker) wasReachable(h holder) bool {
	now := w.reachability[h.node]
	return !now.unreachable && time.Since(now.since) > time.Second && time.Since(h.since) > fanout.MaxRescueDelay
}

// allowsSibling reports whether a read of r replicas is allowed to return the named write, although a newer
// write has replaced it.
//
// This can happen legitimately if the replacing node did not know the old write's ID. A late retry of the old
// write then looks new, and comes back as a sibling. But a read of all replicas must still hide the old write
// if any replica knew its ID.
func (w *dotTracker) allowsSibling(name string, r int) bool {
	k, ok := w.covered[name]
	owner := func(h holder) bool { return h.fallbackFor == 0 && h.node <= members }
	return ok && (r < members || !slices.ContainsFunc(k.holders, owner))
}
