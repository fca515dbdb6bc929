package core

import (
	"context"
	"encoding/binary"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// sessionAdapter implements [session.Node], and the coordinator's interface for sessions.
type sessionAdapter struct{ core *Core }

func (a sessionAdapter) View() ring.View { return a.core.views.Current() }

func (a sessionAdapter) Digest() uint64 {
	return a.View().Digest() ^ a.core.bucketTable.Current().Digest()
}

func (a sessionAdapter) Epoch() uint64 {
	c := a.core
	layout := watchAdapter{c}.SettledLayout()
	if layout == 0 || len(a.View().Active()) != 1 || !c.Registered() || !c.world.Clock.Runs() || a.CheckSupport() != nil {
		return 0
	}
	start, state := c.ledger.Start(), make([]byte, 0, 64)
	losses := c.ledger.CountLosses() + c.damagedScans.Load()
	for _, part := range []uint64{layout, c.bucketTable.Current().Digest(), start.Number, start.Nonce, losses} {
		state = binary.BigEndian.AppendUint64(state, part)
	}
	return xxhash.Sum64(state)
}

func (a sessionAdapter) IsIntact(partition uint16) bool {
	ledger := a.core.ledger
	return ledger.InSync(partition, a.View().Owners(ring.Partition(partition), kv.MaxN)) && !ledger.HasSuspect(partition)
}

func (a sessionAdapter) SyncChanges(ctx context.Context) (kv.Moment, error) {
	if err := a.core.CanWatch(ctx); err != nil { // changes get sequence numbers only once the change feed is on
		return 0, err
	}
	latest := a.core.store.Sequence()
	return latest, a.core.replica.Sync(ctx)
}

func (a sessionAdapter) MergeFrom(ctx context.Context, peer kv.NodeID, partitions []uint16) []uint16 {
	return a.core.repairs.exchanger.MergeRecent(ctx, peer, partitions)
}

func (a sessionAdapter) ReadClock() (kv.HLC, error) { return a.core.sessions.ReadClock() }

func (a sessionAdapter) CheckSupport() error { return a.core.checkNoSkippedRelease() }

// findStableN returns the replication factor of a leaderless bucket. It returns 0 while that factor is changing, and for
// a linearizable bucket. It also does for a reserved bucket, which can get homes without this node's knowledge.
func (c *Core) findStableN(name string) int {
	b, err := c.lookUpBucket(name)
	n := b.NOrDefault(c.opts.Defaults.N)
	if err != nil || b.HasHomes || b.IsReserved(name) || b.Factors&^bucket.FactorsOf(n) != 0 {
		return 0
	}
	return n
}

// hasMarkAtRemovedNode reports whether a node that is being removed may still use a mark of this one. The removal must then
// wait. Otherwise new replicas with slower clocks could acknowledge a session's write with a time before the mark, and the
// removed node would serve that session without the write.
func (c *Core) hasMarkAtRemovedNode() bool {
	mayHoldMark := func(m ring.Member) bool {
		return c.pendingLayouts.IsGone(m.ID) && !m.IsPlaceholder() && c.sessions.MayHoldMark(m.ID)
	}
	return slices.ContainsFunc(c.views.Durable().Roots(), func(l *ring.Layout) bool {
		_, wasMember := l.Member(c.id) // a joining node has issued no marks
		return wasMember && slices.ContainsFunc(l.Members(), mayHoldMark)
	})
}

func (c *Core) runSessionRounds(ctx context.Context) { c.sessions.Run(ctx, c.client) }

// noteIncompleteScan schedules the check of a leaf in which a peer's comparison has skipped damaged records. It also ends
// the epoch of sessions, so that the peer cannot take its merge for complete.
func (c *Core) noteIncompleteScan(partition uint16, leaf uint8) {
	c.damagedScans.Add(1)
	c.repairs.exchanger.ScheduleCheck(partition, leaf)
}
