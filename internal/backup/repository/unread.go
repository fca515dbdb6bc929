package repository

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// This file lets a follower advance a partition of which some records are [backup.Unread]. Those records keep their earlier state.
// So the partition also keeps its earlier time, and no point claims writes that it may lack.

// inventoryRetry is the time between two attempts to load an inventory, each of which may read all segments since the last fold.
const inventoryRetry = time.Minute

// partContents is what a follower knows about the records of a partition, beyond their tree.
type partContents struct {
	factors    bucket.Factors // of all records that it has had
	hasUnknown bool           // the factor of some record is unknown
	inventory  *inventory     // nil unless some records may be unread
	// loadErr is the last failure to load the inventory, and failedAt its time.
	loadErr  error
	failedAt time.Time
}

// findChainStart returns the point from which a new chain should start. That is the latest one, unless it is a backup whose unread
// records are older than those of an earlier chain. A standby would not leave that chain for such a backup, and so would stop.
func (h History) findChainStart() (Point, bool) {
	latest, found := h.FindPoint(EndOfTime)
	if !found || latest.base.Chain != nil {
		return latest, found
	}
	h.Backups = slices.DeleteFunc(slices.Clone(h.Backups), func(b ListEntry) bool { return b.Err == nil && b.Chain == nil })
	p, found := h.FindPoint(EndOfTime)
	isOlder := func(part backup.Part) bool {
		return part.Gap != "" && part.UnreadN != 0 && part.KeptAt < p.Oldest.UnixMilli()
	}
	if found && p.base.Cluster == latest.base.Cluster && slices.ContainsFunc(latest.base.Parts, isOlder) {
		return p, true
	}
	return latest, true
}

// noteRecord remembers the bucket and the replication factor of a record.
func (f *follower) noteRecord(key kv.Key, n int) {
	c := &f.contents[backup.Space(len(f.parts)).Partition(key)]
	c.factors, c.hasUnknown = c.factors|bucket.FactorsOf(n), c.hasUnknown || n == 0
	if _, isKnown := f.buckets.Load(key.Bucket); !isKnown {
		f.buckets.Store(strings.Clone(key.Bucket), nil)
	}
}

// mayHaveUnread reports whether the latest point may have records that are unread in a new snapshot. It is false when a node fails in
// a cluster whose keys all have three replicas, so such a failure costs no reads of the repository.
func (f *follower) mayHaveUnread(l *backup.Summary) bool {
	if l.Unread.N == 0 {
		return false
	}
	if l.Unsettled { // even the first records of an unread bucket must wait, because they may be half of an atomic change
		return true
	}
	c := &f.contents[l.Partition]
	if c.hasUnknown || c.factors&l.Unread.N != 0 {
		return true
	}
	for name := range f.buckets.Range { // after a bucket's n was lowered, its older records keep the larger one
		if name, _ := name.(string); l.Unread.HasBucket(name) {
			return true
		}
	}
	return false
}

// startUpdates gives each delta a copy of its partition's inventory, or an error.
func (f *follower) startUpdates(ctx context.Context, deltas []*delta) {
	f.loadMissing(ctx, deltas)
	for _, d := range deltas {
		c, point := &f.contents[d.Partition], &f.parts[d.Partition].tree
		if c.inventory != nil && !c.inventory.unread.Equal(d.summary.Unread) {
			c.inventory, c.loadErr = c.inventory.applyRule(d.summary.Unread, point)
			c.failedAt = time.Now()
		}
		if c.inventory == nil {
			d.err = fmt.Errorf("some replicas are unreachable, and their records cannot be listed: %w", c.loadErr)
		} else {
			d.update, d.tree = &inventoryUpdate{inventory: *c.inventory}, new(*point)
		}
	}
}

// loadMissing loads the inventories that the deltas' partitions lack. The partitions are busy, so no new segment changes them.
func (f *follower) loadMissing(ctx context.Context, deltas []*delta) {
	var missing []int
	for _, d := range deltas {
		if c := &f.contents[d.Partition]; c.inventory == nil && (c.loadErr == nil || time.Since(c.failedAt) >= inventoryRetry) {
			missing = append(missing, d.Partition)
		}
	}
	if len(missing) == 0 {
		return
	}
	loaded, err := f.repo.loadInventories(ctx, f.chain, missing)
	for _, p := range missing {
		f.contents[p].inventory, f.contents[p].loadErr, f.contents[p].failedAt = loaded[p], err, time.Now()
	}
}

// finishUpdate gives a delta explicit removals in place of replaced leaves, which would also remove the unread records.
func (c *capture) finishUpdate(ctx context.Context, d *delta) error {
	if d.update == nil || d.err != nil {
		return nil //nolint:nilerr // the delta carries its own error, and the others of its capture continue
	}
	whole := d.Replaced
	d.Replaced, d.update.source = nil, d.summary.Tree
	return d.update.applyReceived(d.tree, whole, func(key kv.Key) error { return c.bufferRecord(ctx, d, backup.Record{Key: key}) })
}

func (d *delta) describeKept() backup.Kept {
	if d.update == nil {
		return backup.Kept{}
	}
	return d.update.kept
}

// isPartial reports whether the delta may lack writes that were acknowledged before its snapshot.
func (d *delta) isPartial() bool { return d.describeKept().Any || d.summary.Gap() != "" }

// explainUnread returns the warning for a partial delta, and otherwise nil.
func (d *delta) explainUnread() error {
	if !d.isPartial() {
		return nil
	}
	return fmt.Errorf("partition %d keeps the earlier state of the records that need %s, such as those with n=%d: see starling doctor",
		d.Partition, strings.Join(d.summary.Unreachable, " or "), slices.Min(d.summary.Unread.N.All()))
}

// advancePart returns the state of a partition after the delta.
func (d *delta) advancePart(earlier *followedPart) followedPart {
	l, kept := d.summary, d.describeKept()
	next := followedPart{
		tree: *d.tree, reap: l.Reap, partial: backup.Partial{UnreadN: l.Unread.N, HasOwnN: l.HasOwnN || kept.HasOwnN},
		unreachable: l.Unreachable, began: d.began, readAt: d.began,
	}
	if kept.Any {
		next.reap = earlier.reap // see [inheritance.inheritRecord]
	}
	hadGap := earlier.gap != "" && earlier.partial.KeptAt == 0 // the unread records were not complete at the earlier time either
	if hadGap && earlier.partial.HasOwnN && l.Unread.N&earlier.partial.UnreadN != 0 {
		next.gap, next.partial.HasOwnN = backup.GapUnread, true // the repository has lost records, and they are still unread
	}
	if d.isPartial() {
		next.began = earlier.began
		if hadGap {
			next.gap = backup.GapUnread
		}
	}
	return next
}
