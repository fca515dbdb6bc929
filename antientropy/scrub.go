package antientropy

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// Timing and limits of the scrub.
const (
	scrubTick        = time.Second // how often the scrub wakes up to verify the next Merkle leaves
	minCheckInterval = time.Minute // minimum time between two checks of the same Merkle leaf through ScheduleCheck
	maxQueuedChecks  = 1 << 12     // maximum Merkle leaves queued for a check; any more are left to the periodic scrub

	scrubSaveInterval = 5 * time.Minute // how much of the scrub a restart repeats at most
)

// leafID identifies a Merkle leaf of a partition. It covers all records in that leaf, whatever their
// replication factor.
type leafID struct {
	partition uint16
	leaf      uint8
}

// scrubber is a queue of Merkle leaves with reported damage. These leaves are checked promptly, ahead of the
// periodic scrub.
type scrubber struct {
	wake chan struct{} // signals that a leaf was queued

	mu      sync.Mutex
	queue   []leafID             // leaves waiting for a check, in arrival order and without duplicates
	checked map[leafID]time.Time // when each leaf was last checked because of ScheduleCheck; kept for one minute
}

// ScheduleCheck queues a leaf for a prompt check, because one of its records or external values could not be
// read. It does not block.
//
// If the leaf is damaged, it is marked as suspect and repaired from the other replicas. A damaged value is
// fetched from one of them. A leaf is checked at most once per minute, because unrepairable damage is
// reported again and again.
func (x *Exchanger) ScheduleCheck(partition uint16, leaf uint8) {
	s, id := &x.scrubber, leafID{partition, leaf}
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.queue) < maxQueuedChecks && !slices.Contains(s.queue, id) {
		s.queue = append(s.queue, id)
	}
	notify.Set(s.wake)
}

// takeDueChecks removes and returns the queued leaves that were not checked within the last minute.
func (s *scrubber) takeDueChecks(now time.Time) []leafID {
	s.mu.Lock()
	defer s.mu.Unlock()
	recent := make(map[leafID]time.Time)
	for id, at := range s.checked { // the iteration order does not matter
		if now.Sub(at) < minCheckInterval {
			recent[id] = at
		}
	}
	var due, wait []leafID
	for _, id := range s.queue {
		if _, ok := recent[id]; ok {
			wait = append(wait, id)
			continue
		}
		recent[id] = now
		due = append(due, id)
	}
	s.queue, s.checked = wait, recent
	return due
}

// runScrub checks all local leaves, spread evenly over [Config.ScrubPeriod], until ctx is canceled. In
// between, it checks the queued leaves and the storage files.
func (x *Exchanger) runScrub(ctx context.Context) {
	walk := resumeScrub(x.Now(), x.ScrubPeriod, x.Node.ScrubProgress())
	saved := x.Now()
	for ctx.Err() == nil {
		if err := x.Node.CheckFiles(x.ScrubPeriod, x.ScheduleCheck); background.FileScrub.Report(x.Log, err) != nil {
			x.Log.Error("storage files are damaged or unreadable: check the disk", zap.Error(err))
		}
		for _, id := range x.scrubber.takeDueChecks(x.Now()) {
			x.checkLeaf(ctx, id)
		}
		for _, id := range walk.dueLeaves(x.Now(), x.ownerships.forView(x.View()).owned) {
			x.checkLeaf(ctx, id)
		}
		if x.Now().Sub(saved) >= scrubSaveInterval && ctx.Err() == nil {
			x.Node.SaveScrubProgress(walk.share)
			saved = x.Now()
		}
		waitFor(ctx, x.scrubber.wake, scrubTick)
	}
}

// scrubWalk tracks how far the periodic scrub has progressed through the local Merkle leaves. It performs no
// I/O.
type scrubWalk struct {
	began  time.Time
	period time.Duration
	share  float64 // share of the Merkle leaves that the current pass over the disk has checked
}

// resumeScrub returns a walk that has already checked the given share of the leaves.
func resumeScrub(now time.Time, period time.Duration, share float64) scrubWalk {
	return scrubWalk{began: now.Add(-time.Duration(share * float64(period))), period: period, share: share}
}

// dueLeaves returns the Merkle leaves that the periodic scrub should check now to stay on schedule, and
// advances past them.
func (w *scrubWalk) dueLeaves(now time.Time, holdings []ownedPartition) []leafID {
	all := len(holdings) * merkle.Leaves
	share := float64(now.Sub(w.began)) / float64(w.period)
	want := min(all, int(share*float64(all)))
	var out []leafID
	for i := int(w.share * float64(all)); i < want; i++ {
		out = append(out, leafID{holdings[i/merkle.Leaves].partition, uint8(i % merkle.Leaves)})
	}
	if w.share = max(w.share, share); share >= 1 {
		w.began, w.share = now, 0
	}
	return out
}

