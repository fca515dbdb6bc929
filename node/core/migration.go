package core

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/antientropy"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// migration brings the values of a bucket whose n was changed to the new one. Until all
// members have done so with what they hold, requests count among the owners for each n: see
// [bucket.Widths].
//
// A member begins once everybody has heard of the change and no write can be under way any
// more that has not. It raises the n of its own records, and compares the bucket with the
// other owners: what one held, all hold then.
type migration struct {
	buckets

	heard map[string]heard // by bucket
}

// heard says since when all nodes know of a change.
type heard struct {
	change bucket.Stamp
	since  time.Time
}

const (
	// oldWrites is how long a write may go on that was begun before a change was heard of.
	oldWrites = coordinator.MaxTimeout + 5*time.Second
	// migratePage bounds what is read at once, in records.
	migratePage = 500
)

// Run migrates buckets until ctx ends.
func (m *migration) Run(ctx context.Context) {
	for deadline.Sleep(ctx, min(compareEvery, m.oldWrites())) == nil {
		for _, name := range m.properties.Durable().Mixed() {
			if err := m.turn(ctx, name); err != nil && ctx.Err() == nil {
				m.world.Log.Info("the values of a bucket have not all been brought to its new n; trying again",
					zap.String("bucket", name), zap.Error(err))
			}
		}
	}
}

func (m *migration) oldWrites() time.Duration { return cmp.Or(m.opts.Repairs.OldWrites, oldWrites) }

// turn does for one bucket what is to be done now.
func (m *migration) turn(ctx context.Context, name string) error {
	ahead := m.prospects.Ahead()
	if _, member := ahead.Member(m.id); !member {
		return nil
	}
	e, _ := m.properties.Durable().Get(name)
	if !slices.Contains(e.Migrated, m.id) {
		if !m.ripe(ctx, name, e) {
			return nil
		}
		if err := m.migrate(ctx, name, e.Wide(m.opts.Defaults.N)); err != nil {
			return err
		}
	} else if len(e.Migrated) < len(ahead.Members()) {
		return nil // others are at it
	}
	err := m.properties.Change(func(t bucket.Table) (bucket.Table, error) { return t.Migrate(name, e, m.id, idsOf(ahead)), nil })
	if err == nil {
		m.tell(ctx)
	}
	return err
}

// ripe reports whether all that is written to a bucket goes by its present n.
func (m *migration) ripe(ctx context.Context, name string, e bucket.Entry) bool {
	if h := m.heard[name]; h.change == e.Last {
		return time.Since(h.since) >= m.oldWrites()
	}
	if h := m.tell(ctx); len(h.unheard) == 0 {
		m.heard[name] = heard{e.Last, time.Now()}
	}
	return false
}

// migrate brings what this node holds of a bucket to n owners.
func (m *migration) migrate(ctx context.Context, name string, n int) error {
	begun, raised := time.Now(), 0
	for p := range m.views.Current().Partitions() {
		for after, more := (kv.Key{}), true; more; {
			page, next, err := m.narrow(uint16(p), after, name, n)
			if err != nil {
				return err
			}
			if err := m.raise(ctx, page); err != nil {
				return err
			}
			raised += len(page)
			after, more = next, next != kv.Key{}
		}
	}
	err := m.Repair(ctx, antientropy.Selection{Bucket: name}, func(antientropy.Progress) {})
	if err != nil && !errors.Is(err, antientropy.ErrNothingSelected) {
		return err
	}
	if err := m.replica.Sync(ctx); err != nil {
		return err
	}
	m.world.Log.Info("what this node holds of a bucket has its new n", zap.String("bucket", name), zap.Int("n", n),
		zap.Int("raised", raised), zap.Duration("took", time.Since(begun)))
	return nil
}

var errPageFull = errors.New("the page is full")

// narrow returns a page of the records of a bucket that were never written with n or more.
// next is where the following page begins; zero: this was the last.
func (m *migration) narrow(partition uint16, after kv.Key, name string, n int) (page []kv.Parcel, next kv.Key, err error) {
	number := m.replica.Number(partition)
	err = m.store.ScanLeaves(partition, 0, merkle.Leaves-1, after, func(key kv.Key, r kv.Record, _ uint64) error {
		if key.Bucket != name || int(r.NMax) >= n {
			return nil
		}
		r.NMax = uint8(n)
		page = append(page, kv.Parcel{Key: key, Reap: number, Record: kv.AppendRecord(nil, r)})
		if len(page) == migratePage {
			next = key
			return errPageFull
		}
		return nil
	})
	if errors.Is(err, errPageFull) {
		err = nil
	}
	return page, next, err
}

// raise merges records into this node's own.
func (m *migration) raise(ctx context.Context, page []kv.Parcel) error {
	if len(page) == 0 {
		return nil
	}
	none := func(_ context.Context, key kv.Key, v kv.Version) ([]byte, error) {
		return nil, fmt.Errorf("value %v of %v is gone", v.Dot, key)
	}
	errs := m.replica.MergeParcels(ctx, m.views.Current().Digest(), page, none)
	return errors.Join(errs...)
}
