package repository_test

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"runtime/debug"
	"runtime/metrics"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/vclock"
)

const (
	generatedSpace = backup.Space(1024)
	changeStride   = 10
)

// generatedCluster computes its records on demand, so that its own memory does not depend on their number.
type generatedCluster struct {
	groups       map[int]string // by partition, the prefix of its keys
	trees        [generatedSpace]merkle.Tree
	keysPerGroup int
	version      int // of one key in changeStride; the others never change
}

func generateCluster(keys, partitions int) *generatedCluster {
	c := &generatedCluster{groups: make(map[int]string), keysPerGroup: keys / partitions}
	for i := 0; len(c.groups) < partitions; i++ {
		group := fmt.Sprintf("{%d}", i)
		c.groups[generatedSpace.Partition(c.makeRecord(group, 0).Key)] = group
	}
	for p, group := range c.groups {
		for i := range c.keysPerGroup {
			r := c.makeRecord(group, i)
			c.trees[p].Apply(merkle.Added(merkle.ID{}, r.Key.Leaf(), r.Digest))
		}
	}
	return c
}

func (c *generatedCluster) makeRecord(group string, i int) backup.Record {
	value := make([]byte, 200)
	if i%changeStride == 0 {
		value[0] = byte(c.version)
	}
	// A node does not send its keys in the order of an index.
	key := kv.Key{Bucket: "b" + kv.GroupTag, Name: group + strconv.FormatUint(rand.NewPCG(uint64(i), 0).Uint64(), 36)}
	s := kv.Sibling{Kind: kv.KindValue, N: 3, Length: uint64(len(value)), Checksum: kv.Checksum(value), Inline: value}
	r, _ := kv.Record{}.Put(s, nil, 1, func() vclock.Actor { return 1 }, time.Time{})
	return backup.Record{Key: key, Record: r, Digest: kv.Digest(key, kv.AppendRecord(make([]byte, 0, 300), r))}
}

func (c *generatedCluster) changeKeys() {
	toggleDigests := func() {
		for p, group := range c.groups {
			for i := 0; i < c.keysPerGroup; i += changeStride {
				r := c.makeRecord(group, i)
				c.trees[p][r.Key.Leaf()].Sum ^= r.Digest
			}
		}
	}
	toggleDigests()
	c.version++
	toggleDigests()
}

func (c *generatedCluster) Summarize(_ context.Context, partitions []int) ([]backup.Summary, error) {
	out := make([]backup.Summary, len(partitions))
	for i, p := range partitions {
		out[i] = backup.Summary{Partition: p, Tree: c.trees[p]}
	}
	return out, nil
}

func (c *generatedCluster) Snapshot(ctx context.Context, partitions []int) ([]backup.Summary, func(), error) {
	summaries, err := c.Summarize(ctx, partitions)
	return summaries, func() {}, err
}

func (c *generatedCluster) TrySnapshot(ctx context.Context, partitions []int) ([]backup.Summary, func(), error) {
	return c.Snapshot(ctx, partitions)
}

func (*generatedCluster) GroupPartitions(partitions []int) [][]int {
	return slices.Collect(slices.Chunk(partitions, 256))
}

func (*generatedCluster) FetchCatalog(context.Context) (backup.Catalog, error) {
	return backup.Catalog{}, nil
}

func (c *generatedCluster) sendRecords(w backup.Want, stride int, fn func(backup.Record) error) (err error) {
	var raw []byte
	for i := 0; i < c.keysPerGroup && err == nil; i += stride {
		r := c.makeRecord(c.groups[w.Partition], i)
		if bytes.IndexByte(w.Leaves, r.Key.Leaf()) < 0 {
			continue
		}
		if r.Raw, err = backup.AppendRecord(raw[:0], r.Key, w.Partition, r.Record, [][]byte{r.Record.Live[0].Value.Inline}); err == nil {
			raw, err = r.Raw, fn(r)
		}
	}
	return err
}

func (c *generatedCluster) Read(_ context.Context, wants []backup.Want, fn func(backup.Record) error) (err error) {
	for i := 0; i < len(wants) && err == nil; i++ {
		err = c.sendRecords(wants[i], 1, fn)
	}
	return err
}

