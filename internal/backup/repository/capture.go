package repository

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/merkle"
)

// These limits bound a follower's memory, whatever the number and the size of the changes.
const (
	maxInlineBytes   = 4 << 20 // records in a segment file, before compression
	changePackBytes  = 2 << 20 // records that one capture buffers before it stores a pack
	maxChangeReaders = 8       // captures that read listed changes concurrently
	maxLeafReaders   = 3       // captures that read whole leaves concurrently
)

const (
	// leafRecordsPerRead is the number of records in whole leaves up to which partitions catch up together.
	leafRecordsPerRead = 4096
	// catchUpWindow is how long after a snapshot the reading of whole leaves may begin. The nodes list only recent changes, so a
	// partition that caught up to an old snapshot would need whole leaves again, and so on forever.
	catchUpWindow = 4 * time.Second
)

var errCatchingUp = errors.New("other partitions are catching up first")

// delta is the difference between a partition's state in the chain and a new snapshot.
type delta struct {
	backup.PartChange

	summary   *backup.Summary
	began     time.Time
	tree      *merkle.Tree     // the partition's tree after the delta
	update    *inventoryUpdate // nil unless the partition may have unread records
	buffer    [][]byte         // the records that are not in a pack
	records   int
	packBytes uint64
	err       error // if set, the partition does not advance
}

// capture reads the deltas of a batch of partitions from one set of snapshots.
type capture struct {
	f        *follower
	began    time.Time
	open     map[int]*delta // the deltas that have not been delivered
	buffered int
	scratch  []byte
}

// captureBatch sends exactly one delta for each of the partitions to f.done.
func (f *follower) captureBatch(ctx context.Context, partitions []int, began time.Time) {
	summaries, release, err := f.Source.TrySnapshot(ctx, partitions)
	defer release()
	found := make(map[int]*backup.Summary)
	for i := range summaries {
		found[summaries[i].Partition] = &summaries[i]
	}
	var partial []*delta
	direct := make([]*delta, 0, len(partitions))
	for _, p := range partitions {
		d := &delta{PartChange: backup.PartChange{Partition: p}, summary: found[p], began: began}
		switch {
		case d.summary == nil:
			d.err = cmp.Or(err, ErrAgain)
		case d.summary.HasWholeGap(), d.summary.Unread.HasAllBuckets():
			d.err = fmt.Errorf("it is %s: see starling doctor", d.summary.Gap())
		case f.mayHaveUnread(d.summary):
			partial = append(partial, d)
			continue
		default:
			d.tree = &d.summary.Tree
		}
		direct = append(direct, d)
	}
	f.readDeltas(ctx, direct, began)
	f.startUpdates(ctx, partial) // it may read much of the repository, which must not delay the other partitions
	f.readDeltas(ctx, partial, began)
}

// findSource returns the tree of the state from which a delta starts.
func (f *follower) findSource(d *delta) *merkle.Tree {
	if d.update != nil {
		return &d.update.source
	}
	return &f.parts[d.Partition].tree
}

// readDeltas reads the records of the deltas that have not failed, and sends all of them to f.done.
func (f *follower) readDeltas(ctx context.Context, deltas []*delta, began time.Time) {
	c := capture{f: f, began: began, open: make(map[int]*delta)}
	for _, d := range deltas {
		if d.err == nil && d.summary.Tree != *f.findSource(d) {
			c.open[d.Partition] = d
		} else {
			f.done <- d
		}
	}
	err := c.readListed(ctx)
	if err == nil {
		err = c.catchUp(ctx)
	}
	for _, d := range c.open {
		d.err = err
		f.done <- d
	}
}

// listOpen returns the deltas that have not been delivered, starting with the partitions that lag most.
func (c *capture) listOpen() []*delta {
	return slices.SortedFunc(maps.Values(c.open), func(a, b *delta) int {
		return cmp.Or(c.f.parts[a.Partition].began.Compare(c.f.parts[b.Partition].began), cmp.Compare(a.Partition, b.Partition))
	})
}

// readListed reads the changes that the nodes have listed, and delivers the partitions that need nothing else.
func (c *capture) readListed(ctx context.Context) error {
	deltas := c.listOpen()
	if len(deltas) == 0 {
		return nil
	}
	wants := make([]backup.ChangeWant, len(deltas))
	for i, d := range deltas {
		wants[i] = backup.NewChangeWant(c.f.findSource(d), d.summary)
	}
	if err := c.f.changeReaders.Acquire(ctx, 1); err != nil {
		return err
	}
	defer c.f.changeReaders.Release(1)
	whole, err := c.f.Source.ReadChanges(ctx, wants, func(r backup.Record) error { return c.addRecord(ctx, r) })
	if err != nil {
		return err
	}
	for _, w := range whole {
		d := c.open[w.Partition]
		if d == nil {
			return fmt.Errorf("the node returned partition %d, which was not requested", w.Partition)
		}
		d.Replaced = append(d.Replaced, w.Leaves...)
		slices.Sort(d.Replaced)
		d.Replaced = slices.Compact(d.Replaced)
	}
	return c.deliverDeltas(ctx, slices.DeleteFunc(deltas, func(d *delta) bool { return len(d.Replaced) > 0 }))
}

