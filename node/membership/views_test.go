package membership_test

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/membership/membershiptest"
	"github.com/starling-kv/starling/ring"
)

var ours, theirs = ring.ClusterID{1}, ring.ClusterID{2}

// newLayout returns a layout with a single member, whose name distinguishes it from other layouts.
func newLayout(t *testing.T, cluster ring.ClusterID, version uint64, member string) *ring.Layout {
	t.Helper()
	l, err := ring.Compute(cluster, version, []ring.Member{{ID: 1, Name: member, Address: "h:1", Weight: 1}}, 1, nil)
	if err != nil {
		t.Fatal(err)
	}
	return l
}

func viewOf(t *testing.T, layouts ...*ring.Layout) (v ring.View) {
	t.Helper()
	for _, l := range layouts {
		var err error
		if v, err = v.With(l); err != nil {
			t.Fatal(err)
		}
	}
	return v
}

func openViews(t *testing.T, d *membershiptest.Disk) *membership.Views {
	t.Helper()
	v, err := membership.OpenViews(d, d)
	if err != nil {
		t.Fatal(err)
	}
	return v
}

func TestLearn(t *testing.T) {
	d := new(membershiptest.Disk)
	v := openViews(t, d)
	if v.Current().Digest() != 0 || v.Durable().Digest() != 0 {
		t.Error("a new node knows a layout")
	}
	var heard []uint64
	v.OnChange(func(now ring.View) { heard = append(heard, now.Digest()) })

	one, two := newLayout(t, ours, 1, "one"), newLayout(t, ours, 2, "two")
	for _, in := range []ring.View{{}, viewOf(t, one), viewOf(t, two), viewOf(t, one)} {
		if err := v.Learn(in); err != nil {
			t.Fatal(err)
		}
	}
	both := viewOf(t, one, two)
	if v.Current().Digest() != both.Digest() || v.Durable().Digest() != both.Digest() {
		t.Error("the view is not the union of the learned views")
	}
	if want := []uint64{viewOf(t, one).Digest(), both.Digest()}; !slices.Equal(heard, want) {
		t.Errorf("OnChange reported %x, want each change once: %x", heard, want)
	}
	if cluster, bound := v.Cluster(); !bound || cluster != ours {
		t.Errorf("bound to %s", cluster)
	}
	if again := openViews(t, d); again.Durable().Digest() != both.Digest() || again.Current().Digest() != both.Digest() {
		t.Error("the view was lost in a restart")
	}
}

func TestLearnRefusesAnotherCluster(t *testing.T) {
	d := new(membershiptest.Disk)
	v := openViews(t, d)
	if err := d.Bind(ours); err != nil {
		t.Fatal(err)
	}
	var foreign *ring.ClusterError
	if err := v.Learn(viewOf(t, newLayout(t, theirs, 1, "x"))); !errors.As(err, &foreign) || foreign.Want != ours || foreign.Got != theirs {
		t.Errorf("Learn returned %v", err)
	}
	if loadStored(t, d) != nil || v.Current().Digest() != 0 {
		t.Error("the foreign view was stored")
	}
}

// New ring layouts must take effect when they are committed, but count as durable only after the disk sync.
func TestViewTakesEffectBeforeItIsDurable(t *testing.T) {
	d := new(membershiptest.Disk)
	v := openViews(t, d)
	in := viewOf(t, newLayout(t, ours, 1, "one"))
	synced := false
	d.Sync = func() error {
		synced = true
		if v.Current().Digest() != in.Digest() {
			t.Error("the layout is not in effect before its sync")
		}
		if v.Durable().Digest() != 0 {
			t.Error("the layout counts as durable before its sync")
		}
		return nil
	}
	if err := v.Learn(in); err != nil || !synced {
		t.Fatalf("Learn returned %v, synced: %t", err, synced)
	}
}

// Many concurrent calls of Learn with the same ring layouts must share one disk sync, because each sync
// delays all writes on the node.
func TestManyLearnOneViewWithOneSync(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := new(membershiptest.Disk)
		v := openViews(t, d)
		in := viewOf(t, newLayout(t, ours, 1, "one"))
		var syncs atomic.Int64
		d.Sync = func() error {
			syncs.Add(1)
			time.Sleep(time.Second)
			return nil
		}
		var learning sync.WaitGroup
		for range 20 {
			learning.Go(func() {
				if err := v.Learn(in); err != nil || v.Durable().Digest() != in.Digest() {
					t.Errorf("Learn returned %v, with %x durable", err, v.Durable().Digest())
				}
			})
		}
		learning.Wait()
		if syncs.Load() != 1 {
			t.Errorf("%d syncs", syncs.Load())
		}
	})
}

