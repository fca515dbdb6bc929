package node

import (
	"context"
	"encoding/json"
	"net/http"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/doctor"
	"github.com/starling-kv/starling/internal/whatif"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/core"
)

// consoleService is what the page for operators shows beside the state of the node. It implements
// [api.Overview].
type consoleService struct {
	*Node
	*history
}

const (
	// statusTimeout bounds how long a node is waited for: one that is paused does not keep the reader from
	// what the others say.
	statusTimeout = time.Second
	// adminIdleTimeout is for how long a connection stays open on which nobody asks: longer than the page
	// pauses.
	adminIdleTimeout = 30 * time.Second
)

// Ask implements [api.Overview].
func (o consoleService) Ask(ctx context.Context, target string) map[string]admin.Told {
	replies := make(map[string]admin.Told)
	for _, a := range core.CallOthers(ctx, o.Core, statusTimeout, func(ctx context.Context, id kv.NodeID) (body json.RawMessage, err error) {
		err = o.callAdminAPI(ctx, id, http.MethodGet, target, &body)
		return body, err
	}) {
		t := admin.Told{Answer: a.Value}
		if a.Err != nil {
			t.Silent = a.Err.Error()
		}
		// A lost member and its replacement share a name. The one that responded takes precedence.
		if _, shared := replies[a.From.Name]; !shared || a.Err == nil {
			replies[a.From.Name] = t
		}
	}
	return replies
}

// Examine implements [api.Overview].
func (consoleService) Examine(known schema.Cluster, repairs map[string]schema.RepairState, silent map[string]string) any {
	return doctor.Examine(doctor.State{Cluster: known, Repairs: repairs, Silent: silent}, time.Now())
}

// CheckStop implements [api.Overview].
func (consoleService) CheckStop(known schema.Cluster, repairs map[string]schema.RepairState, silent map[string]string) schema.StopVerdict {
	return doctor.CheckStop(doctor.State{Cluster: known, Repairs: repairs, Silent: silent}, known.Node)
}

// WhatIf implements [api.Overview].
func (o consoleService) WhatIf(p whatif.Period) whatif.Buckets { return o.Coordinator().WhatIf(p) }

// Several implements [api.Overview].
func (o consoleService) Several() []schema.Several { return o.KeysWithSiblings() }

const (
	sampleInterval = 5 * time.Second
	// samplesPerHour are those of an hour. All of them take less than 256 KiB.
	samplesPerHour = int(time.Hour / sampleInterval)
)

// counters is what a node has counted since its start.
type counters struct {
	api.Load

	stale, healed uint32
}

// sample is a moment of a node: counts since the start, from which each history takes differences.
type sample struct {
	counters

	at           int64 // Unix seconds
	pendingHints uint32
}

// history keeps the samples of the last hour. The zero history is ready, and safe for concurrent use.
type history struct {
	mu   sync.Mutex
	ring []sample // one more than are told, since each is the difference from the one before
	next int      // in ring, once that is full: the oldest
}

func (h *history) add(s sample) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.ring) <= samplesPerHour {
		h.ring = append(h.ring, s)
		return
	}
	h.ring[h.next] = s
	h.next = (h.next + 1) % len(h.ring)
}

// History returns the samples after a time in Unix seconds, the oldest first.
func (h *history) History(after int64) schema.History {
	h.mu.Lock()
	defer h.mu.Unlock()
	out := schema.History{
		At: []int64{}, Refused: []uint32{}, Stale: []uint32{}, Healed: []uint32{}, Owed: []uint32{}, Reads: [][]uint32{}, Writes: [][]uint32{},
	}
	for i := 1; i < len(h.ring); i++ {
		before, s := h.ring[(h.next+i-1)%len(h.ring)], h.ring[(h.next+i)%len(h.ring)]
		if s.at <= after {
			continue
		}
		out.At, out.Owed = append(out.At, s.at), append(out.Owed, s.pendingHints)
		out.Refused = append(out.Refused, s.Refused-before.Refused)
		out.Stale = append(out.Stale, s.stale-before.stale)
		out.Healed = append(out.Healed, s.healed-before.healed)
		out.Reads = append(out.Reads, s.Reads.Since(before.Reads))
		out.Writes = append(out.Writes, s.Writes.Since(before.Writes))
	}
	return out
}

// recordHistory takes samples until ctx ends.
func (n *Node) recordHistory(ctx context.Context, into *history) {
	ticker := time.NewTicker(sampleInterval)
	defer ticker.Stop()
	for {
		into.add(n.takeSample())
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
	}
}

func (n *Node) takeSample() sample {
	repairs := n.RepairStats()
	s := sample{at: time.Now().Unix(), counters: counters{
		Load: n.api.Load(), stale: uint32(n.Coordinator().Stats().Behind), healed: uint32(repairs.AntiEntropy.KeysHealed),
	}}
	for _, o := range repairs.Hints.Owed {
		s.pendingHints += uint32(o.Missed.Count + o.Kept.Count)
	}
	return s
}
