package repository

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
)

// Step takes a copy of the data to another restore point. The caller first empties the replaced leaves of Changes, and then stores
// the records. Applying a step again, or after a part of it, gives the same result.
type Step struct {
	Position

	Changes []backup.PartChange
	Catalog *backup.Catalog // nil if it is unchanged
	// Target is the time Oldest of the last restore point that is known to follow, or else of this one.
	Target time.Time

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
func (s *Step) VisitRecords(fn func(backup.Record) error) error { return s.read(ParseRecords(fn)) }

// VisitKeys calls fn with the key of each record. Only a step that has been downloaded can be visited more than once.
func (s *Step) VisitKeys(fn func(kv.Key) error) error {
	return s.read(func(r backup.Record) error { return fn(r.Key) })
}

// ParseRecords returns a function that parses a record from [backup.Reader.NextSent], and passes it to fn.
func ParseRecords(fn func(backup.Record) error) func(backup.Record) error {
	raw := new(bytes.Reader)
	parser := backup.NewReader(raw)
	return func(r backup.Record) error {
		if r.Digest == 0 || !r.Record.Absent() {
			return fn(r)
		}
		raw.Reset(r.Raw)
		parsed, err := parser.Next()
		if err != nil || parsed.Digest != r.Digest {
			return fmt.Errorf("%w: a record is malformed, or comes from a later release", backup.ErrDamaged)
		}
		return fn(parsed)
	}
}

// ReadSegments calls apply with a step for each segment after a position. It stops at the end of one listing, or at the position
// "until" if that is not nil. A step is valid only during the call.
func (t *Tail) ReadSegments(ctx context.Context, at Position, until *Position, apply func(*Step) error) error {
	if until != nil && at.Link.Number >= until.Link.Number {
		return nil
	}
	next, err := t.listNext(ctx, at.Link)
	if err != nil {
		return err
	}
	if until != nil {
		next = next[:min(uint64(len(next)), until.Link.Number-at.Link.Number)]
	}
	for file, err := range t.repo.loadSegments(ctx, next) {
		if err == nil {
			err = t.applySegment(ctx, &at, file, func(s *Step) error {
				s.Target = next[len(next)-1].oldest
				return apply(s)
			})
		}
		if err != nil {
			return file.explainError(err)
		}
	}
	return nil
}

func (t *Tail) applySegment(ctx context.Context, at *Position, file loadedSegment, apply func(*Step) error) error {
	return expandSegment(file.data, at.Partitions, func(s *backup.Segment, records *backup.Reader) error {
		if err := file.checkPredecessor(s, at.Link); err != nil {
			return err
		}
		at.Link, at.Oldest, at.Ended, at.ReadAt, at.Records = file.Link, file.oldest, file.ended, s.ReadAt, s.Records
		at.Gaps = slices.DeleteFunc(slices.Clone(at.Gaps), func(p int) bool {
			return slices.ContainsFunc(s.Changes, func(c backup.PartChange) bool { return c.Partition == p && c.Gap == "" })
		})
		return apply(&Step{Position: *at, Changes: s.Changes, Catalog: s.Catalog, read: func(fn func(backup.Record) error) error {
			if err := records.VisitSent(fn); err != nil {
				return err
			}
			return t.repo.readSegmentPacks(ctx, s, at.Partitions, fn)
		}})
	})
}