// Follow must return as soon as the new ring layouts are in effect, so that a request does not wait for the
// disk.
func TestFollowReturnsBeforeTheSync(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := new(membershiptest.Disk)
		v := openViews(t, d)
		in := viewOf(t, newLayout(t, ours, 1, "one"))
		d.Sync = func() error {
			time.Sleep(time.Second)
			return nil
		}
		began := time.Now()
		if err := v.Follow(in); err != nil || v.Current().Digest() != in.Digest() {
			t.Errorf("Follow returned %v, with current view %x", err, v.Current().Digest())
		}
		if took := time.Since(began); took >= time.Second || v.Durable().Digest() != 0 {
			t.Errorf("Follow took %v, and the durable view is %x; want it to return before the sync", took, v.Durable().Digest())
		}
		if v.Wait(); v.Durable().Digest() != in.Digest() {
			t.Error("the view is not durable")
		}
		foreign := viewOf(t, newLayout(t, theirs, 1, "x"))
		if err := v.Follow(foreign); err == nil {
			t.Error("Follow accepted a view of another cluster")
		}
	})
}

func TestViewThatWasNotSynced(t *testing.T) {
	d := new(membershiptest.Disk)
	v := openViews(t, d)
	one, two := viewOf(t, newLayout(t, ours, 1, "one")), viewOf(t, newLayout(t, ours, 2, "two"))
	broken := errors.New("broken disk")
	d.Sync = func() error { return broken }
	if err := v.Learn(one); !errors.Is(err, membership.ErrViewNotDurable) || !errors.Is(err, broken) {
		t.Errorf("Learn returned %v", err)
	}
	if err := v.Learn(one); !errors.Is(err, membership.ErrViewNotDurable) {
		t.Errorf("Learn of a view that is current but not durable returned %v", err)
	}
	if v.Current().Digest() != one.Digest() || v.Durable().Digest() != 0 {
		t.Error("want the layout to be current but not durable")
	}
	d.Sync = nil // let writes succeed again, as if space were freed on a full disk
	if err := v.Learn(two); err != nil {
		t.Errorf("Learn returned %v after the disk recovered", err)
	}
	if both := v.Current(); !both.Contains(one) || v.Durable().Digest() != both.Digest() {
		t.Error("want the whole current view to be durable")
	}
}

// If two updates of the ring layouts return out of order, Durable must keep returning the result of the later
// one.
func TestDurableNeverGoesBack(t *testing.T) {
	d := new(membershiptest.Disk)
	v := openViews(t, d)
	one, two := viewOf(t, newLayout(t, ours, 1, "one")), viewOf(t, newLayout(t, ours, 2, "two"))
	first := true
	d.Sync = func() error {
		if first {
			first = false
			return v.Learn(two)
		}
		return nil
	}
	if err := v.Learn(one); err != nil {
		t.Fatal(err)
	}
	if v.Durable().Digest() != v.Current().Digest() || len(v.Durable().Active()) != 2 {
		t.Error("the durable view lacks a layout")
	}
}

func TestLearnConcurrently(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		d := new(membershiptest.Disk)
		v := openViews(t, d)
		var all ring.View
		ins := make([]ring.View, rapid.IntRange(1, 8).Draw(rt, "layouts"))
		for i := range ins {
			in := viewOf(t, newLayout(t, ours, uint64(1+i/2), fmt.Sprintf("m%d", i)))
			ins[i] = in
			all, _ = all.Merge(in)
		}
		var done sync.WaitGroup
		for _, in := range ins {
			done.Go(func() {
				if err := v.Learn(in); err != nil || !v.Durable().Contains(in) {
					rt.Errorf("Learn returned %v, durable: %t", err, v.Durable().Contains(in))
				}
			})
		}
		done.Wait()
		if v.Durable().Digest() != all.Digest() || openViews(t, d).Current().Digest() != all.Digest() {
			rt.Error("some learned layouts are missing")
		}
	})
}

func TestOpenViews(t *testing.T) {
	view := viewOf(t, newLayout(t, ours, 1, "one")).Append(nil)
	for _, c := range []struct {
		name    string
		cluster ring.ClusterID // cluster that the data directory is bound to
		view    []byte
		ok      bool
	}{
		{name: "empty", ok: true},
		{name: "bound, no view yet", cluster: ours, ok: true},
		{name: "bound", cluster: ours, view: view, ok: true},
		{name: "view without its cluster", view: view, ok: true},
		{name: "view of another cluster", cluster: theirs, view: view},
		{name: "damaged view", cluster: ours, view: view[:len(view)-1]},
	} {
		t.Run(c.name, func(t *testing.T) {
			d := new(membershiptest.Disk)
			if err := d.Update(func([]byte) ([]byte, error) { return c.view, nil }); err != nil {
				t.Fatal(err)
			}
			if c.cluster != (ring.ClusterID{}) {
				if err := d.Bind(c.cluster); err != nil {
					t.Fatal(err)
				}
			}
			v, err := membership.OpenViews(d, d)
			if (err == nil) != c.ok {
				t.Fatalf("OpenViews returned %v", err)
			}
			if err == nil && v.Current().Digest() != 0 {
				if cluster, bound := v.Cluster(); !bound || cluster != ours {
					t.Errorf("bound to %s, want the cluster of the view", cluster)
				}
			}
		})
	}
}

