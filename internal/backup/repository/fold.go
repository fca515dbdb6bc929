package repository

import (
	"cmp"
	"context"
	"fmt"
	"maps"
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
// to the base's index, and checks the result against the Merkle roots that the nodes reported.
type fold struct {
	repo  *Repository
	point Point
	// manifest holds the cluster-wide fields, the roots and the spans of the new backup.
	manifest backup.Manifest
	spool    *spool
	packs    packListing // nil for a temporary backup, from which the intact records must remain restorable
	// replaced holds, by partition and Merkle leaf, the position of the first record that counts. The records in a span's queue
	// have positions from 1, and those of the base have position 0.
	replaced map[int]*[merkle.Leaves]uint64
	open     []foldedSpan // by span; set between Snapshot and its release
}

type foldedSpan struct {
	versions *backup.Versions // the entries of the base, and then one for each record in the spool
	inBase   uint64           // the number of the former
}

func (v *Repository) newFold(p Point, link *backup.Link) *fold {
	base := p.base
	f := &fold{repo: v, point: p, replaced: make(map[int]*[merkle.Leaves]uint64), manifest: backup.Manifest{
		Time: p.Oldest, Ended: p.Ended, Chain: link, Cluster: base.Cluster, Release: base.Release, Parts: slices.Clone(base.Parts),
		Unreachable: base.Unreachable, Records: base.Records, ReadAt: base.ReadAt, Generation: base.Generation, Assessed: base.Assessed,
	}}
	f.manifest.SetCatalog(base.Catalog())
	return f
}

// foldPoint stores a restore point as a backup, which has the position link in a chain. If link is nil, the backup is temporary.
func (v *Repository) foldPoint(ctx context.Context, p Point, link *backup.Link) (*backup.Manifest, error) {
	f := v.newFold(p, link)
	err := f.divideSpans(ctx)
	if err == nil && link != nil {
		f.packs, err = v.listPacks(ctx)
	}
	if err != nil {
		return nil, err
	}
	if _, err := f.splitSegments(ctx); err != nil {
		return nil, err
	}
	defer f.spool.file.Close()
	m, err := v.Create(ctx, f, CreateOptions{Manifest: f.manifest, Space: p.base.Space(), Done: func(int) {}, fold: f})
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
				m.Records, m.Unreachable, m.ReadAt = s.Records, s.Unreachable, s.ReadAt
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
	return fileError{fmt.Errorf("read the restore point of %s: %w", s.ended.Format(time.RFC3339Nano), err), s.File}
}

func (s segmentFile) checkPredecessor(content *backup.Segment, previous backup.Link) error {
	if content.Previous != previous || idOf(s.File)+"_" != formatSegmentPrefix(content) {
		return fmt.Errorf("%w: %s does not continue its chain", backup.ErrDamaged, s.File)
	}
	return nil
}

// splitSegments fills a new spool, which the caller must close unless there is an error. It returns how many segments it has read.
func (f *fold) splitSegments(ctx context.Context) (read int, failure error) {
	if f.spool, failure = newSpool(len(f.manifest.Spans)); failure != nil {
		return 0, failure
	}
	defer func() {
		if failure != nil {
			f.spool.file.Close()
		}
	}()
	previous := f.point.base.Chain
	for file, err := range f.repo.loadSegments(ctx, f.point.segments) {
		if err == nil {
			err = expandSegment(file.data, f.manifest.Space(), func(s *backup.Segment, records *backup.Reader) error {
				if err := file.checkPredecessor(s, *previous); err != nil {
					return err
				}
				return f.splitSegment(ctx, s, records)
			})
		}
		if err != nil {
			return read, file.explainError(err)
		}
		previous, read = &file.Link, read+1
	}
	return read, f.spool.flush()
}

func (f *fold) splitSegment(ctx context.Context, s *backup.Segment, records *backup.Reader) error {
	m := &f.manifest
	if c := s.Catalog; c != nil {
		m.SetCatalog(*c)
	}
	for _, c := range s.Changes {
		m.Parts[c.Partition] = backup.Part{Root: c.Root, Reap: c.Reap, Gap: c.Gap, Partial: c.Partial}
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

// visitRecords calls fn with the entry and the position of each record that is part of the restore point.
func (f *fold) visitRecords(span foldedSpan, fn func(e backup.Entry, position uint64) error) error {
	return span.versions.VisitLatest(func(e backup.Entry, position uint64) error {
		if position -= min(position, span.inBase); e.Digest == 0 || f.isReplaced(e.Key, position) {
			return nil
		}
		return fn(e, position)
	})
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
	i, spill := f.findSpan(partitions[0]), new(spillFile)
	release = func() {
		f.open[i] = foldedSpan{}
		spill.close()
	}
	if f.open[i], err = f.loadSpan(ctx, i, spill); err == nil {
		summaries, err = f.summarizeSpan(f.open[i], partitions)
	}
	if err != nil {
		release()
		return nil, nil, err
	}
	return summaries, release, nil
}

func (f *fold) summarizeSpan(span foldedSpan, partitions []int) ([]backup.Summary, error) {
	summaries := make([]backup.Summary, len(partitions))
	err := f.visitRecords(span, func(e backup.Entry, _ uint64) error {
		summaries[f.manifest.Space().Partition(e.Key)-partitions[0]].Tree.Apply(merkle.Added(merkle.ID{}, e.Key.Leaf(), e.Digest))
		return nil
	})
	if err != nil {
		return nil, err
	}
	for at, p := range partitions {
		l, part := &summaries[at], f.manifest.Parts[p]
		if l.Tree.Root() != part.Root {
			return nil, fmt.Errorf("%w: backup %s and its segments lack records of partition %d", backup.ErrDamaged, f.point.base.ID, p)
		}
		l.Partition, l.Reap, l.Partial = p, part.Reap, part.Partial
	}
	return summaries, nil
}

func (f *fold) loadSpan(ctx context.Context, i int, spill *spillFile) (span foldedSpan, err error) {
	span.versions = backup.NewVersions(f.manifest.Space(), f.manifest.Spans[i], spill.storeBlock)
	if _, err := f.repo.loadIndexes(ctx, f.point.base, f.manifest.Spans[i], span.versions); err != nil {
		return span, err
	}
	span.inBase = span.versions.LastPosition()
	return span, f.spool.readQueue(ctx, i, func(r backup.Record) error {
		span.versions.AddVersion(r.Key, r.Digest)
		return nil
	})
}

// findStalePacks returns the packs of the base that a new backup stops using. f is nil for a backup of a cluster. Only a temporary
// backup keeps them all.
func (f *fold) findStalePacks(base *backup.Versions) map[int]bool {
	if f != nil && f.manifest.Chain == nil {
		return nil
	}
	return base.FindStalePacks()
}

// Read implements [Source] for leaves of one span. It omits the bytes of the records that stay in their packs, so that a fold does
// not download the whole backup.
func (f *fold) Read(ctx context.Context, wants []backup.Want, fn func(backup.Record) error) error {
	if len(wants) == 0 {
		return nil
	}
	i, leaves := f.findSpan(wants[0].Partition), make(map[int][]uint8)
	for _, w := range wants {
		leaves[w.Partition] = w.Leaves
	}
	base := f.open[i].versions
	stale, inPacks := f.findStalePacks(base), make(map[int][]uint64)
	if f.packs != nil { // the fold fails if it needs a record from a lost pack
		maps.Copy(stale, base.FindPacks(f.packs.lacksPack))
	}
	inSpool := make([]byte, f.spool.queues[i].records/8+1) // one bit for each position
	err := f.visitRecords(f.open[i], func(e backup.Entry, position uint64) error {
		switch _, isWanted := slices.BinarySearch(leaves[f.manifest.Space().Partition(e.Key)], e.Key.Leaf()); {
		case !isWanted:
		case position > 0:
			inSpool[position/8] |= 1 << (position % 8)
		case stale[e.Pack]:
			inPacks[e.Pack] = append(inPacks[e.Pack], e.Digest)
		default:
			return fn(backup.Record{Key: e.Key, Digest: e.Digest})
		}
		return nil
	})
	if err != nil {
		return err
	}
	for _, pack := range slices.Sorted(maps.Keys(inPacks)) {
		if err := f.repo.readDigests(ctx, base.PackName(pack), inPacks[pack], fn); err != nil {
			return err
		}
	}
	var position uint64
	return f.spool.readQueue(ctx, i, func(r backup.Record) error {
		if position++; inSpool[position/8]&(1<<(position%8)) == 0 {
			return nil
		}
		return fn(r)
	})
}

// readDigests calls fn with the records of a pack that have the given digests. It ignores damage to the other records.
func (v *Repository) readDigests(ctx context.Context, pack string, digests []uint64, fn func(backup.Record) error) error {
	missing := make(map[uint64]bool, len(digests))
	for _, digest := range digests {
		missing[digest] = true
	}
	err := v.readPack(ctx, pack, func(r backup.Record) error {
		if !missing[r.Digest] {
			return nil
		}
		delete(missing, r.Digest)
		return fn(r)
	})
	if len(missing) > 0 {
		return cmp.Or(err, fmt.Errorf("%w: %s lacks records that its index lists", backup.ErrDamaged, pack))
	}
	if IsLost(err) {
		return nil
	}
	return err
}
