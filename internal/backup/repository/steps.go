package repository

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/merkle"
)

// Step takes a copy of the data to another restore point. The caller first empties the replaced leaves of Changes, and then stores
// the records. Applying a step again, or after a part of it, gives the same result.
type Step struct {
	Position

	Changes []backup.PartChange
	Catalog *backup.Catalog // nil if it is unchanged

	read func(fn func(backup.Record) error) error
}

// Download reads all records into temporary space, so that a repository that fails cannot leave the step half applied. The caller
// must call release, also after an error.
func (s *Step) Download() (release func(), err error) {
	staged := spillBuffer{spill: new(spillFile)}
	var sent []byte
	err = s.read(func(r backup.Record) error {
		sent = backup.AppendSent(sent[:0], r.Key, r.Digest, r.Raw)
		_, err := staged.Write(sent)
		return err
	})
	s.read = func(fn func(backup.Record) error) error {
		for _, load := range append(staged.blocks, func() ([]byte, error) { return staged.tail, nil }) {
			block, err := load()
			if err == nil {
				err = backup.NewReader(bytes.NewReader(block)).VisitSent(fn)
			}
			if err != nil {
				return err
			}
		}
		return nil
	}
	return staged.spill.close, err
}

// VisitRecords calls fn with each parsed record. A record that must be removed is absent.
func (s *Step) VisitRecords(fn func(backup.Record) error) error {
	raw := new(bytes.Reader)
	parser := backup.NewReader(raw)
	return s.read(func(r backup.Record) error {
		if r.Digest == 0 || !r.Record.Absent() {
			return fn(r)
		}
		raw.Reset(r.Raw)
		parsed, err := parser.Next()
		if err != nil || parsed.Digest != r.Digest {
			return fmt.Errorf("%w: a record is malformed, or comes from a later release", backup.ErrDamaged)
		}
		return fn(parsed)
	})
}

// ReadSegments calls apply with a step for each segment after a position. It stops at the end of the chain, or at the position
// "until" if that is not nil. A step is valid only during the call.
func (t *Tail) ReadSegments(ctx context.Context, at Position, until *Position, apply func(*Step) error) error {
	for until == nil || at.Link.Number < until.Link.Number {
		next, err := t.listNext(ctx, at.Link)
		if len(next) == 0 {
			return err
		}
		if until != nil {
			next = next[:min(uint64(len(next)), until.Link.Number-at.Link.Number)]
		}
		for file, err := range t.repo.loadSegments(ctx, next) {
			if err == nil {
				err = t.applySegment(ctx, &at, file, apply)
			}
			if err != nil {
				return file.explainError(err)
			}
		}
	}
	return nil
}

func (t *Tail) applySegment(ctx context.Context, at *Position, file loadedSegment, apply func(*Step) error) error {
	return expandSegment(file.data, at.Partitions, func(s *backup.Segment, records *backup.Reader) error {
		if err := file.checkPredecessor(s, at.Link); err != nil {
			return err
		}
		at.Link, at.Oldest, at.Ended, at.Records = file.Link, file.oldest, file.ended, s.Records
		at.Gaps = slices.DeleteFunc(slices.Clone(at.Gaps), func(p int) bool {
			return slices.ContainsFunc(s.Changes, func(c backup.PartChange) bool { return c.Partition == p })
		})
		return apply(&Step{Position: *at, Changes: s.Changes, Catalog: s.Catalog, read: func(fn func(backup.Record) error) error {
			if err := records.VisitSent(fn); err != nil {
				return err
			}
			return t.repo.readSegmentPacks(ctx, s, at.Partitions, fn)
		}})
	})
}

// TreeSource returns the Merkle tree of the caller's copy of a partition, or nil if that copy is known to match the given root.
type TreeSource func(partition int, root merkle.Node) *merkle.Tree

// ReadBase returns the step from any copy of the data to the backup of a route. It replaces the Merkle leaves that differ.
func (t *Tail) ReadBase(ctx context.Context, r *Route, local TreeSource) (*Step, error) {
	m, err := t.repo.loadManifest(ctx, r.manifest)
	if err != nil {
		return nil, err
	}
	if m.Hashes != backup.HashVersion {
		return nil, fmt.Errorf("backup %s has the digests of release %s: run the same release here", m.ID, m.Release)
	}
	step := &Step{Position: r.Base, Catalog: new(m.Catalog())}
	for _, s := range m.Spans {
		changes, err := t.compareSpan(ctx, m, s, local)
		if err != nil {
			return nil, err
		}
		step.Changes = append(step.Changes, changes...)
	}
	step.read = func(fn func(backup.Record) error) error {
		for _, s := range m.Spans {
			if err := t.readReplaced(ctx, s, step, fn); err != nil {
				return err
			}
		}
		return nil
	}
	return step, nil
}

func (t *Tail) compareSpan(ctx context.Context, m *backup.Manifest, s backup.Span, local TreeSource) ([]backup.PartChange, error) {
	changes := make([]backup.PartChange, 0, s.Last-s.First+1)
	have, want := make(map[int]*merkle.Tree), make(map[int]*merkle.Tree)
	for p := s.First; p <= s.Last; p++ {
		changes = append(changes, backup.PartChange{Partition: p, Root: m.Parts[p].Root, Reap: m.Parts[p].Reap})
		if tree := local(p, m.Parts[p].Root); tree != nil && tree.Root() != m.Parts[p].Root {
			have[p], want[p] = tree, new(merkle.Tree)
		}
	}
	if len(want) == 0 {
		return changes, nil
	}
	err := t.repo.scanIndex(ctx, s, func(backup.Pack) {}, func(e backup.Entry) {
		if tree := want[m.Space().Partition(e.Key)]; tree != nil {
			tree.Apply(merkle.Added(merkle.ID{}, e.Key.Leaf(), e.Digest))
		}
	})
	for p, tree := range want {
		if err == nil && tree.Root() != m.Parts[p].Root {
			err = fmt.Errorf("%w: %s does not match the manifest", backup.ErrDamaged, s.Index)
		}
		changes[p-s.First].Replaced = have[p].Diff(tree)
	}
	return changes, err
}

// readReplaced calls fn with the records of a span that are in the step's replaced leaves.
func (t *Tail) readReplaced(ctx context.Context, s backup.Span, step *Step, fn func(backup.Record) error) error {
	if !slices.ContainsFunc(step.Changes[s.First:s.Last+1], func(c backup.PartChange) bool { return len(c.Replaced) > 0 }) {
		return nil
	}
	var packs []string
	digests := make(map[int][]uint64)
	err := t.repo.scanIndex(ctx, s, func(p backup.Pack) { packs = append(packs, p.Name) }, func(e backup.Entry) {
		if _, isReplaced := slices.BinarySearch(step.Changes[step.Partitions.Partition(e.Key)].Replaced, e.Key.Leaf()); isReplaced {
			digests[e.Pack] = append(digests[e.Pack], e.Digest)
		}
	})
	for _, pack := range slices.Sorted(maps.Keys(digests)) {
		if err == nil {
			err = t.repo.readDigests(ctx, packs[pack], digests[pack], fn)
		}
	}
	return err
}
