package core

import (
	"context"
	"errors"
	"runtime"
	"slices"

	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// linkStore implements [link.Store].
type linkStore struct {
	*storage.Store

	core *Core
}

// ReadLog implements [link.Store]. If the store has no room for another log, links work by scans only.
func (s linkStore) ReadLog(ctx context.Context, name string, since kv.Moment) (changes []kv.News, until kv.Moment, complete bool) {
	noWait, cancel := context.WithCancel(ctx)
	cancel()
	changes, until, complete, err := s.Changes(noWait, name, since)
	if err != nil {
		until = s.Sequence()
		complete = until == since
	}
	return changes, until, complete
}

// Sync implements [link.Store]. It works on a disk that has room only for deletes.
func (s linkStore) Sync(ctx context.Context) error {
	if !s.HasUnsynced() {
		return nil
	}
	return storage.Wait(ctx, func(done func(error)) error {
		return s.SubmitStep(storage.Step{Sync: true, FreesSpace: true, Run: func(*storage.Tx) error { return nil }, Done: done})
	})
}

// UpdateMeta implements [link.Store].
func (s linkStore) UpdateMeta(ctx context.Context, name string, fn func(old []byte) ([]byte, error)) error {
	return storage.Wait(ctx, func(done func(error)) error { return s.SubmitMeta(name, fn, true, done) })
}

// NewScanner implements [link.Store]. For a small bucket, the key index narrows the scan to the leaves that have its keys.
func (s linkStore) NewScanner(name string) link.Scanner {
	entries, isIndexed := s.ListChangeCandidates(name, "", 0)
	used := make(map[uint16][]uint8)
	for _, e := range entries {
		used[e.Partition] = append(used[e.Partition], e.Key.Leaf())
	}
	return func(partition uint16, since kv.Moment, fn func([]link.Offer) error) error {
		leaves := s.ChangedLeaves(partition, 0, since)
		leaves = slices.DeleteFunc(leaves, func(leaf uint8) bool { return isIndexed && !slices.Contains(used[partition], leaf) })
		scan := changeScan{linkStore: s, bucket: name, partition: partition, since: since}
		for len(leaves) > 0 {
			n := 1
			for n < len(leaves) && leaves[n] == leaves[n-1]+1 {
				n++
			}
			if err := scan.scanRange(leaves[0], leaves[n-1], fn); err != nil {
				return err
			}
			leaves = leaves[n:]
		}
		return scan.damage
	}
}

// changeScan finds a bucket's changes in one partition. Unlike [storage.Store.ScanChanges], it can pause within a large
// collection, and it reports damage.
type changeScan struct {
	linkStore

	bucket    string
	partition uint16
	since     kv.Moment
	damage    error
}

// changeScanPage is the number of records that a scan reads before it lets other work run.
const changeScanPage = 512

func (s *changeScan) scanRange(first, last uint8, fn func([]link.Offer) error) error {
	for after, more := (kv.Key{}), true; more; runtime.Gosched() {
		var page []link.Offer
		floor, visited := s.Floor(), 0
		err := s.ScanLeaves(s.partition, first, last, after, func(key kv.Key, r kv.Record, _ uint64) error {
			if key.Bucket == s.bucket && max(r.Mine.At, floor) > s.since {
				page = append(page, link.Offer{Key: key, Digest: link.DigestRecord(key, r)})
			}
			if after, visited = key, visited+1; visited == changeScanPage {
				return errPageFull
			}
			return nil
		})
		for _, leaf := range storage.DamagedLeaves(err) {
			s.core.repairs.exchanger.ScheduleCheck(s.partition, leaf)
		}
		if more = errors.Is(err, errPageFull); errors.Is(err, storage.ErrCorrupt) || (err != nil && !more) {
			s.damage = err
		}
		if err := fn(page); err != nil {
			return err
		}
	}
	return nil
}

// errPageFull ends a scan early.
var errPageFull = errors.New("the page is full")
