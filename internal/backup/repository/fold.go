package repository

import (
	"context"
	"fmt"
	"slices"
	"sort"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// fold turns a restore point into an ordinary backup, by serving as the [Source] of [Repository.Create].
//
// It first reads all segments once, and splits their records by span into a spool. For each span, it then applies those records
// to the base's index, and checks the result against the Merkle roots that the nodes reported. It keeps keys in memory only for
// the spans in progress, as Create does.
type fold struct {
	repo  *Repository
	point Point
	// manifest holds the cluster-wide fields, the roots and the spans of the new backup.
	manifest backup.Manifest
	spool    *spool
	// replaced holds, by partition and Merkle leaf, the position of the first record that counts. The records in a span's queue
	// have positions from 1, and those of the base have position 0.
	replaced map[int]*[merkle.Leaves]uint64
	open     []foldedSpan // by span; set between Snapshot and its release
}

type foldedSpan struct {
	base    backup.Index
	changed map[kv.Key]uint64 // the last digest of each key in the spool, or 0 after a removal
}

// foldPoint stores a restore point as a backup, which has the position link in a chain. If link is nil, the backup is temporary.
func (v *Repository) foldPoint(ctx context.Context, p Point, link *backup.Link) (*backup.Manifest, error) {
	base := p.base
	f := &fold{repo: v, point: p, replaced: make(map[int]*[merkle.Leaves]uint64), manifest: backup.Manifest{
		Time: p.Oldest, Ended: p.Ended, Chain: link, Cluster: base.Cluster, Release: base.Release, Parts: slices.Clone(base.Parts),
		Buckets: base.Buckets, Deletes: base.Deletes, Access: base.Access, Unreachable: base.Unreachable, Records: base.Records,
	}}
	err := f.divideSpans(ctx)
	if err != nil {
		return nil, err
	}
	if f.spool, err = newSpool(v.Key, len(f.open)); err != nil {
		return nil, err
	}
	defer f.spool.file.Close() //nolint:errcheck // the file is temporary
	if err := f.splitSegments(ctx); err != nil {
		return nil, err
	}
	m, err := v.Create(ctx, f, CreateOptions{Manifest: f.manifest, Space: base.Space(), Done: func(int) {}, fold: f})
	if err != nil {
		return nil, err
	}
	return new(*m), nil // m itself would keep this fold in memory, and through its base all earlier ones
}

// divideSpans chooses the spans by the size of the restore point, which may be far larger than its base.
func (f *fold) divideSpans(ctx context.Context) error {
	m, segments := &f.manifest, f.point.segments
	for last, err := range f.repo.loadSegments(ctx, segments[max(0, len(segments)-1):]) {
		if err == nil {
			err = expandSegment(last.data, m.Space(), func(s *backup.Segment, _ *backup.Reader) error {
				m.Records, m.Unreachable = s.Records, s.Unreachable
				return nil
			})
		}
		if err != nil {
			return last.explainError(err)
		}
	}
	m.Spans = backup.DivideSpans(m.Space(), m.Records, f.point.base.Spans)
	f.open = make([]foldedSpan, len(m.Spans))
	return nil
}

func (s segmentFile) explainError(err error) error {
	return fmt.Errorf("read the restore point of %s: %w", s.ended.Format(time.RFC3339Nano), err)
}

func (f *fold) splitSegments(ctx context.Context) error {
	previous := f.point.base.Chain
	for file, err := range f.repo.loadSegments(ctx, f.point.segments) {
		if err == nil {
			err = expandSegment(file.data, f.manifest.Space(), func(s *backup.Segment, records *backup.Reader) error {
				if s.Previous != *previous || idOf(file.File)+"_" != formatSegmentPrefix(s) {
					return fmt.Errorf("%w: %s does not continue its chain", backup.ErrDamaged, file.File)
				}
				return f.splitSegment(ctx, s, records)
			})
		}
		if err != nil {
			return file.explainError(err)
		}
		previous = &file.Link
	}
	return f.spool.flush()
}

func (f *fold) splitSegment(ctx context.Context, s *backup.Segment, records *backup.Reader) error {
	m := &f.manifest
	if c := s.Catalog; c != nil {
		m.Buckets, m.Deletes, m.Access = c.Buckets, c.Deletes, c.Access
	}
	for _, c := range s.Changes {
		m.Parts[c.Partition] = backup.Part{Root: c.Root, Reap: c.Reap}
		if len(c.Replaced) > 0 && f.replaced[c.Partition] == nil {
			f.replaced[c.Partition] = new([merkle.Leaves]uint64)
		}
		for _, leaf := range c.Replaced {
			f.replaced[c.Partition][leaf] = f.spool.queues[f.findSpan(c.Partition)].records + 1
		}
	}
	add := func(r backup.Record) error { return f.spool.addRecord(f.findSpan(m.Space().Partition(r.Key)), r) }
	if err := records.VisitSent(add); err != nil {
		return err
	}
	return f.repo.readSegmentPacks(ctx, s, m.Space(), add)
}

func (f *fold) findSpan(partition int) int {
	spans := f.manifest.Spans
	return sort.Search(len(spans), func(i int) bool { return spans[i].Last >= partition })
}

// isReplaced reports whether a segment has replaced the key's whole leaf after the record at the given position.
func (f *fold) isReplaced(key kv.Key, position uint64) bool {
	leaves := f.replaced[f.manifest.Space().Partition(key)]
	return leaves != nil && position < leaves[key.Leaf()]
}

// isInherited reports whether the base's record of a key is part of the restore point.
func (f *fold) isInherited(span foldedSpan, key kv.Key) bool {
	_, changed := span.changed[key]
	return !changed && !f.isReplaced(key, 0)
}

// Summarize implements [Source] for the partitions of one span.
func (f *fold) Summarize(ctx context.Context, partitions []int) ([]backup.Summary, error) {
	summaries, release, err := f.Snapshot(ctx, partitions)
	if err == nil {
		release()
	}
	return summaries, err
}

// Snapshot implements [Source] for the partitions of one span.
func (f *fold) Snapshot(ctx context.Context, partitions []int) (summaries []backup.Summary, release func(), err error) {
	i := f.findSpan(partitions[0])
	span, err := f.loadSpan(ctx, i)
	if err != nil {
		return nil, nil, err
	}
	summaries = make([]backup.Summary, len(partitions))
	add := func(key kv.Key, digest uint64) {
		if at := f.manifest.Space().Partition(key) - partitions[0]; digest != 0 && at >= 0 && at < len(summaries) {
			summaries[at].Tree.Apply(merkle.Added(merkle.ID{}, key.Leaf(), digest))
		}
	}
	for _, e := range span.base.Entries {
		if f.isInherited(span, e.Key) {
			add(e.Key, e.Digest)
		}
	}
	for key, digest := range span.changed {
		add(key, digest)
	}
	for at, p := range partitions {
		l, part := &summaries[at], f.manifest.Parts[p]
		if l.Tree.Root() != part.Root {
			return nil, nil, fmt.Errorf("%w: backup %s and its segments lack records of partition %d", backup.ErrDamaged, f.point.base.ID, p)
		}
		l.Partition, l.Reap = p, part.Reap
		l.SetGap(part.Gap)
	}
	f.open[i] = span
	return summaries, func() { f.open[i] = foldedSpan{} }, nil
}

func (f *fold) loadSpan(ctx context.Context, i int) (span foldedSpan, err error) {
	if span.base, err = f.repo.loadIndexes(ctx, f.point.base, f.manifest.Spans[i]); err != nil {
		return span, err
	}
	inBase := make(map[kv.Key]bool, len(span.base.Entries))
	for _, e := range span.base.Entries {
		inBase[e.Key] = true
	}
	span.changed = make(map[kv.Key]uint64)
	var position uint64
	err = f.spool.readQueue(ctx, i, func(r backup.Record) error {
		switch position++; {
		case f.isReplaced(r.Key, position):
		case r.Digest == 0 && !inBase[r.Key]: // a job queue creates and removes far more keys in a day than it ever holds
			delete(span.changed, r.Key)
		default:
			span.changed[r.Key] = r.Digest
		}
		return nil
	})
	return span, err
}

// selectReusable returns the entries of the base's index whose packs a new backup keeps using. f is nil for a backup of a
// cluster. Only a temporary backup keeps the stale packs.
func (f *fold) selectReusable(x backup.Index) backup.Index {
	if f != nil && f.manifest.Chain == nil {
		return x
	}
	return x.WithoutStalePacks()
}

// Read implements [Source] for leaves of one span.
func (f *fold) Read(ctx context.Context, wants []backup.Want, fn func(backup.Record) error) error {
	if len(wants) == 0 {
		return nil
	}
	i, leaves := f.findSpan(wants[0].Partition), make(map[int][]uint8)
	for _, w := range wants {
		leaves[w.Partition] = w.Leaves
	}
	isWanted := func(key kv.Key) bool {
		_, found := slices.BinarySearch(leaves[f.manifest.Space().Partition(key)], key.Leaf())
		return found
	}
	span := f.open[i]
	if err := f.readBase(ctx, span.base, func(key kv.Key) bool { return isWanted(key) && f.isInherited(span, key) }, fn); err != nil {
		return err
	}
	return f.spool.readQueue(ctx, i, func(r backup.Record) error {
		if r.Digest == 0 || span.changed[r.Key] != r.Digest || !isWanted(r.Key) {
			return nil
		}
		delete(span.changed, r.Key) // several segments can hold the same version
		return fn(r)
	})
}

// readBase calls fn with the wanted records of the base. It omits the bytes of those that stay in their packs, so that a fold does
// not download the whole backup.
func (f *fold) readBase(ctx context.Context, x backup.Index, isWanted func(kv.Key) bool, fn func(backup.Record) error) error {
	reused := make([]bool, len(x.Packs))
	for _, e := range f.selectReusable(x).Entries {
		if reused[e.Pack] = true; !isWanted(e.Key) {
			continue
		}
		if err := fn(backup.Record{Key: e.Key, Digest: e.Digest}); err != nil {
			return err
		}
	}
	x.Entries = slices.DeleteFunc(x.Entries, func(e backup.Entry) bool { return reused[e.Pack] })
	for i, wanted := range x.ByPack(isWanted) {
		lost, err := f.repo.readWanted(ctx, x.Packs[i], wanted, fn)
		if err != nil {
			return err
		}
		if len(lost) > 0 {
			return lost[0].Err
		}
	}
	return nil
}
