package home

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// This file holds the work around a step that removes items: the check whether they are the key's last, and the
// sweep that frees the storage of a large key afterward.

// findEmptiness reports whether a mutation removes the last items of a key that has an expiry. It can tell only
// under the key's exclusive lock.
func (hr *homeRequest) findEmptiness(ctx context.Context, in *write.Step) (write.Emptiness, error) {
	if !hr.exclusive {
		return write.EmptinessUnknown, nil
	}
	own, err := hr.readLocal(hr.key)
	if err != nil || !in.MayEndExpiry(own, hr.sq.pool.Clock) {
		return write.KeepsData, err
	}
	removed := make(map[message.Item]bool, len(in.Ops))
	for i := range in.Ops {
		removed[in.Ops[i].Item] = true
	}
	q := read.Query{Options: message.Options{LocalOnly: true}, Key: hr.key, NoValues: true}
	for _, kind := range message.ItemKinds {
		q.Ranges = []message.Range{{Kind: kind, Limit: min(len(removed)+1, message.MaxRange)}}
		stays := func(e read.Entry) bool { return !removed[message.Item{Kind: kind, Name: e.Name}] }
		for more := true; more; more = q.Ranges[0].From != "" {
			got, err := hr.sq.reader.Query(ctx, q)
			if err != nil {
				return write.EmptinessUnknown, message.NotStarted(err)
			}
			if slices.ContainsFunc(got.Pages[0].Items, stays) {
				return write.KeepsData, nil
			}
			q.Ranges[0].From = got.Pages[0].Next
		}
	}
	return write.BecomesEmpty, nil
}

func beginsWithCut(ops []message.Op) bool { return len(ops) > 0 && ops[0].Verb == message.VerbCut }

const (
	// maxSweeps bounds the steps whose keys are swept concurrently.
	maxSweeps = 64
	// sweepBatchSize is how many items one step of a sweep frees, while the key's clients wait.
	sweepBatchSize = 250
)

// startSweeps frees, in the background, the items that a committed step has hidden with [message.VerbCut].
//
// A sweep may be skipped or fail, because garbage collection removes hidden items too. That, however, comes later,
// and needs all members.
func (t *homeTxn) startSweeps(ops []message.Op, changes []write.Change) {
	var keys []kv.Key
	if changes == nil && beginsWithCut(ops) {
		keys = append(keys, t.txn.Key)
	}
	for _, change := range changes {
		if beginsWithCut(change.Ops) {
			keys = append(keys, change.Key)
		}
	}
	if len(keys) == 0 {
		return
	}
	hr := &homeRequest{sq: t.sq, pl: t.home.pl, term: t.home.term, epoch: t.home.epoch}
	b, cut := t.bucket, t.txn.Options.At
	for _, key := range keys {
		hr.sq.homes.swept.Store(key, cut)
	}
	finish := func() {
		for _, key := range keys {
			hr.sq.homes.swept.CompareAndDelete(key, cut)
		}
		hr.sq.homes.sweeps.Add(-1)
	}
	sweep := func() {
		defer finish()
		for _, hr.key = range keys {
			if err := hr.sweepKey(hr.sq.pool.Lifetime, &b, cut); err != nil && !errors.Is(err, errSweepStopped) {
				hr.sq.pool.Log.Info("left the items of a deleted key to garbage collection", zap.String("bucket", hr.key.Bucket), zap.Error(err))
				return
			}
		}
	}
	if hr.sq.homes.sweeps.Add(1) > maxSweeps || !hr.sq.pool.Spawn(sweep) {
		finish()
	}
}

var errSweepStopped = errors.New("the key is watched, or has been cut again")

// StopSweep implements [procedure.Backend].
func (t *homeTxn) StopSweep() { t.sq.homes.swept.Delete(t.txn.Key) }

// sweepKey replaces the key's items that were written before the cut with tombstones.
func (hr *homeRequest) sweepKey(ctx context.Context, b *bucket.Entry, cut kv.HLC) error {
	for _, kind := range message.ItemKinds {
		err := hr.forEachPage(ctx, kind, func(found *read.Result, names []string) error {
			var ops []message.Op
			for _, item := range itemsOf(kind, names) {
				if r := resultOfItem(found, item.Name).Merged; r.Shows(0) && !r.Shows(cut) {
					ops = append(ops, message.Op{Verb: message.VerbSweep, Item: item})
				}
			}
			for batch := range slices.Chunk(ops, sweepBatchSize) {
				if err := hr.sweepItems(ctx, b, cut, batch); err != nil {
					return err
				}
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// sweepItems runs one step of a sweep, unless another node has become the key's home.
func (hr *homeRequest) sweepItems(ctx context.Context, b *bucket.Entry, cut kv.HLC, ops []message.Op) error {
	if hr.sq.homes.findTerm(hr.pl.Partition, hr.epoch) == nil {
		return errDeposed
	}
	ctx, cancel := hr.sq.pool.WithTimeout(ctx, hr.sq.pool.Defaults.Timeout)
	defer cancel()
	put := message.Put{Options: message.Options{N: hr.pl.N, W: quorum.Quorum}, Key: hr.key, Ops: ops}
	var stopped error // not returned to runAsHome, which would end the term
	err := hr.sq.runAsHome(ctx, hr.pl, hr.key, true, func(step *homeRequest) error {
		if latest, _ := hr.sq.homes.swept.Load(hr.key); latest != cut {
			stopped = errSweepStopped
			return nil
		}
		req := message.ForwardRequest{Put: put, IsFirstAttempt: true, Retry: &message.RetryInfo{}}
		_, err := step.applyWrite(ctx, requestAtHome(req, step, b))
		return err
	})
	return cmp.Or(err, stopped)
}