func (c *generatedCluster) ReadChanges(
	_ context.Context, wants []backup.ChangeWant, fn func(backup.Record) error,
) (_ []backup.Want, err error) {
	for i := 0; i < len(wants) && err == nil; i++ {
		err = c.sendRecords(wants[i].Want, changeStride, fn)
	}
	return nil, err
}

// followOnce runs a follower until it has stored a backup and a restore point, and returns the backup. In the first run, some keys
// change between the two. The second run folds those changes.
func (c *generatedCluster) followOnce(tb testing.TB, v *repository.Repository) (stored *backup.Manifest) {
	tb.Helper()
	ctx, stop := context.WithCancel(tb.Context())
	defer stop()
	err := v.Follow(ctx, repository.FollowOptions{
		Source: c, Every: time.Second, OnBackup: func(m *backup.Manifest) { stored = m },
		OnPoint: func(repository.PointReport) { stop() }, OnError: func(err error) { tb.Log(err) },
		CreateBackup: func(ctx context.Context, chain *backup.Link, _ bool) (*backup.Manifest, error) {
			defer c.changeKeys()
			m := backup.Manifest{Time: time.Now(), Chain: chain}
			return v.Create(ctx, c, repository.CreateOptions{Manifest: m, Space: generatedSpace, Done: func(int) {}})
		},
	})
	if err != nil || c.version != 1 || stored.Keys != uint64(c.keysPerGroup*len(c.groups)) {
		tb.Fatalf("the follower failed or miscounted the keys, after %d backups of the cluster: %v", c.version, err)
	}
	return stored
}

// The partition is large enough for several sorted runs, and for an index file that is spilled too.
func TestFoldOfLargePartition(t *testing.T) {
	trials.SkipUnlessSlow(t)
	c, v := generateCluster(70_000, 1), &repository.Repository{Backend: repository.Dir(t.TempDir())}
	t.Run("first backup without temporary space", func(t *testing.T) {
		t.Setenv("TMPDIR", filepath.Join(t.TempDir(), "missing"))
		c.followOnce(t, v)
	})
	m := c.followOnce(t, v)
	for p := range c.groups {
		if !m.Parts[p].Matches(backup.Summary{Tree: c.trees[p]}) {
			t.Error("the folded backup differs from the cluster")
		}
	}
	if lost, err := v.Verify(t.Context(), m, func(int) {}); err != nil || len(lost) > 0 {
		t.Errorf("%d records are lost: %v", len(lost), err)
	}
}

// measurePeak returns the most memory, in MiB, that the Go runtime holds from the operating system while work runs.
func measurePeak(work func()) (peak float64) {
	defer debug.SetGCPercent(debug.SetGCPercent(100))
	debug.FreeOSMemory()
	var sampler sync.WaitGroup
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	sampler.Go(func() {
		samples := []metrics.Sample{{Name: "/memory/classes/total:bytes"}, {Name: "/memory/classes/heap/released:bytes"}}
		for ticks := time.Tick(10 * time.Millisecond); ; {
			metrics.Read(samples)
			peak = max(peak, float64(samples[0].Value.Uint64()-samples[1].Value.Uint64())/(1<<20))
			select {
			case <-ticks:
			case <-ctx.Done():
				return
			}
		}
	})
	work()
	stop()
	sampler.Wait()
	return peak
}

func BenchmarkFollowerMemory(b *testing.B) {
	for _, keys := range []int{300_000, 3_000_000} {
		for _, partitions := range []int{int(generatedSpace), 1} {
			b.Run(fmt.Sprintf("keys=%d/partitions=%d", keys, partitions), func(b *testing.B) {
				for b.Loop() {
					c, v := generateCluster(keys, partitions), &repository.Repository{Backend: repository.Dir(b.TempDir())}
					b.ReportMetric(measurePeak(func() { c.followOnce(b, v) }), "first-MiB")
					b.ReportMetric(measurePeak(func() { c.followOnce(b, v) }), "fold-MiB")
				}
			})
		}
	}
}
