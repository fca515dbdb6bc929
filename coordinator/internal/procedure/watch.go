package procedure

import (
	"cmp"
	"context"
	"encoding/binary"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// reaperClockMargin is how far the garbage collector's clock may be ahead of the home's.
const reaperClockMargin = 5 * time.Second

// watchedState identifies the contents of a key at one time. A digest is not enough:
//
//  1. A client watches a missing key, or a set.
//  2. Another client creates the key, which expires, or adds a member and removes it.
//  3. Garbage collection erases those records, and the digest is the same as before.
type watchedState struct {
	digest uint64
	reap   uint64 // the number of the partition's latest garbage collection
	at     kv.HLC
}

// mayDifferFrom reports whether the key may have changed since the state old. retention is how long the traces of a change
// are certain to stay. The reap number counts only after that time, or every collection would abort short transactions.
func (s watchedState) mayDifferFrom(old watchedState, retention time.Duration) bool {
	mayBeErased := s.reap != old.reap && s.at.Time().Sub(old.at.Time()) >= retention-reaperClockMargin
	return s.digest != old.digest || mayBeErased
}

// AppendState appends the state of the key's value and collections, for a later call of [Txn.HasChanged].
func (t *Txn) AppendState(ctx context.Context, dst []byte) ([]byte, error) {
	s, _, err := t.readWatchedState(ctx)
	for _, field := range [...]uint64{s.digest, s.reap, uint64(s.at)} {
		dst = binary.BigEndian.AppendUint64(dst, field)
	}
	return dst, err
}

// AppendDigest appends 8 bytes that stay the same while the key's contents do. A reader of a large key compares them between
// its parts.
func (t *Txn) AppendDigest(ctx context.Context, dst []byte) ([]byte, error) {
	s, _, err := t.readWatchedState(ctx)
	return binary.BigEndian.AppendUint64(dst, s.digest), err
}

// HasChanged reads a state from [Txn.AppendState], and reports whether the key has changed since. It may also return true
// without a write, for example after a failover.
func (t *Txn) HasChanged(ctx context.Context, rd *wire.Reader) (bool, error) {
	old := watchedState{digest: rd.Uint64(), reap: rd.Uint64(), at: kv.HLC(rd.Uint64())}
	now, got, err := t.readWatchedState(ctx)
	if err != nil || got.Own.Exists { // a value's record outlives garbage collection, and its version shows every write
		return now.digest != old.digest, err
	}
	b, err := t.pool.BucketOf(t.Key)
	retention := cmp.Or(b.ReapAfter, t.pool.KeepsTombstones)
	if !hasItems(got.Counts) { // only a missing key looks the same after an expiry
		retention = min(retention, t.pool.KeepsExpired)
	}
	return now.mayDifferFrom(old, retention), err
}

// hasItems reports whether one of the counts is known to be above zero.
func hasItems(counts []read.KindCount) bool {
	return slices.ContainsFunc(counts, func(c read.KindCount) bool { return c.NonEmpty })
}

func (t *Txn) readWatchedState(ctx context.Context) (s watchedState, got read.QueryResult, err error) {
	t.backend.StopSweep()
	if got, err = t.Query(ctx, read.Query{NoValues: true, Counts: message.ItemKinds, WithRecords: true}); err != nil {
		return s, got, err
	}
	own := got.Own.Record.WithoutAttachments()
	own.Home = nil // Home holds the leader's version number, which can change while the data stays the same
	b := kv.AppendRecord(binary.BigEndian.AppendUint64(nil, uint64(got.Cutoff)), own)
	for _, sum := range got.Sums {
		if !sum.Known {
			return s, got, &kv.Error{
				Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
				Message: "the home of the key is still counting its items: try again",
			}
		}
		b = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, sum.Records), sum.Sum)
	}
	// Read the number last: a collection raises it before it erases anything.
	partition := t.pool.Cluster.View().Newest().Partition(t.Key.Hash())
	_, s.reap, err = t.pool.Local.Read(kv.Slot{Partition: uint16(partition), Key: t.Key})
	s.digest, s.at = xxhash.Sum64(b), t.Clock.Now()
	return s, got, err
}
