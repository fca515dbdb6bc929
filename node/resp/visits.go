package resp

import (
	"context"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// This file looks after the homes where clients of this node wait.

// lost has the clients look again that wait at a home since before a visit.
func (w *Waits) lost(home kv.NodeID, visit kv.HLC) {
	for _, p := range w.places {
		if p.home == home && p.visit < visit {
			p.look()
		}
	}
}

const (
	// followEvery is how often the node looks whether the homes may be others. The check sends no message.
	followEvery = 250 * time.Millisecond
	// visitEvery is how often a home is asked whether it knows those who wait there, and visitTime
	// bounds the question.
	visitEvery = 3 * time.Second
	visitTime  = 2 * time.Second
	// pause is how long a client keeps its places that has waited for as long as it wanted.
	pause = 500 * time.Millisecond
	// keeps is after how long it looks again all the same: the key may hold another kind by now.
	keeps = 10 * time.Second
)

// watch looks after the homes where clients wait, until none does.
func (w *Waits) watch(ctx context.Context) {
	timer := time.NewTicker(followEvery)
	defer timer.Stop()
	reached, asked := uint64(0), time.Now()
	for {
		asks := false
		select {
		case <-w.changed:
		case <-timer.C:
			w.endPauses()
			if now := w.homes.Reached(); now != reached {
				reached = now
				w.follow()
			}
			if asks = time.Since(asked) >= visitEvery; !asks {
				continue
			}
			asked = time.Now()
		case <-ctx.Done():
		}
		all, over := w.reports(asks, ctx.Err() != nil)
		if over {
			return
		}
		var open sync.WaitGroup
		for to, r := range all {
			open.Go(func() { w.visit(ctx, to, r) })
		}
		open.Wait()
	}
}

// report is what a home is told and asked.
type report struct {
	visit kv.HLC
	gone  []uint64
}

// reports returns what the homes are to be told, and asked if it is time. over says that nobody waits,
// or that the node ends.
func (w *Waits) reports(asks, ends bool) (all map[kv.NodeID]report, over bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if ends || asks && len(w.places) == 0 && len(w.gone) == 0 {
		w.watched = false
		clear(w.gone)
		clear(w.visits)
		return nil, true
	}
	all = map[kv.NodeID]report{}
	for home, gone := range w.gone {
		all[home] = report{gone: gone, visit: w.visits[home]}
	}
	clear(w.gone)
	if asks {
		for home, visit := range w.visits {
			all[home] = report{visit: visit, gone: all[home].gone}
		}
	}
	return all, false
}

func (w *Waits) visit(ctx context.Context, home kv.NodeID, r report) {
	ctx, cancel := context.WithTimeout(ctx, visitTime)
	defer cancel()
	ask := w.homes.Visit
	if home == w.self {
		ask = func(context.Context, kv.NodeID, kv.HLC, []uint64) (bool, error) {
			return w.Visited(home, r.visit, r.gone), nil
		}
	}
	if known, err := ask(ctx, home, r.visit, r.gone); known && err == nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.visits[home] == r.visit {
		delete(w.visits, home)
	}
	w.lost(home, r.visit+1)
}

// follow has the clients look again whose keys have another home.
func (w *Waits) follow() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, p := range w.places {
		if !p.due && w.homes.HomeOf(p.key) != p.toward {
			p.look()
		}
	}
}

// endPauses gives up the places of clients that do not ask again.
func (w *Waits) endPauses() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for one, since := range w.pausing {
		if time.Since(since) > pause {
			w.release(one)
		}
	}
}
