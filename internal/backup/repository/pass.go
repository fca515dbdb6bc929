package repository

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/merkle"
)

// lateAfter is how long a pass waits for its partitions. Those that take longer go into a later segment.
const lateAfter = 8 * time.Second

// follower writes one chain.
//
// A pass hands every idle partition to a capture, which runs in its own goroutine and returns one delta for it. The partition is
// busy until that delta has failed or is part of a segment. So each delta builds on the partition's state in the previous segment,
// and a capture can read that state without a lock.
type follower struct {
	FollowOptions

	repo  *Repository
	chain string
	parts []followedPart
	tasks sync.WaitGroup
	done  chan *delta // has room for all partitions
	// contents has an element for each partition, which its capture may change. buckets is the set of buckets that have had records.
	contents []partContents
	buckets  sync.Map

	changeReaders, leafReaders  *semaphore.Weighted
	inlineBytes                 *semaphore.Weighted // room for records in the next segment
	storedBytes, storedSegments atomic.Uint64

	// Only the goroutine that runs the passes uses the remaining fields.
	catalog     *backup.CatalogTracker
	generation  uint64
	link        backup.Link
	clock       time.Time
	ready       []*delta
	unstored    *sealedSegment
	storedUntil time.Time // the oldest partition's time in the last stored segment
}

// followedPart is the state of a partition in the latest segment.
type followedPart struct {
	tree        merkle.Tree
	reap        uint64
	gap         backup.Gap
	partial     backup.Partial
	unreachable []string
	began       time.Time // when all records were last read
	readAt      time.Time // when those that are not unread were last read
	busy        bool
}

type sealedSegment struct {
	name   string
	data   []byte
	report PointReport
}

func newFollower(v *Repository, o FollowOptions, base *backup.Manifest) *follower {
	return &follower{
		FollowOptions: o, repo: v, chain: base.Chain.Chain, link: *base.Chain, clock: base.Ended, catalog: backup.NewCatalogTracker(base),
		parts: make([]followedPart, base.Space()), done: make(chan *delta, base.Space()), inlineBytes: semaphore.NewWeighted(maxInlineBytes),
		generation:    base.Generation,
		changeReaders: semaphore.NewWeighted(maxChangeReaders), leafReaders: semaphore.NewWeighted(maxLeafReaders),
		contents: make([]partContents, base.Space()),
	}
}

