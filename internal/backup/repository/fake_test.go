package repository_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/vclock"
)

const space = 16

// cluster is an in-memory cluster with a single replica. It implements [repository.Target].
type cluster struct {
	mu      sync.Mutex
	id      string
	space   backup.Space
	offered int // number of records passed to Restore
	records map[kv.Key]kv.Record
	values  map[vclock.Dot][]byte
	reap    uint64
	actors  uint64
	read    int   // number of records read by backups
	fail    error // the error that Read returns after c.allowed records
	allowed int
	unread  backup.Unread
	// noQuorumN holds the factors of the linearizable buckets that have no quorum.
	noQuorumN bucket.Factors

	restoring *backup.Manifest // the backup that is being restored

	batches []backup.KeyBatch
	failing kv.Key
}

func newCluster(id string) *cluster {
	return &cluster{id: id, space: space, records: make(map[kv.Key]kv.Record), values: make(map[vclock.Dot][]byte)}
}

func (c *cluster) write(s kv.Sibling, key kv.Key, value []byte) {
	s.N, s.Length, s.Checksum = 3, uint64(len(value)), kv.Checksum(value)
	if s.External = len(value) > kv.InlineLimit; !s.External {
		s.Inline = value
	}
	old := c.records[key]
	r, dot := old.Put(s, old.Clock, 1, func() vclock.Actor { c.actors++; return vclock.Actor(c.actors | uint64(len(c.id))<<60) }, time.Time{})
	c.records[key], c.values[dot] = r, value
}

func (c *cluster) put(key kv.Key, value string) {
	c.write(kv.Sibling{Kind: kv.KindValue}, key, []byte(value))
}

// remove deletes a key and garbage-collects its tombstone.
func (c *cluster) remove(key kv.Key) {
	delete(c.records, key)
	c.reap++
}

func (c *cluster) Summarize(_ context.Context, partitions []int) ([]backup.Summary, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	out := make([]backup.Summary, len(partitions))
	for i := range out {
		out[i] = backup.Summary{Partition: partitions[i], Reap: c.reap, Unread: c.unread, NoQuorumN: c.noQuorumN}
		out[i].NoQuorum, out[i].Unsettled = c.noQuorumN != 0, c.noQuorumN != 0
	}
	for key, r := range c.records {
		if i := slices.Index(partitions, c.space.Partition(key)); i >= 0 {
			out[i].Tree.Apply(merkle.Added(merkle.ID{}, key.Leaf(), kv.Digest(key, kv.AppendRecord(nil, r))))
		}
	}
	return out, nil
}

func (c *cluster) Snapshot(ctx context.Context, partitions []int) ([]backup.Summary, func(), error) {
	summaries, err := c.Summarize(ctx, partitions)
	return summaries, func() {}, err
}

func (c *cluster) valuesOf(r kv.Record) [][]byte {
	out := make([][]byte, len(r.Live))
	for i, v := range r.Live {
		out[i] = c.values[v.Dot]
	}
	return out
}

func (c *cluster) Read(_ context.Context, wants []backup.Want, fn func(backup.Record) error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	keys := make(map[int][]kv.Key)
	for key := range c.records {
		partition := c.space.Partition(key)
		keys[partition] = append(keys[partition], key)
	}
	for _, w := range wants {
		var raw []byte
		slices.SortFunc(keys[w.Partition], kv.Key.Compare)
		for _, key := range keys[w.Partition] {
			if bytes.IndexByte(w.Leaves, key.Leaf()) >= 0 {
				var err error
				if raw, err = backup.AppendRecord(raw, key, w.Partition, c.records[key], c.valuesOf(c.records[key])); err != nil {
					return err
				}
			}
		}
		for records := backup.NewReader(bytes.NewReader(raw)); ; {
			r, err := records.Next()
			if errors.Is(err, io.EOF) {
				break
			}
			if err == nil {
				err = fn(r)
			}
			if c.read++; c.fail != nil && c.read >= c.allowed {
				err = c.fail
			}
			if err != nil {
				return err
			}
		}
	}
	return nil
}

func (c *cluster) Restore(_ context.Context, records []backup.Record) (out repository.RestoreResult, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.offered += len(records)
	for _, r := range records {
		switch reap.ClassifyOld(r.Key, r.Record, c.records[r.Key], c.restoring.ReapNumber(c.id, r.Partition), c.reap) {
		case reap.Drop:
			out.Present++
		case reap.Keep:
			out.Deleted = append(out.Deleted, r.Key)
		case reap.Restore:
			out.Restored++
			c.records[r.Key] = c.records[r.Key].Merge(r.Record)
			for _, v := range r.Record.Live {
				c.values[v.Dot] = v.Value.Inline
			}
			for _, b := range r.Blobs {
				c.values[b.Dot] = b.Data
			}
		}
	}
	return out, nil
}

// Undelete remembers the batches that it receives, and restores nothing. It fails the batches that contain
// the key c.failing.
func (c *cluster) Undelete(_ context.Context, batches []backup.KeyBatch) (out repository.RestoreResult, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.batches = append(c.batches, batches...)
	for _, b := range batches {
		fails := slices.ContainsFunc(b.Records, func(r backup.Record) bool { return r.Key == c.failing })
		for _, r := range b.Records {
			if fails {
				out.Failed = append(out.Failed, repository.Failure{Key: r.Key, Err: errors.New("no quorum")})
			} else {
				out.Restored++
			}
		}
	}
	return out, nil
}

// create makes a backup.
func (c *cluster) create(t *testing.T, v *repository.Repository) *backup.Manifest {
	t.Helper()
	m, err := v.Create(t.Context(), c, c.creation())
	if err != nil {
		t.Fatal(err)
	}
	return m
}

var began = time.Date(2026, 12, 20, 3, 0, 0, 0, time.UTC)

func (c *cluster) creation() repository.CreateOptions {
	return repository.CreateOptions{Manifest: backup.Manifest{Cluster: c.id, Time: began}, Space: space, Done: func(int) {}}
}

func (c *cluster) restore(t *testing.T, v *repository.Repository) repository.RestoreResult {
	t.Helper()
	m, err := v.Choose(t.Context(), "")
	if err != nil {
		t.Fatal(err)
	}
	c.restoring = m
	got, err := v.Restore(t.Context(), repository.RestoreOptions{Manifest: m, Target: c, Into: c.space, Done: func(int) {}})
	if err != nil {
		t.Fatal(err)
	}
	return got
}

// checkSameData fails the test unless both clusters hold the same records and values.
func checkSameData(t *testing.T, got, want *cluster) {
	t.Helper()
	if len(got.records) != len(want.records) {
		t.Errorf("%d records, want %d", len(got.records), len(want.records))
	}
	for key, r := range want.records {
		if got.records[key].Hash() != r.Hash() {
			t.Errorf("%v: %+v\nwant %+v", key, got.records[key], r)
		}
		for _, v := range r.Live {
			if !bytes.Equal(got.values[v.Dot], want.values[v.Dot]) {
				t.Errorf("%v: value %v differs", key, v.Dot)
			}
		}
	}
}

func key(i int) kv.Key { return kv.Key{Bucket: "b", Name: fmt.Sprint("key ", i)} }