// checkLeaf verifies the records of one Merkle leaf, and acts on the result:
//
//   - If the leaf is damaged, checkLeaf marks it as suspect (possibly missing records), rebuilds its hashes,
//     and schedules a repair from the other replicas.
//   - If the leaf is intact but already marked as suspect, checkLeaf schedules a repair too. A new write may
//     have overwritten the damaged record, which hides the damage but does not restore the lost values.
//   - If the leaf is intact and not suspect, checkLeaf also verifies the large values that are stored outside
//     the records.
func (x *Exchanger) checkLeaf(ctx context.Context, id leafID) {
	if ctx.Err() != nil {
		return
	}
	err := x.Node.CheckLeaf(id.partition, id.leaf)
	x.collector.addScrubbedLeaf(errors.Is(err, kv.ErrDamaged))
	switch {
	case err == nil && x.Suspects.IsSuspect(id.partition, id.leaf):
		x.postToInbox(func(in *inbox) { in.suspects = append(in.suspects, id) })
		return
	case err == nil:
		x.checkValues(ctx, id)
		return
	}
	where := []zap.Field{zap.Uint16("partition", id.partition), zap.Uint8("leaf", id.leaf), zap.Error(err)}
	if !errors.Is(err, kv.ErrDamaged) {
		_ = background.RecordScrub.Report(x.Log, err)
		x.Log.Warn("failed to check a Merkle leaf", where...)
		return
	}
	x.Log.Error("records are damaged or missing, and will be fetched from other replicas: check the disk", where...)
	x.Suspects.MarkSuspect(id.partition, id.leaf)
	if err := x.rebuildLeaf(ctx, id); err != nil {
		x.Log.Error("failed to rebuild the Merkle tree of damaged records", append(where, zap.NamedError("rebuild", err))...)
	}
	x.postToInbox(func(in *inbox) { in.suspects = append(in.suspects, id) })
}

// rebuildLeaf recomputes the hashes of a Merkle leaf from its readable records, and waits for the result.
// Until then the hashes still include the lost records, so anti-entropy cannot see that they are missing.
func (x *Exchanger) rebuildLeaf(ctx context.Context, id leafID) error {
	done := make(chan error, 1)
	if err := x.Node.RebuildLeaf(id.partition, id.leaf, func(err error) { done <- err }); err != nil {
		return err
	}
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// lostValue identifies a large value, stored outside its record, that is damaged or missing on the local
// disk.
type lostValue struct {
	key     kv.Key
	version kv.Version
}

// checkValues verifies the large values that are stored outside the records of a Merkle leaf, and fetches
// lost ones from other replicas. Merkle trees do not cover these values, so a record can be equal everywhere
// and still lack its value here. If a value cannot be fetched, the leaf is queued for another check.
func (x *Exchanger) checkValues(ctx context.Context, id leafID) {
	var lost []lostValue
	checked, err := x.Node.CheckValues(id.partition, id.leaf, func(k kv.Key, v kv.Version) { lost = append(lost, lostValue{k, v}) })
	where := []zap.Field{zap.Uint16("partition", id.partition), zap.Uint8("leaf", id.leaf)}
	if background.RecordScrub.Report(x.Log, err) != nil {
		x.Log.Warn("failed to check the large values of a Merkle leaf", append(where, zap.Error(err))...)
	}
	repaired := 0
	var fetchErr error
	for _, v := range lost {
		about := append(slices.Clone(where), zap.Stringer("key", v.key), zap.Stringer("dot", v.version.Dot))
		if err := x.fetchValue(ctx, id.partition, v); err != nil {
			fetchErr = err
			x.Log.Error("a value is damaged or missing, and no other replica could supply it; will retry: check the disk",
				append(about, zap.Error(err))...)
			continue
		}
		repaired++
		x.Log.Warn("a damaged or missing value was fetched from another replica: check the disk", about...)
	}
	_ = background.ValueRepair.ReportFor(x.Log, id, fetchErr)
	x.collector.addScrubbedValues(checked, len(lost), repaired)
	if repaired < len(lost) && ctx.Err() == nil {
		x.ScheduleCheck(id.partition, id.leaf)
	}
}

// errNoOwner is returned if no other replica is available to fetch a value from.
var errNoOwner = errors.New("no other replica is connected")

// fetchValue tries the other connected replicas in turn until one of them supplies the value.
func (x *Exchanger) fetchValue(ctx context.Context, partition uint16, v lostValue) error {
	err := errNoOwner
	for _, id := range x.ownerships.forView(x.View()).ownersOf(partition) {
		if id == x.Self || !x.Peers.Connected(id) {
			continue
		}
		if err = x.pullValue(ctx, id, v); err == nil || ctx.Err() != nil {
			return err
		}
	}
	return err
}

func (x *Exchanger) pullValue(ctx context.Context, from kv.NodeID, v lostValue) error {
	ctx, cancel := context.WithTimeout(ctx, x.transferTimeout(from))
	defer cancel()
	return x.Node.PullValue(ctx, from, v.key, v.version)
}
