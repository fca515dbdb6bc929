package node

import (
	"context"
	"math"

	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// layouts is what this node tells others of layouts and their changes, and hears of
// them. It implements [peer.Layouts].
type layouts struct{ *Core }

// Told implements [peer.Layouts].
func (l layouts) Told(_ context.Context, from kv.NodeID, w rebalance.Word) (rebalance.Reply, error) {
	reply, err := l.courier.Told(w)
	if err == nil && w.Ready && w.ViewDigest == reply.Knows.ViewDigest && w.ProspectDigest == reply.Knows.ProspectDigest {
		l.repairs.steward.Heard(from)
	}
	return reply, err
}

// Consult makes this node and another one know the same of layouts and their changes,
// each durably, and returns how far the other is.
func (c *Core) Consult(ctx context.Context, to kv.NodeID) (rebalance.Status, error) {
	if to == c.id {
		return layouts{c}.measured(), nil
	}
	return c.courier.Consult(ctx, to, c.client.Tell)
}

// holder is what the courier goes by. It implements [change.Holder].
type holder struct{ layouts }

// Known implements [change.Holder].
func (h holder) Known() (ring.View, ring.Prospect) { return h.known() }

// Status implements [change.Holder].
func (h holder) Status() rebalance.Status { return h.measured() }

// Ready implements [change.Holder].
func (h holder) Ready() bool { return h.repairs.steward.Ready() }

// Known returns what this node knows durably of the layouts.
func (c *Core) Known() (ring.View, ring.Prospect) { return layouts{c}.known() }

// known returns what this node knows durably.
func (l layouts) known() (ring.View, ring.Prospect) { return l.views.Durable(), l.prospects.Durable() }

// Learn implements [change.Holder]. It learns the proposal first: who is named by the next
// one must not seem to be dropped. It does so once more after the view, which may withdraw
// another proposal that seemed to be the newer one.
//
// That it is gone itself it only learns from a side of the cluster to which it yields.
func (h holder) Learn(view ring.View, prospect ring.Prospect) error {
	if prospect.IsGone(h.id) && !h.prospects.Durable().Yields(0, prospect.RemovedBy(h.id)) {
		return errRival
	}
	if err := h.prospects.Learn(prospect); err != nil {
		return err
	}
	if err := h.views.Learn(view); err != nil {
		return err
	}
	return h.prospects.Learn(prospect)
}

// measured is the status with what the data of this node take.
func (l layouts) measured() rebalance.Status {
	s := l.status()
	s.Bytes, s.Widest = l.store.Size(), uint64(l.store.Widest())
	s.Progress = l.repairs.steward.Progress()
	s.Free = math.MaxInt64 // a store that does not ask has room
	if l.opts.Storage.Free != nil {
		free := l.store.Stats().Free
		s.Free = free - min(free, l.opts.Storage.LowWater)
	}
	return s
}

// status is how far this node is. What it says of its standing and of its data holds for
// the view ahead that it names.
func (l layouts) status() rebalance.Status {
	ahead := l.prospects.Ahead().Digest()
	merging := l.repairs.exchanger.Change(ahead)
	return rebalance.Status{
		View: l.views.Durable().Digest(), Ahead: ahead, Start: l.ledger.Start().Number, Wants: l.wants(),
		Settled: l.ledger.Settled(ahead), Synced: l.admission.Registered() && merging.Synced,
		Behind: uint64(merging.Behind), Partitions: uint64(merging.Partitions),
		Surplus: l.repairs.handover.Surplus(), Owed: l.owed(),
	}
}