func (f *follower) loadTrees(ctx context.Context, base *backup.Manifest) error {
	unreachable := slices.Collect(maps.Keys(base.Unreachable)) // a manifest does not say which partitions are affected
	for p, part := range base.Parts {
		f.parts[p] = followedPart{reap: part.Reap, gap: part.Gap, partial: part.Partial, began: base.Time, unreachable: unreachable}
		if f.parts[p].readAt = cmp.Or(base.ReadAt, base.Time); part.KeptAt != 0 {
			f.parts[p].began = time.UnixMilli(part.KeptAt).UTC()
		}
	}
	for _, s := range base.Spans {
		err := f.repo.scanIndex(ctx, s, func(backup.Pack) {}, func(e backup.Entry) {
			f.parts[base.Space().Partition(e.Key)].tree.Apply(merkle.Added(merkle.ID{}, e.Key.Leaf(), e.Digest))
			n, _ := e.Replication()
			f.noteRecord(e.Key, n)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// readClock returns the time, which never runs backward within a chain. While the clock is behind, each call adds a millisecond,
// so that a later pass still has a later time.
func (f *follower) readClock() time.Time {
	if now := f.Now().UTC(); !now.Before(f.clock) {
		f.clock = now
	} else {
		f.clock = f.clock.Add(time.Millisecond)
	}
	return f.clock
}

// runPass stores a segment with the partitions that advance in time. While the repository is failing, it reads nothing new.
func (f *follower) runPass(ctx context.Context, interval time.Duration) error {
	if err := f.storeSegment(ctx); err != nil {
		return err
	}
	began := f.readClock()
	failure := f.collectDeltas(ctx, f.startCaptures(ctx, began))
	if len(f.ready) == 0 {
		if err := f.checkGeneration(ctx); errors.Is(err, errRetired) { // damage to the chain may be what stops all partitions
			return err
		}
		return cmp.Or(failure, errors.New("no partition was read in time: see starling status"))
	}
	catalog, err := f.Source.FetchCatalog(ctx)
	if err != nil {
		return err
	}
	// If the generation cannot be read, the point is stored anyway, because it is probably whole.
	unknown := f.checkGeneration(ctx)
	if errors.Is(unknown, errRetired) {
		return unknown
	}
	if err := f.sealSegment(began, interval, catalog); err != nil {
		return err
	}
	return cmp.Or(f.storeSegment(ctx), failure, unknown)
}

// checkGeneration returns errRetired if the chain belongs to another generation than the repository.
func (f *follower) checkGeneration(ctx context.Context) error {
	generation, err := f.repo.loadGeneration(ctx)
	if err == nil && generation != f.generation { // a lower one means that the repository was emptied
		return errRetired
	}
	return err
}

// startCaptures starts to read the idle partitions, and returns the set of partitions for which the pass should wait.
func (f *follower) startCaptures(ctx context.Context, began time.Time) map[int]bool {
	var idle []int
	for p := range f.parts {
		if !f.parts[p].busy {
			idle, f.parts[p].busy = append(idle, p), true
		}
	}
	for _, batch := range f.Source.GroupPartitions(idle) {
		f.tasks.Go(func() { f.captureBatch(ctx, batch, began) })
	}
	if len(idle)+len(f.ready) == 0 {
		idle = partitionRange(0, len(f.parts)-1)
	}
	awaited := make(map[int]bool, len(idle))
	for _, p := range idle {
		awaited[p] = true
	}
	return awaited
}

// collectDeltas adds the successful deltas to f.ready, and returns the first failure.
func (f *follower) collectDeltas(ctx context.Context, awaited map[int]bool) (failure error) {
	ctx, cancel := context.WithTimeout(ctx, lateAfter)
	defer cancel()
	for len(awaited)+len(f.done) > 0 {
		select {
		case <-ctx.Done():
			return failure
		case d := <-f.done:
			if delete(awaited, d.Partition); d.err == nil {
				f.ready, failure = append(f.ready, d), cmp.Or(failure, d.explainUnread())
				continue
			}
			if f.parts[d.Partition].busy = false; failure == nil {
				failure = fmt.Errorf("partition %d keeps its earlier state: %w", d.Partition, d.err)
			}
		}
	}
	return failure
}

// sealSegment turns f.ready into the next segment file. A write that seems to fail may have succeeded, so every attempt must store
// these same bytes. Otherwise the chain could have two segments with one number.
func (f *follower) sealSegment(began time.Time, interval time.Duration, catalog backup.Catalog) error {
	ended := f.readClock().Add(time.Millisecond - 1).Truncate(time.Millisecond)
	s := &backup.Segment{Previous: f.link, Began: began, Ended: ended, Interval: interval}
	records, report := f.applyDeltas(s)
	report.Gaps = f.describePartitions(s)
	s.Catalog = f.catalog.Advance(catalog, s)
	sealed := new(sealedSegment)
	line, err := s.Encode()
	if err == nil {
		sealed.name, sealed.data, err = f.repo.sealFile(segmentDir, formatSegmentPrefix(s), compress(slices.Insert(records, 0, line)...))
	}
	f.link.Number++ // after an error too, so that a reader finds the segment missing
	if err != nil {
		return err
	}
	report.Time, report.Oldest, report.Lagging, report.Unreachable = s.Ended, s.Oldest(), len(s.Lagging), s.Unreachable
	report.Bytes += uint64(len(sealed.data))
	sealed.report, f.link.File, f.unstored = report, sealed.name, sealed
	return nil
}

// applyDeltas advances the partitions of f.ready, lists their changes in s, and returns the records that are not in packs.
func (f *follower) applyDeltas(s *backup.Segment) (records [][]byte, report PointReport) {
	slices.SortFunc(f.ready, func(a, b *delta) int { return cmp.Compare(a.Partition, b.Partition) })
	for _, d := range f.ready {
		part := &f.parts[d.Partition]
		next := d.advancePart(part)
		if part.tree != next.tree || part.reap != next.reap || part.gap != next.gap || part.partial != next.partial {
			d.Root, d.Reap, d.Gap, d.Partial = next.tree.Root(), next.reap, next.gap, next.partial
			s.Changes, records = append(s.Changes, d.PartChange), append(records, d.buffer...)
		}
		if *part, f.contents[d.Partition].inventory = next, nil; d.update != nil {
			f.contents[d.Partition].inventory = &d.update.inventory
		}
		report.Records += d.records
		report.WholeLeaves += len(d.Replaced)
		report.Bytes += d.packBytes
		f.inlineBytes.Release(int64(countBytes(d.buffer)))
		d.buffer = nil // the capture may live on for a slow partition
	}
	f.ready = nil
	return records, report
}

// describePartitions sets the fields of s that summarize all partitions, and returns the gaps that remain from the chain's backup.
func (f *follower) describePartitions(s *backup.Segment) backup.Gaps {
	s.Lagging, s.Unreachable = make(map[int]time.Time), make(map[string]int)
	gaps, readAt := make(backup.Gaps), s.Began
	for p := range f.parts {
		part := &f.parts[p]
		if part.readAt.Before(readAt) {
			readAt = part.readAt
		}
		if s.Records += part.tree.Count(); part.began.Before(s.Began) {
			s.Lagging[p] = part.began
		}
		for _, name := range part.unreachable {
			s.Unreachable[name]++
		}
		if part.gap != "" {
			gaps[part.gap] = append(gaps[part.gap], p)
		}
	}
	if readAt.After(s.Oldest()) {
		s.ReadAt = readAt
	}
	return gaps
}

func (f *follower) storeSegment(ctx context.Context) error {
	s := f.unstored
	if s == nil {
		return nil
	}
	if err := f.repo.Put(ctx, s.name, s.data); err != nil {
		return fmt.Errorf("store a restore point: %w", err)
	}
	f.unstored, f.storedUntil = nil, s.report.Oldest
	f.storedBytes.Add(s.report.Bytes)
	f.storedSegments.Store(f.link.Number)
	f.OnPoint(s.report)
	return nil
}
