package repository

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sort"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// Copy is a store that holds some of a cluster's records, in any state.
type Copy interface {
	// ReadTree returns the Merkle tree of a partition, or nil if the partition is known to match the given root.
	ReadTree(partition int, root merkle.Node) *merkle.Tree
	// SkipRecord reports whether a record does not belong in the copy.
	SkipRecord(ctx context.Context, partition int, e backup.Entry) (bool, error)
	// ScanLeaf calls fn with each record of a Merkle leaf. fn may remove the record.
	ScanLeaf(ctx context.Context, partition int, leaf uint8, fn func(key kv.Key, digest uint64) error) error
}

// ReadDifference calls apply with one step from a copy to the first restore point of a route that is not older than "from". The step
// has only the records that differ, and is valid only during the call. Any point after the backup needs temporary space.
func (t *Tail) ReadDifference(ctx context.Context, r *Route, from Position, local Copy, apply func(*Step) error) error {
	defer t.repo.ClosePoints()
	m, err := t.openRoute(ctx, r, from)
	if err != nil {
		return err
	}
	step := &Step{Position: locateBackup(r.manifest, m), Catalog: new(m.Catalog()), Target: r.Tip.Oldest}
	for p, part := range m.Parts {
		step.Changes = append(step.Changes, backup.PartChange{Partition: p, Root: part.Root, Reap: part.Reap})
	}
	step.read = func(fn func(backup.Record) error) error {
		for _, s := range m.Spans {
			d := spanDifference{repo: t.repo, local: local, parts: make(map[int]*partDifference)}
			if err := d.loadIndex(ctx, m, s); err != nil {
				return err
			}
			if err := d.readRecords(ctx, fn); err != nil {
				return err
			}
		}
		return nil
	}
	return apply(step)
}

func (t *Tail) openRoute(ctx context.Context, r *Route, from Position) (*backup.Manifest, error) {
	m, err := t.repo.loadManifest(ctx, r.manifest)
	switch {
	case err != nil:
		return nil, err
	case m.Hashes != backup.HashVersion:
		return nil, fmt.Errorf("backup %s has the digests of release %s: run the same release here", m.ID, m.Release)
	case r.Base.Compare(from) >= 0:
		return m, nil
	}
	segments, err := t.listNext(ctx, r.Base.Link)
	last := sort.Search(len(segments), func(i int) bool {
		end := segments[i].locateEnd()
		if err == nil && end.overlaps(from) {
			end.ReadAt, err = t.repo.loadReadAt(ctx, end, m.Space())
		}
		return from.LeadsTo(end) || end.Compare(from) >= 0
	})
	if err != nil || last == len(segments) {
		return nil, cmp.Or(err, fmt.Errorf("%w: a segment after backup %s is missing", backup.ErrDamaged, m.ID))
	}
	if m, err = t.repo.OpenPoint(ctx, newPoint(ListEntry{Manifest: m}, segments[:last+1])); err == nil {
		m.Chain, m.Time, m.Ended = new(segments[last].Link), segments[last].oldest, segments[last].ended
	}
	return m, err
}

// spanDifference compares one span of a backup with a copy. It compares records rather than leaves, because a leaf can hold a large
// share of all data. That takes 16 bytes of memory for each record of the span.
type spanDifference struct {
	repo  *Repository
	local Copy
	packs []string
	parts map[int]*partDifference // only those that may differ
}

type partDifference struct {
	have        *merkle.Tree
	whole, want merkle.Tree // of all records in the index, and of those that belong in the copy
	records     [merkle.Leaves][]wantedRecord
}

type wantedRecord struct {
	digest    uint64
	pack      int32
	isPresent bool
}

func (r wantedRecord) compareDigest(o wantedRecord) int { return cmp.Compare(r.digest, o.digest) }

func (d *spanDifference) loadIndex(ctx context.Context, m *backup.Manifest, s backup.Span) (failure error) {
	for p := s.First; p <= s.Last; p++ {
		if tree := d.local.ReadTree(p, m.Parts[p].Root); tree != nil && tree.Root() != m.Parts[p].Root {
			d.parts[p] = &partDifference{have: tree}
		}
	}
	if len(d.parts) == 0 {
		return nil
	}
	err := d.repo.scanIndex(ctx, s, func(p backup.Pack) { d.packs = append(d.packs, p.Name) }, func(e backup.Entry) {
		if p := m.Space().Partition(e.Key); d.parts[p] != nil && failure == nil {
			failure = d.addEntry(ctx, p, e)
		}
	})
	for p, part := range d.parts {
		if err == nil && part.whole.Root() != m.Parts[p].Root {
			err = fmt.Errorf("%w: %s does not match the manifest", backup.ErrDamaged, s.Index)
		}
	}
	return cmp.Or(failure, err)
}

func (d *spanDifference) addEntry(ctx context.Context, partition int, e backup.Entry) error {
	part, added := d.parts[partition], merkle.Added(merkle.ID{}, e.Key.Leaf(), e.Digest)
	part.whole.Apply(added)
	isSkipped, err := d.local.SkipRecord(ctx, partition, e)
	if !isSkipped {
		part.want.Apply(added)
		part.records[added.Leaf] = append(part.records[added.Leaf], wantedRecord{digest: e.Digest, pack: int32(e.Pack)})
	}
	return err
}

// readRecords calls fn with a removal for each record that only the copy has, and then with the records that the copy lacks.
func (d *spanDifference) readRecords(ctx context.Context, fn func(backup.Record) error) error {
	missing := make(map[int32][]uint64) // digests by pack
	for _, p := range slices.Sorted(maps.Keys(d.parts)) {
		part := d.parts[p]
		for _, leaf := range part.have.Diff(&part.want) {
			if err := d.compareLeaf(ctx, p, leaf, fn); err != nil {
				return err
			}
			for _, r := range part.records[leaf] {
				if !r.isPresent {
					missing[r.pack] = append(missing[r.pack], r.digest)
				}
			}
			part.records[leaf] = nil
		}
	}
	for _, pack := range slices.Sorted(maps.Keys(missing)) {
		if err := d.repo.readDigests(ctx, d.packs[pack], missing[pack], fn); err != nil {
			return err
		}
	}
	return nil
}

func (d *spanDifference) compareLeaf(ctx context.Context, partition int, leaf uint8, remove func(backup.Record) error) error {
	wanted := d.parts[partition].records[leaf]
	slices.SortFunc(wanted, wantedRecord.compareDigest)
	return d.local.ScanLeaf(ctx, partition, leaf, func(key kv.Key, digest uint64) error {
		i, isWanted := slices.BinarySearchFunc(wanted, wantedRecord{digest: digest}, wantedRecord.compareDigest)
		if !isWanted {
			return remove(backup.Record{Key: key})
		}
		wanted[i].isPresent = true
		return nil
	})
}
