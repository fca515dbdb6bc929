package core

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/starling-kv/starling/antientropy"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
)

// bulkCopy implements [antientropy.BulkCopy].
//
// Its records pass the checks of any repair when they arrive. But no read finds them until the copy ends, so every rule that relies
// on what a node does not hold needs a guard:
//
//   - Garbage collection. Suppose that the copy has a value, a client deletes it, and this node confirms the removal of the
//     tombstone. The value would return when the copy ends. So the node confirms no round, and makes no pledge, while it copies.
//   - Layouts. A node that stops being a replica deletes its records and leaves the rounds. So any change discards the copy.
//   - Buckets. A change of n, homes or links makes each node examine its records. So it discards the copy too, and records that such
//     an examination is waiting for are left out.
type bulkCopy struct {
	core   *Core
	load   *storage.BulkLoad
	digest uint64 // of the view under which the copy began

	mu      sync.Mutex
	buckets map[string]bucketRules // as they were when the first record of each bucket arrived
	checked uint64                 // digest of the latest bucket table that agrees with them
	err     error                  // why the copy must be discarded
}

// bucketRules holds the properties that decide how a bucket's records are stored.
type bucketRules struct {
	n                      int
	links                  uint64
	hasHomes, isAddingLink bool
}

func (c *Core) findBucketRules(table bucket.Table, name string) bucketRules {
	e, _ := table.Get(name)
	rules := bucketRules{n: e.NOrDefault(c.opts.Defaults.N), links: e.LinksDigest(), hasHomes: e.HasHomes}
	for _, l := range e.Links() {
		rules.isAddingLink = rules.isAddingLink || l.State == bucket.LinkAdding
	}
	return rules
}

// beginBulkCopy implements [antientropy.Config.BeginBulkCopy].
func (c *Core) beginBulkCopy(digest, records uint64) (antientropy.BulkCopy, error) {
	if held := c.repairs.quarantine.Len(); held > records/antientropy.BulkFactor {
		return nil, fmt.Errorf("it would have to rewrite the %d records in quarantine", held)
	}
	load, err := c.store.BeginBulkLoad(records)
	if err != nil {
		return nil, err
	}
	b := &bulkCopy{core: c, load: load, digest: digest, buckets: make(map[string]bucketRules)}
	c.bulkCopy.Store(b)
	if err := c.store.DrainQueue(); err != nil { // a round that is being confirmed raises its number before the first page is checked
		return nil, errors.Join(err, b.Close())
	}
	return b, nil
}

// isCopyingInBulk reports whether the node may hold records that no read finds.
func (c *Core) isCopyingInBulk() bool { return c.bulkCopy.Load() != nil }

// checkBulkCopy must be called after each change of the layouts, so that the copy also notices one that is soon undone.
func (c *Core) checkBulkCopy() {
	if b := c.bulkCopy.Load(); b != nil {
		_ = b.Check() // the copy remembers the error
	}
}

// Check returns an error that wraps [antientropy.ErrOutdated] once the copy must be discarded.
func (b *bulkCopy) Check() error {
	c := b.core
	digest, table := c.pendingLayouts.AntiEntropyView().Digest(), c.Buckets()
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.err == nil && digest != b.digest {
		b.err = fmt.Errorf("%w: the layout has changed", antientropy.ErrOutdated)
	}
	if b.err == nil && !c.Registered() {
		b.err = fmt.Errorf("%w: the node is not registered with the other members", antientropy.ErrOutdated)
	}
	if b.err == nil && table.Digest() != b.checked {
		b.checked = table.Digest()
		for name, rules := range b.buckets {
			if c.findBucketRules(table, name) != rules {
				b.err = fmt.Errorf("%w: the replication of bucket %s has changed", antientropy.ErrOutdated, name)
			}
		}
	}
	return b.err
}

// noteBucket returns the rules under which the copy takes a bucket's records.
func (b *bulkCopy) noteBucket(name string) bucketRules {
	b.mu.Lock()
	defer b.mu.Unlock()
	if _, known := b.buckets[name]; !known {
		b.buckets[name], b.checked = b.core.findBucketRules(b.core.Buckets(), name), 0
	}
	return b.buckets[name]
}

func (b *bulkCopy) NewStream() antientropy.BulkStream {
	return &bulkStream{copy: b, writer: b.load.NewWriter()}
}

func (b *bulkCopy) Finish(ctx context.Context, onProgress func()) error {
	return markOutdated(b.load.Finish(func() error {
		onProgress()
		return errors.Join(ctx.Err(), b.Check())
	}))
}

// markOutdated lets anti-entropy start a new copy after a forced compaction.
func markOutdated(err error) error {
	if errors.Is(err, engine.ErrErased) {
		return fmt.Errorf("%w: %w", antientropy.ErrOutdated, err)
	}
	return err
}

func (b *bulkCopy) Close() error {
	b.core.bulkCopy.Store(nil)
	b.core.repairs.reaper.ScanAllAgain()
	return b.load.Close()
}

// bulkStream implements [antientropy.BulkStream].
type bulkStream struct {
	copy   *bulkCopy
	writer *storage.BulkWriter

	bucket string // of the previous record
	rules  bucketRules
}

func (s *bulkStream) CopyPage(ctx context.Context, from kv.NodeID, partition uint16, after kv.Key) (antientropy.Pulled, error) {
	c := s.copy.core
	fetched, err := c.client.FetchPartitionPage(ctx, from, partition, after, c.replica.StoredReapNumber(partition))
	if err != nil {
		return antientropy.Pulled{}, err
	}
	page, err := c.replica.PrepareBulkPage(ctx, fetched.Fence, partition, fetched.Parcels, fetched.FetchValue, s.wantRecord)
	if err != nil {
		return antientropy.Pulled{}, err
	}
	pulled := antientropy.Pulled{Records: len(fetched.Parcels), Added: len(page), Next: fetched.Next}
	for i := range page {
		p := &page[i]
		pulled.Bytes += len(p.Change.Encoded) + kv.BlobBytes(p.Change.Blobs)
		c.siblings.noteRecord(p.Key, p.Change.Record, c.world.Now)
	}
	if err := s.writer.AddPage(partition, page); err != nil {
		return antientropy.Pulled{}, fmt.Errorf("%w: %w", antientropy.ErrNotStored, markOutdated(err))
	}
	return pulled, nil
}

// wantRecord leaves out the records that the node must track from the moment of their commit: those with a smaller n than their
// bucket's, those that the check for a new link must see, and those with writes that are not applied yet.
func (s *bulkStream) wantRecord(key kv.Key, r *kv.Record) bool {
	if key.Bucket != s.bucket {
		s.bucket, s.rules = key.Bucket, s.copy.noteBucket(key.Bucket)
	}
	return int(r.NMax) >= s.rules.n && !s.rules.isAddingLink && len(r.Pending()) == 0
}

func (s *bulkStream) Close() error { return s.writer.Close() }
