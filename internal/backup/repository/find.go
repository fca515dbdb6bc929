package repository

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
)

// errFound stops reading a pack early.
var errFound = errors.New("found")

// Find returns the records of a key in a backup, with its pending writes applied: first the key's own record,
// then its items. The result is empty if the backup does not contain the key.
func (v *Vault) Find(ctx context.Context, m *backup.Manifest, key kv.Key) ([]backup.Record, error) {
	p := m.Space().Partition(key)
	at := slices.IndexFunc(m.Spans, func(s backup.Span) bool { return s.First <= p && p <= s.Last })
	x, err := v.index(ctx, m.Spans[at])
	if err != nil {
		return nil, err
	}
	var out []backup.Record
	for i, wanted := range x.ByPack(func(k kv.Key) bool { return k.Own() == key || k == key.Log() }) {
		some, err := v.take(ctx, x.Packs[i], wanted)
		if err != nil {
			return out, fmt.Errorf("%v: %w", key, err)
		}
		out = append(out, some...)
	}
	if i := slices.IndexFunc(out, func(r backup.Record) bool { return r.Key == key.Log() }); i >= 0 {
		log := out[i]
		out = slices.DeleteFunc(out, func(r backup.Record) bool { return r.Key.Own() != key })
		if out, err = backup.ApplyPending(log, key, out); err != nil {
			return nil, fmt.Errorf("%v: %w", key, err)
		}
	}
	slices.SortFunc(out, func(a, b backup.Record) int { return a.Key.Compare(b.Key) })
	return out, nil
}

// extractRecords returns the wanted records of a pack, and removes them from wanted.
func (v *Vault) take(ctx context.Context, p backup.Pack, wanted map[kv.Key]backup.Entry) (out []backup.Record, err error) {
	if len(wanted) == 0 {
		return nil, nil
	}
	err = v.readPack(ctx, p.Name, func(r backup.Record) error {
		if e, ok := wanted[r.Key]; !ok || e.Digest != r.Digest {
			return nil
		}
		delete(wanted, r.Key)
		r.Raw = slices.Clone(r.Raw)
		out = append(out, r)
		if len(wanted) == 0 {
			return errFound
		}
		return nil
	})
	if errors.Is(err, errFound) {
		err = nil
	}
	return out, err
}