// catchUp reads the whole leaves of the remaining partitions, a few partitions at a time.
func (c *capture) catchUp(ctx context.Context) error {
	window, cancel := context.WithTimeout(ctx, catchUpWindow)
	defer cancel()
	for rest := c.listOpen(); len(rest) > 0; {
		if c.f.leafReaders.Acquire(window, 1) != nil {
			return errCatchingUp
		}
		some := rest[:countNextRead(rest)]
		err := c.readLeaves(ctx, some)
		if c.f.leafReaders.Release(1); err != nil {
			return err
		}
		rest = rest[len(some):]
	}
	return nil
}

// countNextRead returns how many of the first deltas to read together.
func countNextRead(deltas []*delta) int {
	var records uint64
	for i, d := range deltas {
		for _, leaf := range d.Replaced {
			records += uint64(d.summary.Tree[leaf].Count)
		}
		if records > leafRecordsPerRead {
			return max(1, i)
		}
	}
	return len(deltas)
}

// readLeaves reads the replaced leaves of the deltas, checks them against the snapshots' trees, and delivers the deltas.
func (c *capture) readLeaves(ctx context.Context, deltas []*delta) error {
	wants, trees := make([]backup.Want, len(deltas)), make(map[int]*merkle.Tree)
	for i, d := range deltas {
		wants[i], trees[d.Partition] = backup.Want{Partition: d.Partition, Leaves: d.Replaced, Snapshot: d.summary.Snapshot}, new(merkle.Tree)
	}
	err := c.f.Source.Read(ctx, wants, func(r backup.Record) error {
		trees[backup.Space(len(c.f.parts)).Partition(r.Key)].Apply(merkle.Added(merkle.ID{}, r.Key.Leaf(), r.Digest))
		return c.addRecord(ctx, r)
	})
	if err != nil {
		return err
	}
	for _, d := range deltas {
		if slices.ContainsFunc(d.Replaced, func(leaf uint8) bool { return trees[d.Partition][leaf] != d.summary.Tree[leaf] }) {
			c.buffered -= countBytes(d.buffer)
			d.buffer, d.err = nil, errors.New("its records do not match the node's Merkle tree: see starling doctor")
		}
	}
	return c.deliverDeltas(ctx, deltas)
}

func (c *capture) addRecord(ctx context.Context, r backup.Record) error {
	d := c.open[backup.Space(len(c.f.parts)).Partition(r.Key)]
	if d == nil {
		return fmt.Errorf("the node sent %v, which was not requested", r.Key)
	}
	n := r.ParseN()
	if r.Digest != 0 {
		c.f.noteRecord(r.Key, n)
	}
	if d.update != nil {
		if store, err := d.update.receiveRecord(r, n); !store || err != nil {
			return err
		}
	}
	return c.bufferRecord(ctx, d, r)
}

func (c *capture) bufferRecord(ctx context.Context, d *delta, r backup.Record) error {
	c.scratch = backup.AppendSent(c.scratch[:0], r.Key, r.Digest, r.Raw)
	d.buffer, d.records = append(d.buffer, slices.Clone(c.scratch)), d.records+1
	if c.buffered += len(c.scratch); c.buffered < changePackBytes {
		return nil
	}
	return c.storePack(ctx)
}

// storePack moves all buffered records into a pack.
func (c *capture) storePack(ctx context.Context) error {
	deltas := slices.DeleteFunc(c.listOpen(), func(d *delta) bool { return len(d.buffer) == 0 })
	var records [][]byte
	for _, d := range deltas {
		records, d.buffer = append(records, d.buffer...), nil
	}
	name, size, err := c.f.repo.storeFile(ctx, changeDir, formatChangePrefix(c.f.chain, c.began), compress(records...))
	for _, d := range deltas {
		d.Packs, d.packBytes = append(d.Packs, name), d.packBytes+size/uint64(len(deltas))
	}
	c.buffered = 0
	return err
}

// deliverDeltas hands finished deltas to the pass. If the next segment has no room for their records, it stores a pack first.
func (c *capture) deliverDeltas(ctx context.Context, deltas []*delta) error {
	for _, d := range deltas {
		if err := c.finishUpdate(ctx, d); err != nil {
			return err
		}
	}
	size := 0
	for _, d := range deltas {
		size += countBytes(d.buffer)
	}
	if c.f.inlineBytes.TryAcquire(int64(size)) {
		c.buffered -= size
	} else if err := c.storePack(ctx); err != nil {
		return err
	}
	for _, d := range deltas {
		delete(c.open, d.Partition)
		c.f.done <- d
	}
	return nil
}
