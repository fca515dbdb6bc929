package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/url"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
	"github.com/starling-kv/starling/node/api/schema"
)

// UndeletesPerRequest limits the number of keys in one request of a restore with --deleted. It is small
// because each key takes several quorum operations, and a node times a request out after one minute.
const UndeletesPerRequest = 128

// Target restores a backup into a cluster. It implements the Target interface of package repository.
type Target struct {
	*Client

	Manifest    *backup.Manifest // the backup that is being restored
	WithDeleted bool             // whether to also restore data that was deleted after the backup
	Into        string           // the bucket that receives the restored keys, if it is not their own
	NonAtomic   bool             // whether the nodes may write a deleted key in several steps
	DryRun      bool             // whether the nodes only report what they would restore

	SkipBucket func(name string) bool // if set, Restore leaves out the buckets for which it returns true
}

// AnnounceRestore notifies all members that a restore has begun or ended. Members suspend tombstone garbage
// collection in between. A member that misses the second notice resumes collection after a day.
func (s *Client) AnnounceRestore(ctx context.Context, head schema.RestoreHeader) {
	s.broadcastJSON(ctx, "/backup/records", head)
}

// ProbeMembers sends an empty dry run to all reachable members. It returns the backups that were restored into the
// cluster before, and whether another restore has suspended garbage collection.
func (s *Client) ProbeMembers(ctx context.Context) (restored []schema.RestoredBackup, suspended bool) {
	ctx, cancel := withTimeout(ctx, broadcastTimeout)
	defer cancel()
	var mu sync.Mutex
	var requests sync.WaitGroup
	for _, o := range s.ReachableMembers() {
		requests.Go(func() {
			var got schema.RestoreResult
			_ = s.PutJSON(ctx, o.URL+"/backup/records?dry_run=true", []byte("{}"), &got) // the restore itself deals with a failure
			mu.Lock()
			defer mu.Unlock()
			suspended = suspended || got.WasRestoring
			for _, r := range got.Sources {
				if !slices.Contains(restored, r) {
					restored = append(restored, r)
				}
			}
		})
	}
	requests.Wait()
	return restored, suspended
}

// broadcastJSON sends the same JSON document to all reachable members, and returns how many accepted it.
func (s *Client) broadcastJSON(ctx context.Context, path string, what any) int {
	content, err := json.Marshal(what)
	if err != nil {
		return 0 // cannot happen with the types that callers pass
	}
	ctx, cancel := withTimeout(ctx, broadcastTimeout)
	defer cancel()
	var received atomic.Int32
	var requests sync.WaitGroup
	for _, o := range s.ReachableMembers() {
		requests.Go(func() {
			var response struct{}
			if s.PutJSON(ctx, o.URL+path, content, &response) == nil {
				received.Add(1)
			}
		})
	}
	requests.Wait()
	return int(received.Load())
}

// Restore sends records from the backup to their replicas, and returns what happened to each record.
func (s *Target) Restore(ctx context.Context, records []backup.Record) (repository.RestoreResult, error) {
	batches := make([]backup.KeyBatch, len(records))
	for i := range records {
		batches[i].Records = records[i : i+1]
	}
	if s.SkipBucket != nil {
		batches = slices.DeleteFunc(batches, func(b backup.KeyBatch) bool { return s.SkipBucket(b.Records[0].Key.Bucket) })
	}
	return s.restoreBatches(ctx, batches, backup.BatchRecords)
}

// Undelete is like Restore, but also brings back data that was deleted after the backup.
func (s *Target) Undelete(ctx context.Context, batches []backup.KeyBatch) (repository.RestoreResult, error) {
	target := *s
	if !s.WithDeleted { // the writes take the place of a merge, which is not atomic either
		target.WithDeleted, target.NonAtomic = true, true
	}
	return target.restoreBatches(ctx, batches, UndeletesPerRequest)
}

// restoreBatches sends each batch to a replica of its key, with at most perRequest batches in a request.
func (s *Target) restoreBatches(ctx context.Context, batches []backup.KeyBatch, perRequest int) (out repository.RestoreResult, err error) {
	var mu sync.Mutex
	of := func(b backup.KeyBatch) int { return s.PartitionOf(b.Records[0].Key) }
	call := func(ctx context.Context, o Member, batch []backup.KeyBatch) error {
		got, err := s.restoreAt(ctx, o, batch)
		if err != nil {
			return err
		}
		mu.Lock()
		defer mu.Unlock()
		return countRestored(&out, got)
	}
	err = callOwnersWithRetry(ctx, s.router, batches, of, perRequest, call)
	return out, err
}

// countRestored adds the response of a node to the totals.
func countRestored(out *repository.RestoreResult, got schema.RestoreResult) (err error) {
	out.Restored += got.Restored
	out.Present += got.Present
	out.Expired += got.Expired
	for _, k := range got.Deleted {
		key, err := parseRestoreKey(k)
		switch {
		case err != nil:
			return err
		case k.NeedsHome:
			out.Unmerged = append(out.Unmerged, key)
		default:
			out.Deleted = append(out.Deleted, key)
		}
	}
	if out.Changed, err = appendRestoreKeys(out.Changed, got.Changed); err != nil {
		return err
	}
	for _, k := range got.Failed {
		key, err := parseRestoreKey(k)
		if err != nil {
			return err
		}
		out.Failed = append(out.Failed, repository.Failure{Key: key, Err: reportedError{k.Error, k.Code}})
	}
	return nil
}

