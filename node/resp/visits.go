package resp

import (
	"context"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// This file looks after the homes where clients of this node wait.

// retryStaleEntries has the clients look again that wait at a home since before a visit.
func (w *Waits) retryStaleEntries(home kv.NodeID, visit kv.HLC) {
	for _, p := range w.entries {
		if p.Home == home && p.Visit < visit {
			p.markDue()
		}
	}
}

const (
	// homeCheckInterval is how often the node looks whether the homes may be others. The check sends no message.
	homeCheckInterval = 250 * time.Millisecond
	// heartbeatInterval is how often a home is asked whether it knows those who wait there, and heartbeatTimeout
	// bounds the question.
	heartbeatInterval = 3 * time.Second
	heartbeatTimeout  = 2 * time.Second
	// retainPeriod is how long a client keeps its places that has waited for as long as it wanted.
	retainPeriod = 500 * time.Millisecond
	// maxEntryAge is after how long it looks again all the same: the key may hold another kind by now.
	maxEntryAge = 10 * time.Second
)

// monitorHomes looks after the homes where clients wait, until none does.
func (w *Waits) monitorHomes(ctx context.Context) {
	timer := time.NewTicker(homeCheckInterval)
	defer timer.Stop()
	reached, asked := uint64(0), time.Now()
	for {
		asks := false
		select {
		case <-w.changed:
		case <-timer.C:
			w.releaseRetained()
			if now := w.homes.Reached(); now != reached {
				reached = now
				w.followMovedHomes()
			}
			if asks = time.Since(asked) >= heartbeatInterval; !asks {
				continue
			}
			asked = time.Now()
		case <-ctx.Done():
		}
		all, over := w.collectHeartbeats(asks, ctx.Err() != nil)
		if over {
			return
		}
		var open sync.WaitGroup
		for to, r := range all {
			open.Go(func() { w.sendHeartbeat(ctx, to, r) })
		}
		open.Wait()
	}
}

// heartbeat is what a home is told and asked.
type heartbeat struct {
	visit kv.HLC
	gone  []uint64
}

// collectHeartbeats returns what the homes are to be told, and asked if it is time. over says that nobody waits,
// or that the node ends.
func (w *Waits) collectHeartbeats(asks, ends bool) (all map[kv.NodeID]heartbeat, over bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if ends || asks && len(w.entries) == 0 && len(w.abandoned) == 0 {
		w.monitoring = false
		clear(w.abandoned)
		clear(w.visits)
		return nil, true
	}
	all = map[kv.NodeID]heartbeat{}
	for home, gone := range w.abandoned {
		all[home] = heartbeat{gone: gone, visit: w.visits[home]}
	}
	clear(w.abandoned)
	if asks {
		for home, visit := range w.visits {
			all[home] = heartbeat{visit: visit, gone: all[home].gone}
		}
	}
	return all, false
}

func (w *Waits) sendHeartbeat(ctx context.Context, home kv.NodeID, r heartbeat) {
	ctx, cancel := context.WithTimeout(ctx, heartbeatTimeout)
	defer cancel()
	ask := w.homes.Visit
	if home == w.Self {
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
	w.retryStaleEntries(home, r.visit+1)
}

// followMovedHomes has the clients look again whose keys have another home.
func (w *Waits) followMovedHomes() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, p := range w.entries {
		if !p.due && w.homes.HomeOf(p.key) != p.expectedHome {
			p.markDue()
		}
	}
}

// releaseRetained gives up the places of clients that do not ask again.
func (w *Waits) releaseRetained() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for one, since := range w.retained {
		if time.Since(since) > retainPeriod {
			w.releaseEntries(one)
		}
	}
}
