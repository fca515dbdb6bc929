package core

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
)

// reservationSize is how many reap numbers a reaper reserves at a time. They last for about 500 rounds.
const reservationSize = 1 << 24

// reservingPeers reserves the number of a garbage collection round on all members before any member confirms it. It
// implements [reap.Peers].
//
// After a failed round, only one member may have the round's number. That member sends records under the number, and may
// then lose its disk. If a later round had a lower number, those records would pass as newer than that round, and could
// bring deleted data back. The reservations on the other members keep later rounds above the lost number.
type reservingPeers struct {
	reap.Peers

	members func() []kv.NodeID
	// reserve durably raises a member's highest reserved number to the limit, and returns the previous one.
	reserve func(ctx context.Context, at kv.NodeID, partition uint16, limit uint64) (previous uint64, err error)

	held map[uint16]reservation // by partition; only a round's first call writes it, and no other call runs then

	mu     sync.Mutex
	failed []kv.NodeID // the members at which the last attempt at a reservation failed
}

// reservation is a range of reap numbers that begins above all earlier reservations.
type reservation struct {
	first, limit uint64
	view, starts uint64 // the digests of the round for which the range was reserved
}

// covers reports whether a round may use the reservation. It may not after a member has restarted or was removed, because
// that member may have taken along a number from another reaper's higher range.
func (r reservation) covers(req reap.Request) bool {
	return r.view == req.View && r.starts == req.Starts && r.first <= req.Number && req.Number <= r.limit
}

func newReservingPeers(c *Core, peers reap.Peers) *reservingPeers {
	return &reservingPeers{
		Peers: peers, held: make(map[uint16]reservation),
		members: func() []kv.NodeID { return memberIDs(c.pendingLayouts.PendingView()) },
		reserve: func(ctx context.Context, at kv.NodeID, partition uint16, limit uint64) (uint64, error) {
			if at == c.id {
				return c.replica.ReserveReapNumbers(ctx, partition, limit)
			}
			return c.client.ReserveReapNumbers(ctx, at, partition, limit)
		},
	}
}

// Confirm asks a member to confirm a round, once the round's number is reserved. It refuses a number that is not above
// the earlier reservations, which makes the reaper retry with a higher one.
func (p *reservingPeers) Confirm(ctx context.Context, to kv.NodeID, req reap.Request) (reap.Reply, error) {
	if !p.held[req.Partition].covers(req) {
		limit := req.Number + reservationSize
		previous, err := p.reserveOnAll(ctx, req.Partition, limit)
		if err != nil {
			// For any error but a refused number, the reaper would blame the member that it is asking.
			return reap.Reply{}, fmt.Errorf("%w: %w", err, &reap.RefusedError{Reason: reap.RefusedNumber, Number: previous})
		}
		if previous >= req.Number {
			return reap.Reply{Refusal: reap.RefusedNumber, Number: max(previous, limit)}, nil
		}
		p.held[req.Partition] = reservation{first: previous + 1, limit: limit, view: req.View, starts: req.Starts}
	}
	return p.Peers.Confirm(ctx, to, req)
}

// reserveOnAll reserves the numbers up to the limit on all members, and returns the highest one that was reserved before.
func (p *reservingPeers) reserveOnAll(ctx context.Context, partition uint16, limit uint64) (highest uint64, err error) {
	members := p.members()
	previous, errs := make([]uint64, len(members)), make([]error, len(members))
	var calls sync.WaitGroup
	slots := make(chan struct{}, maxConcurrentCalls)
	for i, id := range members {
		slots <- struct{}{}
		calls.Go(func() {
			defer func() { <-slots }()
			previous[i], errs[i] = p.reserve(ctx, id, partition, limit)
		})
	}
	calls.Wait()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.failed = nil
	for i, id := range members {
		highest = max(highest, previous[i])
		if errs[i] != nil {
			p.failed, err = append(p.failed, id), fmt.Errorf("reserve reap numbers at %v: %w", id, errs[i])
		}
	}
	return highest, err
}

// addMissing adds the members that prevent a reservation to those that the statistics list as blocking garbage collection.
func (p *reservingPeers) addMissing(s reap.Stats) reap.Stats {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !s.BlockedSince.IsZero() {
		s.Missing = append(s.Missing, p.failed...)
		slices.Sort(s.Missing)
		s.Missing = slices.Compact(s.Missing)
	}
	return s
}
