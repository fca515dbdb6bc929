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

// witness knows at every moment who could tell of which write a dot is. It watches
// for writes that cover a dot without having learnt that. So they may while nobody
// who could tell is heard; a late attempt at the covered write then shows beside
// what replaced it.
type witness struct {
	mu      sync.Mutex
	dots    map[vclock.Dot]*knowledge
	names   map[kv.WriteID]string // the content types of the writes
	hearing map[kv.NodeID]hearing
	covered map[string]knowledge // writes that were covered while nobody could tell, by name
	broken  []string
}

// knowledge is who could tell that a dot is of the write id.
type knowledge struct {
	id      kv.WriteID
	holders []holder
}

type holder struct {
	node, standInFor kv.NodeID
	since            time.Time
}

// hearing says whether a node answers, and since when.
type hearing struct {
	deaf  bool
	since time.Time
}

func newWitness() *witness {
	return &witness{
		dots: map[vclock.Dot]*knowledge{}, names: map[kv.WriteID]string{},
		hearing: map[kv.NodeID]hearing{}, covered: map[string]knowledge{},
	}
}

// stored is told what a node keeps from now on.
func (w *witness) stored(by holder, r kv.Record) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, v := range r.Live {
		w.names[v.Value.WriteID] = v.Value.ContentType
	}
	for _, id := range r.IDs {
		for _, d := range id.Dots {
			k := w.dots[d]
			if k == nil {
				k = &knowledge{id: id.ID}
				w.dots[d] = k
			}
			again := func(h holder) bool { return h.node == by.node && h.standInFor == by.standInFor }
			if !slices.ContainsFunc(k.holders, again) {
				by.since = time.Now()
				k.holders = append(k.holders, by)
			}
		}
	}
}

// turned is told that a node's trouble is another.
func (w *witness) turned(node kv.NodeID, f trouble) {
	w.mu.Lock()
	defer w.mu.Unlock()
	deaf := f.refused || f.silent || f.unknown || f.loseReply || f.slow > 0
	if w.hearing[node].deaf != deaf {
		w.hearing[node] = hearing{deaf, time.Now()}
	}
}

// assigned is told what a write made of a record, at a node with that view: it can
// ask nobody whom it does not know.
func (w *witness) assigned(at kv.NodeID, view ring.View, old, next kv.Record) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for d, k := range w.dots {
		if !next.Clock.Covers(d) || old.Clock.Covers(d) || slices.Contains(next.Attempts(k.id), d) {
			continue
		}
		name := w.names[k.id]
		if _, before := w.covered[name]; before { // and was heard of from who did not know either
			continue
		}
		heard := func(h holder) bool {
			_, known := view.Member(h.node)
			return known && w.answers(h)
		}
		if i := slices.IndexFunc(k.holders, heard); i >= 0 {
			w.broken = append(w.broken, fmt.Sprintf("n%d covers %s unheard, of which n%d could have told", at, name, k.holders[i].node))
		}
		w.covered[name] = knowledge{k.id, slices.Clone(k.holders)}
	}
}

// answers reports whether the node has answered for longer than a request lasts, and could
// tell when it was asked: a search ends with [fanout.MaxRescueDelay].
func (w *witness) answers(h holder) bool {
	now := w.hearing[h.node]
	return !now.deaf && time.Since(now.since) > time.Second && time.Since(h.since) > fanout.MaxRescueDelay
}

// excuses reports whether a read that has heard r owners may show the write beside
// what replaced it: not if one of these could tell.
func (w *witness) excuses(name string, r int) bool {
	k, ok := w.covered[name]
	owner := func(h holder) bool { return h.standInFor == 0 && h.node <= members }
	return ok && (r < members || !slices.ContainsFunc(k.holders, owner))
}
