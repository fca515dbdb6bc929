package node

import (
	"context"
	"sync"
	"time"

	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/node/api/schema"
)

const (
	sampleEvery = 5 * time.Second
	// samples are those of an hour. All of them take less than 256 KiB.
	samples = int(time.Hour / sampleEvery)
)

// counts is what a node has counted since its start.
type counts struct {
	api.Load

	stale, healed uint32
}

// sample is a moment of a node: counts since the start, from which each history takes differences.
type sample struct {
	counts

	at   int64 // Unix seconds
	owed uint32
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
	if len(h.ring) <= samples {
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
		out.At, out.Owed = append(out.At, s.at), append(out.Owed, s.owed)
		out.Refused = append(out.Refused, s.Refused-before.Refused)
		out.Stale = append(out.Stale, s.stale-before.stale)
		out.Healed = append(out.Healed, s.healed-before.healed)
		out.Reads = append(out.Reads, s.Reads.Since(before.Reads))
		out.Writes = append(out.Writes, s.Writes.Since(before.Writes))
	}
	return out
}

// record takes samples until ctx ends.
func (n *Node) record(ctx context.Context, into *history) {
	ticker := time.NewTicker(sampleEvery)
	defer ticker.Stop()
	for {
		into.add(n.sample())
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
	}
}

func (n *Node) sample() sample {
	repairs := n.RepairStats()
	s := sample{at: time.Now().Unix(), counts: counts{
		Load: n.api.Load(), stale: uint32(n.Coordinator().Stats().Behind), healed: uint32(repairs.AntiEntropy.KeysHealed),
	}}
	for _, o := range repairs.Hints.Owed {
		s.owed += uint32(o.Missed.Count + o.Kept.Count)
	}
	return s
}
