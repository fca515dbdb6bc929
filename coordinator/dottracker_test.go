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

// dotTracker records, for each dot (write version), which nodes know the id of that write. It detects a write
// that replaces a version without knowing its id. That is allowed only while no node that knows the id is
// reachable, because a late retry of the replaced write then comes back as a sibling.
type dotTracker struct {
	mu           sync.Mutex
	dots         map[vclock.Dot]*dotInfo
	names        map[kv.WriteID]string // the name (content type) of each write, by id
	reachability map[kv.NodeID]reachability
	covered      map[string]dotInfo // writes that were replaced by a node that did not know their ids, by name
	violations   []string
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

// onAssign checks that a write replaced no version whose id it could have learned from a reachable node. The
// arguments are the writing node, its cluster view, and the record before and after the write.
func (w *dotTracker) onAssign(at kv.NodeID, view ring.View, old, next kv.Record) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for d, k := range w.dots {
		if !next.Clock.Covers(d) || old.Clock.Covers(d) || slices.Contains(next.Attempts(k.id), d) {
			continue
		}
		name := w.names[k.id]
		// already replaced by an earlier write; this node may just have merged that write's result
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

// wasReachable reports whether a coordinator could have learned a write's id from the node h. The node must
// have been reachable for over a second, and have known the id for longer than a coordinator's search for it
// takes ([fanout.MaxRescueDelay]).
func (w *dotTracker) wasReachable(h holder) bool {
	now := w.reachability[h.node]
	return !now.unreachable && time.Since(now.since) > time.Second && time.Since(h.since) > fanout.MaxRescueDelay
}

// allowsSibling reports whether a read of r replicas may return the named write together with the write that
// replaced it. It may not if one of those replicas certainly knew the write's id.
func (w *dotTracker) allowsSibling(name string, r int) bool {
	k, ok := w.covered[name]
	owner := func(h holder) bool { return h.fallbackFor == 0 && h.node <= members }
	return ok && (r < members || !slices.ContainsFunc(k.holders, owner))
}