// reportedError is a node's reason for not restoring a record. It wraps a [kv.Error] with the reason's code.
type reportedError struct {
	text string
	code kv.Code
}

func (e reportedError) Error() string { return e.text }

func (e reportedError) Unwrap() error { return &kv.Error{Code: e.code, Message: e.text} }

func appendRestoreKeys(keys []kv.Key, names []schema.RestoreKey) ([]kv.Key, error) {
	for _, k := range names {
		key, err := parseRestoreKey(k)
		if err != nil {
			return nil, err
		}
		keys = append(keys, key)
	}
	return keys, nil
}

func parseRestoreKey(k schema.RestoreKey) (kv.Key, error) {
	j := kvjson.Record{Bucket: k.Bucket, Key: k.Key, Kind: k.Kind, Item: k.Item}
	return j.ParseKey()
}

// restoreAt sends batches of records to one replica. It resends, with backoff, the records that the replica
// was too busy or not ready to take.
func (s *Target) restoreAt(ctx context.Context, o Member, batches []backup.KeyBatch) (out schema.RestoreResult, err error) {
	var postponed []schema.RestoreKey
	err = retry(ctx, func() (attemptResult, error) {
		got, err := s.sendBatches(ctx, o, batches)
		if err != nil {
			return finished, err
		}
		out.Restored, out.Present, out.Deleted = out.Restored+got.Restored, out.Present+got.Present, append(out.Deleted, got.Deleted...)
		out.Expired, out.Changed = out.Expired+got.Expired, append(out.Changed, got.Changed...)
		postponed = nil
		again := make(map[kv.Key]bool)
		for _, k := range got.Failed {
			switch key, err := parseRestoreKey(k); {
			case err != nil:
				return finished, err
			case k.Code == kv.CodeDiskFull:
				return finished, fmt.Errorf("%s; run the same command again to resume", k.Error)
			case k.Code == kv.CodeOverloaded, k.Code == kv.CodeNotReady:
				again[key], postponed = true, append(postponed, k)
			default:
				out.Failed = append(out.Failed, k)
			}
		}
		if len(again) == 0 {
			return finished, nil
		}
		sent := len(batches)
		batches = slices.DeleteFunc(slices.Clone(batches), func(b backup.KeyBatch) bool { return !again[b.Records[0].Key] })
		return classifyProgress(len(batches) < sent), nil
	})
	out.Failed = append(out.Failed, postponed...)
	return out, err
}

// sendBatches sends one restore request to a replica, and repeats it for as long as the replica reports
// overload.
func (s *Target) sendBatches(ctx context.Context, o Member, batches []backup.KeyBatch) (out schema.RestoreResult, err error) {
	body, err := s.encodeRestore(batches)
	if err != nil {
		return out, err
	}
	for {
		attempt, cancel := withTimeout(ctx, RequestTimeout)
		err = s.PutJSON(attempt, o.URL+s.restorePath(), body, &out)
		cancel()
		wait, busy := overloadDelay(err)
		if !busy {
			break
		}
		if err := deadline.Sleep(ctx, wait); err != nil {
			return out, err
		}
	}
	return out, err
}

// restorePath returns the path and query of a restore request.
func (s *Target) restorePath() string {
	target, query := url.URL{Path: "/backup/records"}, url.Values{}
	if s.DryRun {
		query.Set("dry_run", "true")
	}
	if s.Into != "" {
		query.Set("into", s.Into)
	}
	target.RawQuery = query.Encode()
	return target.String()
}

// encodeRestore returns the body of a restore request.
func (s *Target) encodeRestore(batches []backup.KeyBatch) ([]byte, error) {
	head := schema.RestoreHeader{Reap: make(map[int]uint64)}
	if s.Manifest.Cluster == s.ID() {
		head.Deletes = s.Manifest.Deletes
	}
	if s.WithDeleted {
		head.Undelete, head.NonAtomic = batches, s.NonAtomic
	}
	for _, b := range batches {
		partition := b.Records[0].Partition
		if then := s.Manifest.ReapNumber(s.ID(), partition); then > 0 {
			head.Reap[partition] = then
		}
		if b.Records[0].Outdated {
			head.Reap[partition] = math.MaxInt64 // no node is in this round, so each assumes that tombstones were collected since
		}
	}
	body, err := json.Marshal(head)
	if err != nil {
		return nil, err
	}
	body = append(body, '\n')
	for _, b := range batches {
		for i := range b.Records {
			body = append(body, b.Records[i].Raw...)
		}
	}
	return body, nil
}

// overloadDelay reports whether err means that a node is overloaded, and returns how long to wait before a
// retry.
func overloadDelay(err error) (time.Duration, bool) {
	reported, ok := errors.AsType[*kv.Error](err)
	if !ok || reported.Code != kv.CodeOverloaded {
		return 0, false
	}
	return max(reported.RetryAfter, time.Second/4), true
}
