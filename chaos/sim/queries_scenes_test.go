package sim

import (
	"cmp"
	"context"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/vclock"
)

// queryScene has three replicas. Queries go to a, which can reach only b.
type queryScene struct {
	director

	a, b *machine
}

var sceneIndex = index.Definition{Bucket: "b", Name: "tags", Pointer: "/tags", Type: index.String}

func playQueryScene(t *testing.T, play func(queryScene)) {
	t.Helper()
	directPlan(t, plan.Plan{Nodes: 3, Repairs: core.RepairOptions{Exchange: time.Hour}}, func(_ *testing.T, w *world, d director) {
		w.wait(2 * time.Second) // the comparisons that follow a start would repair the differences
		w.net.Cut(linksBetween(w.machines[2], w.machines[:2]...)...)
		play(queryScene{d, w.machines[0], w.machines[1]})
	})
}

func (s queryScene) createIndex() {
	s.runStep("create the index", func(ctx context.Context) error { return createIndex(ctx, s.a.process, sceneIndex) })
}

// storeRecord puts a record on some disks, without the hints that a write would leave.
func (s queryScene) storeRecord(name string, r kv.Record, at ...*machine) {
	key := kv.Key{Bucket: sceneIndex.Bucket, Name: name}
	for _, m := range at {
		s.runStep("store "+name, func(ctx context.Context) error {
			return storage.Wait(ctx, func(done func(error)) error {
				return m.process.Store().Submit(storage.Update{
					Slot: kv.Slot{Partition: uint16(m.process.PartitionOf(key)), Key: key}, Done: done,
					Apply: func(kv.Record, uint64) (storage.Change, error) { return storage.Change{Record: r}, nil },
				})
			})
		})
	}
}

// queryRows returns all rows as VALUE=KEY, in pages of two.
func (s queryScene) queryRows() (rows []string, err error) {
	l := coordinator.List{Bucket: sceneIndex.Bucket, Index: &coordinator.IndexQuery{Name: sceneIndex.Name}, Limit: 2}
	err = s.w.runCall("query", func(ctx context.Context) error {
		for {
			page, err := readQueryPage(ctx, s.a.process, l)
			for _, position := range page.Keys {
				v, name, _ := index.SplitPosition(position)
				rows = append(rows, string(v)+"="+name)
			}
			if l.After = page.Next; err != nil || page.Next == "" {
				return err
			}
		}
	})
	return rows, err
}

func (s queryScene) expectRows(want string) {
	s.t.Helper()
	if rows, err := s.queryRows(); err != nil || !slices.Equal(rows, strings.Fields(want)) {
		s.t.Errorf("broken: got the rows %v and the error %v, want %s", rows, err, want)
	}
}

func replaceDocument(r kv.Record, actor vclock.Actor, v string) kv.Record {
	return addDocument(r.Replace(func(kv.Version) bool { return true }), actor, v)
}

// The replicas a and b each lack writes that the other has.
func TestQueryMergesReplicas(t *testing.T) {
	playQueryScene(t, func(s queryScene) {
		s.createIndex()
		s.w.wait(time.Second)
		first := addDocument(kv.Record{}, 1, "a")
		for _, name := range []string{"stale1", "stale2"} { // these fill a's first reply
			s.storeRecord(name, first, s.a)
			s.storeRecord(name, replaceDocument(first, 2, "c"), s.b)
		}
		s.storeRecord("only-a", addDocument(kv.Record{}, 1, "b"), s.a)
		s.storeRecord("only-b", addDocument(kv.Record{}, 1, "d"), s.b)
		// Both propose the value e, but each knows that the other's sibling was replaced.
		first, second := addDocument(kv.Record{}, 1, "e"), addDocument(kv.Record{}, 2, "e")
		s.storeRecord("crossed", first.Merge(replaceDocument(second, 3, "f")), s.a)
		s.storeRecord("crossed", second.Merge(replaceDocument(first, 4, "g")), s.b)
		s.storeRecord("siblings", addDocument(addDocument(kv.Record{}, 1, "h"), 2, "i"), s.a, s.b)
		s.expectRows("b=only-a c=stale1 c=stale2 d=only-b f=crossed g=crossed h=siblings i=siblings")
	})
}

// A value that has passed its own expiry is visible if the key's expiry was extended.
func TestQueryFollowsExpiry(t *testing.T) {
	playQueryScene(t, func(s queryScene) {
		s.runStep("write", func(ctx context.Context) (err error) {
			c, key := s.a.process.Coordinator(), kv.Key{Bucket: sceneIndex.Bucket}
			for _, key.Name = range []string{"expired", "extended"} {
				if _, err := c.Put(ctx, coordinator.Put{Key: key, Value: formatDocument(0, "a"), TTL: time.Second}); err != nil {
					return err
				}
			}
			_, err = c.Expire(ctx, coordinator.Mutation{Key: key}, time.Hour)
			return err
		})
		s.w.wait(2 * time.Second)
		s.createIndex()
		s.w.wait(time.Second)
		s.expectRows("a=extended")
	})
}

// Only b has the record, and its slow disk delays its build.
func TestQueryAwaitsBuild(t *testing.T) {
	playQueryScene(t, func(s queryScene) {
		s.storeRecord("only-b", addDocument(kv.Record{}, 1, "a"), s.b)
		s.b.disk.CommitTime.Store(int64(300 * time.Millisecond))
		s.runStep("create the index", func(context.Context) error {
			created, _ := s.a.process.Buckets().Put(sceneIndex.Bucket, bucket.Change{DefaultN: 3}, s.a.id, time.Now())
			table, err := created.CreateIndex(sceneIndex)
			return cmp.Or(err, s.a.process.MergeBucketTable(table), s.b.process.MergeBucketTable(table))
		})
		if rows, err := s.queryRows(); err == nil || !strings.Contains(err.Error(), "the index is being built") {
			t.Errorf("broken: during the build, got the rows %v and the error %v", rows, err)
		}
		s.w.wait(5 * time.Second)
		s.expectRows("a=only-b")
	})
}

// In a linearizable bucket that is one group, a write is acknowledged while it is only in the group's log.
func TestQueryShowsPendingWrites(t *testing.T) {
	directPlan(t, plan.Plan{Nodes: 3}, func(t *testing.T, w *world, d director) {
		t.Helper()
		definition := sceneIndex
		definition.Bucket += kv.GroupAll
		d.runStep("create the index", func(ctx context.Context) error {
			_, err := w.machines[0].process.PutBucket(ctx, definition.Bucket, bucket.Change{Policy: bucket.LWW, Home: true})
			return cmp.Or(err, createIndex(ctx, w.machines[0].process, definition))
		})
		w.wait(2 * time.Second)
		for i := range 30 {
			key, v := kv.Key{Bucket: definition.Bucket, Name: "k"}, strconv.Itoa(i)
			d.runStep("write and query", func(ctx context.Context) error {
				_, err := w.ownersOf(key, 1)[0].process.Coordinator().Put(ctx, coordinator.Put{Key: key, Value: formatDocument(0, v)})
				l := coordinator.List{Bucket: key.Bucket, Index: &coordinator.IndexQuery{Name: definition.Name}}
				page, queryErr := readQueryPage(ctx, w.machines[i%3].process, l)
				if !slices.Equal(page.Keys, []string{index.Position(index.Value(v), key.Name)}) {
					t.Errorf("broken: after the write of %s, got the rows %q", v, page.Keys)
				}
				return cmp.Or(err, queryErr)
			})
		}
	})
}