func loadStored(t *testing.T, d *membershiptest.Disk) []byte {
	t.Helper()
	b, err := d.Load()
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// Two views have each retired the other's ring layout, so a merge would leave none. A node must end up with the view of
// the newer layout, unless it is a member and the cluster may be split.
func TestLastLayoutIsNeverRetired(t *testing.T) {
	one, two := newLayout(t, ours, 1, "one"), newLayout(t, ours, 2, "two")
	withdrawn, err := viewOf(t, one).Withdraw(two)
	if err != nil {
		t.Fatal(err)
	}
	completed, err := viewOf(t, one, two).Retire(one.Hash())
	if err != nil {
		t.Fatal(err)
	}
	changing, err := completed.With(newLayout(t, ours, 3, "three"))
	if err != nil {
		t.Fatal(err)
	}
	other, err := ring.Compute(ours, 2, []ring.Member{{ID: 2, Name: "other", Address: "h:2", Weight: 1}}, 1, nil)
	if err != nil {
		t.Fatal(err)
	}
	without, errRetire := viewOf(t, one, other).Retire(one.Hash())
	if withdrawn, err = withdrawn.Withdraw(other); err != nil || errRetire != nil {
		t.Fatal(err, errRetire)
	}
	const outsider = 0xdead
	for name, tc := range map[string]struct {
		self          kv.NodeID
		own, in, want ring.View
		gone          []kv.NodeID
		err           error
	}{
		"member":                           {1, withdrawn, completed, completed, nil, nil},
		"member after a removal":           {1, withdrawn, completed, withdrawn, []kv.NodeID{1}, membership.ErrNoLayout},
		"member that the others dropped":   {1, withdrawn, without, withdrawn, nil, membership.ErrNoLayout},
		"non-member":                       {outsider, withdrawn, completed, completed, nil, nil},
		"member during the next change":    {1, changing, withdrawn, changing, nil, ring.ErrOverruled},
		"non-member with the newer layout": {outsider, completed, withdrawn, completed, nil, ring.ErrOverruled},
	} {
		disk := new(membershiptest.Disk)
		views := openViews(t, disk)
		views.SetSelf(tc.self, func() ring.Prospect { return ring.Prospect{Gone: tc.gone} })
		if err := views.Learn(tc.own); err != nil {
			t.Fatal(err)
		}
		if err := views.Learn(tc.in); !errors.Is(err, tc.err) {
			t.Errorf("%s: got error %v, want %v", name, err, tc.err)
		}
		for _, got := range []ring.View{views.Current(), views.Durable(), openViews(t, disk).Current()} {
			if got.Digest() != tc.want.Digest() {
				t.Errorf("%s: the newest layout is %v, want %v", name, got.Newest(), tc.want.Newest())
			}
		}
	}
}

func TestDiskInMemory(t *testing.T) {
	t.Run("journal", func(t *testing.T) {
		d := new(membershiptest.Disk)
		membershiptest.TestJournal(t, func(*testing.T) membership.Journal { return d })
	})
	t.Run("binder", func(t *testing.T) {
		d := new(membershiptest.Disk)
		membershiptest.TestBinder(t, func(*testing.T) membership.Binder { return d })
	})
}

// lateJournal delays the return of one update, as if its goroutine were not scheduled.
type lateJournal struct {
	membership.Journal

	delayNext atomic.Bool
}

func (j *lateJournal) Update(fn func([]byte) ([]byte, error)) error {
	if j.delayNext.Swap(false) {
		defer time.Sleep(time.Second)
	}
	return j.Journal.Update(fn)
}

// A node stores a view, and then gives it up. The first update returns last, and must not restore its view.
func TestLateUpdateDoesNotRestoreAView(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		one, two := newLayout(t, ours, 1, "one"), newLayout(t, ours, 2, "two")
		withdrawn, errWithdraw := viewOf(t, one).Withdraw(two)
		completed, errRetire := viewOf(t, one, two).Retire(one.Hash())
		disk := new(membershiptest.Disk)
		journal := &lateJournal{Journal: disk}
		views, err := membership.OpenViews(journal, disk)
		if err := errors.Join(err, errWithdraw, errRetire); err != nil {
			t.Fatal(err)
		}
		journal.delayNext.Store(true)
		late := make(chan error)
		go func() { late <- views.Learn(withdrawn) }()
		synctest.Wait()
		err = views.Change(func(ring.View) (ring.View, error) { return completed, nil })
		if err := errors.Join(err, <-late); err != nil {
			t.Fatal(err)
		}
		if got := views.Durable(); got.Digest() != completed.Digest() {
			t.Errorf("the node announces layout %d, want 2", got.Newest().Version())
		}
	})
}
