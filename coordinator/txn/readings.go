package txn

import (
	"context"
	"encoding/binary"
	"maps"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// This file tracks the read set of a procedure, which is validated at commit in buckets without homes.
//
// Besides the items that it reads by name, a procedure may depend on a range of items, on their number, or on
// their absence. Such a dependency is recorded as the call that read the data. The call is repeated at commit
// if items of that kind have changed in the meantime.

// dependency is a read of items of one kind that the procedure relies on. recheck repeats the read, and
// returns [coordinator.ErrChanged] if the result differs.
type reading struct {
	kind  kv.ItemKind
	again func(context.Context) error
}

// readResult is the result of a tracked read. Two results are compared by their checksums.
type shown interface{ sum() uint64 }

// trackRead calls read, and records a dependency on its result.
func rest[T shown](ctx context.Context, d *Draft, kind kv.ItemKind, read func(context.Context) (T, error)) (T, error) {
	d.looks++
	got, err := read(ctx)
	if err == nil {
		was := got.sum()
		d.restOn(kind, func(ctx context.Context) (bool, error) {
			now, err := read(ctx)
			return err == nil && now.sum() == was, err
		})
	}
	return got, err
}

func (d *Draft) restOn(kind kv.ItemKind, holds func(context.Context) (bool, error)) {
	d.readings = append(d.readings, reading{kind, func(ctx context.Context) error {
		same, err := holds(ctx)
		if err == nil && !same {
			err = coordinator.ErrChanged
		}
		return err
	}})
}

// dependOnExistence records that the procedure depends on whether the key has items of c's kind.
func (d *Draft) restOnStanding(c *collection) {
	if c.asked {
		return
	}
	c.asked, d.asked = true, true
	d.restOn(c.kind, func(ctx context.Context) (bool, error) {
		got, err := d.source.Open(ctx)
		return slices.Contains(got.Kinds, c.kind) == c.stood, err
	})
}

// dependOnAbsence calls dependOnExistence if the stored collection is empty. No items are read in that case,
// so no other dependency would detect a concurrent addition.
func (d *Draft) restOnNone(c *collection) {
	if !c.stood {
		d.restOnStanding(c)
	}
}

func (d *Draft) page(ctx context.Context, r coordinator.Range) (coordinator.Page, error) {
	got, err := rest(ctx, d, r.Kind, func(ctx context.Context) (page, error) {
		got, err := d.source.Range(ctx, r)
		return page(got), err
	})
	return coordinator.Page(got), err
}

func (d *Draft) count(ctx context.Context, kind kv.ItemKind) (uint64, error) {
	n, err := rest(ctx, d, kind, func(ctx context.Context) (number, error) {
		n, err := d.source.Count(ctx, kind)
		return number(n), err
	})
	return uint64(n), err
}

type number uint64

func (n number) sum() uint64 { return uint64(n) }

type page coordinator.Page

func (p page) sum() uint64 {
	b := wire.AppendBool(nil, p.More)
	for i, name := range p.Names {
		b = append(binary.BigEndian.AppendUint64(b, uint64(p.Records[i].LatestStamp())), name...)
	}
	return xxhash.Sum64(b)
}

type byScore struct {
	found []coordinator.Scored
	more  bool
}

func (s byScore) sum() uint64 {
	var b []byte
	for _, i := range s.found {
		b = append(kv.AppendNumber(b, i.Score), i.Name...)
	}
	if s.more {
		b = append(b, 0)
	}
	return xxhash.Sum64(b)
}

// completeReadSet adds to the read set all data that the procedure has read but not written.
func (d *Draft) witness(seen *coordinator.Seen) {
	if d.own.stays() {
		seen.Read = append(seen.Read, coordinator.Reading{Stamp: d.own.stamp()})
	}
	for _, kind := range itemKinds {
		var read []coordinator.Reading
		known := d.kinds[kind].known
		for _, name := range slices.Sorted(maps.Keys(known)) {
			if i := known[name]; !i.listed && i.stays() {
				read = append(read, coordinator.Reading{Item: kv.Item{Kind: kind, Name: name}, Stamp: i.stamp()})
			}
		}
		room := min(len(read), coordinator.MaxReadings-len(seen.Read))
		seen.Read = append(seen.Read, read[:room]...)
		d.restOnNames(kind, read[room:])
	}
	for _, r := range d.readings {
		if !slices.Contains(seen.Kinds, r.kind) {
			seen.Kinds = append(seen.Kinds, r.kind)
		}
	}
	seen.Again = d.again
}

// dependOnItems records dependencies on items that were read by name but do not fit into the read set.
func (d *Draft) restOnNames(kind kv.ItemKind, read []coordinator.Reading) {
	for some := range slices.Chunk(read, coordinator.MaxOps) {
		names := make([]kv.Item, len(some))
		for i, r := range some {
			names[i] = r.Item
		}
		d.restOn(kind, func(ctx context.Context) (bool, error) {
			got, err := d.source.Items(ctx, names)
			if err != nil {
				return false, err
			}
			for i, r := range some {
				if now := (item{was: d.by.Lives(r.Item, got[i])}); now.stamp() != r.Stamp {
					return false, nil
				}
			}
			return true, nil
		})
	}
}

// recheckAll repeats the read of every dependency, and returns the first error.
func (d *Draft) again(ctx context.Context) error {
	for _, r := range d.readings {
		if err := r.again(ctx); err != nil {
			return err
		}
	}
	return nil
}
