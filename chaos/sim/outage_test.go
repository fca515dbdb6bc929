package sim

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/ring"
)

func (w *world) crashMachines(machines []*machine) {
	for _, m := range machines {
		m.crash(loseNothing, true)
	}
	w.wait(time.Second)
}

// poller is a long-polling watcher that remembers the keys of its events.
type poller struct {
	bucket string
	cursor watch.Cursor
	keys   []string
}

// pollAt watches for a few seconds, and returns the last report of unreadable partitions.
func (p *poller) pollAt(d director, at *machine) (unreadable []uint16) {
	d.t.Helper()
	q := watch.Query{Bucket: p.bucket, OnUnreadable: func(partitions []uint16) error {
		unreadable = partitions
		return nil
	}}
	d.runStep("poll at "+at.name, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, 4*time.Second)
		defer cancel()
		err := at.process.Watch(ctx, q, p.cursor, func(events []*watch.Event, c watch.Cursor) error {
			for _, e := range events {
				if !slices.Contains(p.keys, e.Key) {
					p.keys = append(p.keys, e.Key)
				}
			}
			p.cursor = c
			return nil
		})
		if errors.Is(err, context.DeadlineExceeded) {
			return nil
		}
		return err
	})
	return unreadable
}

func TestOutageBlocksExpiryVisibly(t *testing.T) {
	repairs := core.RepairOptions{ReapEvery: time.Second, Reap: reap.Rules{After: time.Second, Skew: time.Second, IDMemory: time.Second}}
	directScene(t, 3, repairs, func(t *testing.T, w *world, d director) {
		t.Helper()
		replicas, _ := w.splitByOwnership(w.key(0))
		reaper := replicas[0]
		d.runStep("put", func(ctx context.Context) error {
			_, err := reaper.process.Coordinator().Put(ctx, coordinator.Put{Key: w.key(0), Value: []byte("v"), TTL: time.Second})
			return err
		})
		w.crashMachines(replicas[2:])
		isBlocked := func() bool { return !reaper.process.ReapStats().BlockedSince.IsZero() }
		d.runUntil("garbage collection is reported as blocked", isBlocked)
		w.restartMachine(replicas[2])
		d.runUntil("the value is collected", func() bool { return !isBlocked() && !reaper.holdsKey(w.key(0)) })
	})
}

// A bucket that is one key group needs only the replicas of its own partition.
func TestOutageSparesOneGroup(t *testing.T) {
	const name, keys = "jobs~one", 5
	directScene(t, 6, core.RepairOptions{}, func(t *testing.T, w *world, d director) {
		t.Helper()
		replicas, others := w.splitByOwnership(kv.Key{Bucket: name, Name: "0"})
		at, resumed := replicas[0], poller{bucket: name}
		resumed.pollAt(d, replicas[1]) // at another node, so that resuming needs a scan
		for k := range keys {
			d.overwriteKey(at, kv.Key{Bucket: name, Name: strconv.Itoa(k)}, "v")
		}
		w.crashMachines(slices.Concat(others, replicas[2:]))
		var page coordinator.ListResult
		listKeys := func(ctx context.Context) (err error) {
			page, err = at.process.Coordinator().List(ctx, coordinator.List{Bucket: name})
			return err
		}
		if d.runStep("list", listKeys); len(page.Keys) != keys {
			t.Errorf("the listing has %d keys, want %d", len(page.Keys), keys)
		}
		if unreadable := resumed.pollAt(d, at); len(unreadable) > 0 || len(resumed.keys) != keys {
			t.Errorf("the watcher received %q, and cannot read the partitions %v", resumed.keys, unreadable)
		}
		if w.crashMachines(replicas[1:2]); w.runCall("list", listKeys) == nil {
			t.Error("the listing succeeded without a quorum")
		}
	})
}

// A listing needs only the replicas of a key group if its prefix or its bounds keep it within that group.
func TestOutageSparesListingOfATag(t *testing.T) {
	for _, name := range []string{"app~tag", "app~slot"} {
		directScene(t, 6, core.RepairOptions{}, func(t *testing.T, w *world, d director) {
			t.Helper()
			replicas, others := w.splitByOwnership(kv.Key{Bucket: name, Name: "u{acme}"})
			at := others[0]
			d.runStep("create the bucket", func(ctx context.Context) error {
				_, err := at.process.PutBucket(ctx, name, bucket.Change{Policy: bucket.LWW, Home: true})
				return err
			})
			for _, key := range []string{"u{acme}1", "u{acme}2", "u{acmes}", "u{acme", "a{}{acme}"} {
				d.overwriteKey(at, kv.Key{Bucket: name, Name: key}, "v")
			}
			expect := func(want int, l coordinator.List) { // -1 stands for an error
				t.Helper()
				var page coordinator.ListResult
				l.Bucket = name
				err := w.runCall("list", func(ctx context.Context) (err error) {
					page, err = at.process.Coordinator().List(ctx, l)
					return err
				})
				if (err != nil) != (want < 0) || len(page.Keys) != max(want, 0) {
					t.Errorf("%+v: got %d keys and %v, want %d", l, len(page.Keys), err, want)
				}
			}
			expect(4, coordinator.List{Prefix: "u{acme"})
			expect(1, coordinator.List{Prefix: "a{}"})
			expect(4, coordinator.List{Start: "u{acme", End: "u{acme~"})
			w.crashMachines(slices.Concat(others[1:], replicas[2:]))
			expect(2, coordinator.List{Prefix: "u{acme}", Reverse: true, Detail: coordinator.DetailValues})
			expect(1, coordinator.List{Start: "u{acme}2", End: "u{acme}3"})
			expect(-1, coordinator.List{Start: "u{acme}2"})
			expect(-1, coordinator.List{Prefix: "u{acme"})
		})
	}
}

// A new watcher learns which partitions lack a quorum, and receives all keys once they have one again.
func TestOutageIsReportedToWatchers(t *testing.T) {
	const keys = 12
	directScene(t, 5, core.RepairOptions{}, func(t *testing.T, w *world, d director) {
		t.Helper()
		replicas, others := w.splitByOwnership(w.key(0))
		at, down := others[0], replicas[:2+w.plan.Seed%2]
		for k := range keys {
			d.overwriteKey(at, plan.DefaultKey(k), "v")
		}
		w.crashMachines(down)
		var want []uint16
		for p := range w.view.Partitions() {
			owners := slices.Clone(w.view.Owners(ring.Partition(p), 3))
			if up := slices.DeleteFunc(owners, func(id kv.NodeID) bool { return !w.net.IsUp(id) }); len(up) < 2 {
				want = append(want, uint16(p))
			}
		}
		v := poller{bucket: w.key(0).Bucket}
		if got := v.pollAt(d, at); !slices.Equal(got, want) {
			t.Errorf("the watcher cannot read the partitions %v, want %v", got, want)
		}
		for _, m := range down {
			w.restartMachine(m)
		}
		d.runUntil("the nodes are back", w.allInSync)
		if got := v.pollAt(d, at); len(got) > 0 || len(v.keys) != keys {
			t.Errorf("after the outage, the watcher received %q, and cannot read the partitions %v", v.keys, got)
		}
	})
}
