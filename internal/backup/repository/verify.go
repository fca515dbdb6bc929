package repository

import (
	"context"
	"fmt"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
)

// Verify reads all files of a backup, and returns the records that are lost. A Failure with an empty key
// stands for several records whose keys are lost too.
func (v *Vault) Verify(ctx context.Context, m *backup.Manifest, done func(partitions int)) ([]Failure, error) {
	parts := make([][]Failure, len(m.Spans))
	group, running := errgroup.WithContext(ctx)
	group.SetLimit(spansAtOnce)
	for i, s := range m.Spans {
		group.Go(func() (err error) {
			if parts[i], err = v.verifySpan(running, m, s); err == nil {
				done(s.Last - s.First + 1)
			}
			return err
		})
	}
	err := group.Wait()
	var all []Failure
	for _, p := range parts {
		all = append(all, p...)
	}
	return all, err
}

func (v *Vault) verifySpan(ctx context.Context, m *backup.Manifest, s backup.Span) ([]Failure, error) {
	x, err := v.index(ctx, s)
	if Lost(err) {
		return unnamed(m, s, err), nil
	}
	if err != nil {
		return nil, err
	}
	var failed []Failure
	entries := x.Of(m.Space(), s.First, s.Last)
	for p := s.First; p <= s.Last; p++ {
		if tree := backup.TreeOf(entries[p]); tree.Root() != m.Parts[p].Root {
			failed = append(failed, Failure{Err: fmt.Errorf("%w: the index of partition %d is not that of the backup", backup.ErrDamaged, p)})
		}
	}
	for i, wanted := range x.ByPack(func(kv.Key) bool { return true }) {
		p := x.Packs[i]
		err := v.readPack(ctx, p.Name, func(r backup.Record) error {
			if e, ok := wanted[r.Key]; ok && e.Digest == r.Digest {
				delete(wanted, r.Key)
			}
			return nil
		})
		if err != nil && !Lost(err) {
			return nil, err
		}
		failed = append(failed, missing(p, wanted, err)...)
	}
	return failed, nil
}

// lostIndexFailures returns one failure for each non-empty partition of a span whose index is lost.
func unnamed(m *backup.Manifest, s backup.Span, why error) (out []Failure) {
	for p := s.First; p <= s.Last; p++ {
		if n := m.Parts[p].Records; n > 0 {
			out = append(out, Failure{Err: fmt.Errorf("%d records of partition %d: %w", n, p, why)})
		}
	}
	return out
}

// lostRecordFailures returns a failure for each wanted record that was not found in a pack.
func missing(p backup.Pack, wanted map[kv.Key]backup.Entry, damage error) []Failure {
	if damage == nil && len(wanted) > 0 {
		damage = fmt.Errorf("%w: %s lacks records that its index names", backup.ErrDamaged, p.Name)
	}
	out := make([]Failure, 0, len(wanted))
	for key := range wanted {
		out = append(out, Failure{key, damage})
	}
	slices.SortFunc(out, func(a, b Failure) int { return a.Key.Compare(b.Key) })
	return out
}
