package membership

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Journal durably stores one value, such as a node's encoded ring layouts. Its updates are serialized with
// the node's data writes, so every write that commits after a new layout was stored is checked against that
// layout.
type Journal interface {
	// Load returns the value that the last Update stored, or nil if there is none.
	Load() ([]byte, error)
	// Update replaces the stored value with the result of fn, and returns once that is synced. It calls fn at
	// most once, on the goroutine that commits writes. If fn fails, Update stores nothing and returns fn's
	// error. After any other error, the new value may or may not be stored.
	Update(fn func(old []byte) ([]byte, error)) error
}

// Binder records which cluster a data directory belongs to. It is safe for concurrent use.
type Binder interface {
	// Cluster returns the cluster id without reading the disk, or false if the directory is not yet bound to
	// a cluster.
	Cluster() (ring.ClusterID, bool)
	// Bind durably binds the directory to the cluster id. It does nothing if the directory is already bound
	// to id, and fails if it is bound to another cluster.
	Bind(id ring.ClusterID) error
}

// ErrViewNotDurable means that [Views.Learn] put new ring layouts into effect but could not store them, so
// the node may forget them in a restart. The next successful update stores them too, for example after space
// is freed on a full disk. After a failed sync, however, the store accepts no writes until the node restarts.
var ErrViewNotDurable = errors.New("the cluster layout could not be stored: free some space on the node's disk, " +
	"or repair the disk and restart the node")

// ErrNoLayout means that [Views.Learn] or [Views.Change] rejected a change, because it would leave no active
// ring layout. This can happen after a network partition, if each side kept its own layout and marked the
// other side's layout as obsolete.
var ErrNoLayout = errors.New("the cluster has split into two sides that have retired each other's layouts: " +
	"restart the nodes of the smaller side with new, empty data directories, and keep the old directories, " +
	"which may hold the only copy of data written on that side")

// Views holds a node's view, which is the set of layouts that the node knows. It is safe for concurrent use.
//
// It keeps two versions of the view, because a new view takes effect when the store commits it, but is
// durable only after the disk sync that follows. The current view is used to check requests. It changes
// during the commit, so all later writes are checked against it. The durable view survives a crash, and is
// the only one that the node announces to others.
type Views struct {
	journal Journal
	binder  Binder

	current atomic.Pointer[ring.View] // ring layouts in effect, possibly not yet on disk; written only inside Journal.Update
	durable atomic.Pointer[ring.View] // ring layouts that are on disk; may lag behind v.current
	failed  atomic.Bool
	foreign atomic.Pointer[func(ring.View) bool]
	// self is this node's ID, and pending returns its pending layout changes. See [Views.SetSelf].
	self    kv.NodeID
	pending func() ring.Prospect

	mu sync.Mutex // serializes writes to the field durable, and guards the fields below
	// These count the views that have taken effect, up to the current one and up to the durable one.
	currentSerial, durableSerial uint64

	listeners []func(ring.View)
	// learning holds the ring layouts that are being stored, by digest. Each event fires when that write
	// ends.
	learning map[uint64]*staggeredEvent
	changed  *staggeredEvent // fires when the ring layouts in effect change

	followers sync.WaitGroup
}

// staggeredEvent is a one-time event whose waiters resume one at a time, each after a different delay. If
// they all resumed at once, simulated runs would not be deterministic.
type staggeredEvent struct {
	fired   chan struct{} // closed when the event occurs
	waiting int
}

// wakeInterval is the delay before the first waiter of a staggeredEvent resumes, and between consecutive
// waiters.
const wakeInterval = time.Microsecond

func newStaggeredEvent() *staggeredEvent { return &staggeredEvent{fired: make(chan struct{})} }

// addWaiter registers a waiter, and returns how long it must sleep after the event fires.
func (m *staggeredEvent) addWaiter() time.Duration {
	m.waiting++
	return time.Duration(m.waiting) * wakeInterval
}

// OpenViews loads the node's ring layouts from journal. It fails if they are damaged, or belong to a
// different cluster than the data directory.
func OpenViews(journal Journal, binder Binder) (*Views, error) {
	stored, err := journal.Load()
	if err != nil {
		return nil, fmt.Errorf("load the cluster layouts: %w", err)
	}
	var view ring.View
	if len(stored) > 0 {
		if view, err = ring.DecodeView(stored); err != nil {
			return nil, fmt.Errorf("the stored cluster layouts are damaged (%w): %s", err, kv.KeepDirectory)
		}
	}
	v := &Views{journal: journal, binder: binder, learning: make(map[uint64]*staggeredEvent), changed: newStaggeredEvent()}
	v.pending = func() ring.Prospect { return ring.Prospect{} }
	if view.Cluster() != (ring.ClusterID{}) {
		if own, bound := binder.Cluster(); bound && own != view.Cluster() {
			return nil, fmt.Errorf("the data directory is damaged: it belongs to cluster %s, but holds the layouts of cluster %s: %s",
				own, view.Cluster(), kv.KeepDirectory)
		}
		if err := v.bindCluster(view.Cluster()); err != nil {
			return nil, fmt.Errorf("stored view: %w", err)
		}
	}
	v.current.Store(&view)
	v.durable.Store(&view)
	return v, nil
}

// Current returns the ring layouts against which requests are checked, which may not be on disk yet. It costs
// one atomic load.
func (v *Views) Current() ring.View { return *v.current.Load() }

// Durable returns the latest ring layouts that would survive a crash. Only these may be announced to other
// nodes.
func (v *Views) Durable() ring.View { return *v.durable.Load() }

// Cluster returns the id of the cluster that this node belongs to, or false if there is none yet.
func (v *Views) Cluster() (ring.ClusterID, bool) { return v.binder.Cluster() }

// OnChange registers f to be called whenever new ring layouts have become durable. f runs on the goroutine
// that stored them, with no lock held. Calls from different goroutines may be late or out of order, so use
// [Views.Durable] to get the latest layouts.
func (v *Views) OnChange(f func(ring.View)) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.listeners = append(v.listeners, f)
}

// ErrForeign means that [Views.Learn] rejected ring layouts because nodes that were removed from the cluster
// created them. See [Views.SetForeignCheck].
var ErrForeign = errors.New("the layouts were created by removed nodes, and exclude this node")

// SetForeignCheck sets the function that recognizes ring layouts created by removed nodes. Learn fails with
// [ErrForeign] if f returns true. f must not block.
func (v *Views) SetForeignCheck(f func(ring.View) bool) { v.foreign.Store(&f) }

// SetSelf sets this node's ID and the source of its pending layout changes, which [Views.Learn] needs to reconcile
// conflicting views. It may be called only before v is shared. pending must not block.
func (v *Views) SetSelf(id kv.NodeID, pending func() ring.Prospect) { v.self, v.pending = id, pending }

func (v *Views) isForeign(in ring.View) bool {
	f := v.foreign.Load()
	return f != nil && (*f)(in)
}

// Learn merges the given view (a set of ring layouts) into this node's view, and returns once the result is
// durable. If there is nothing new, it returns without writing. A node that belongs to no cluster yet first
// stores the view's cluster id as its own.
//
// Learn returns a [*ring.ClusterError] if the view belongs to another cluster. It can also fail with
// [ErrForeign], [ErrNoLayout], [ring.ErrOverruled], [ring.ErrViewFull] or an error of the journal. If the journal
// fails after the view has taken effect, the error also wraps [ErrViewNotDurable].
func (v *Views) Learn(in ring.View) error { return v.LearnFrom(0, in) }

// LearnFrom is like Learn, for the view that a known node has just sent as its own. Only in this way does a member learn
// that a layout which it has adopted was withdrawn (see [ring.Prospect.Reconcile]).
func (v *Views) LearnFrom(from kv.NodeID, in ring.View) error {
	cluster := in.Cluster()
	if cluster == (ring.ClusterID{}) {
		return nil
	}
	if err := v.bindCluster(cluster); err != nil {
		return err
	}
	if v.Durable().Contains(in) {
		return nil
	}
	if v.isForeign(in) {
		return ErrForeign
	}
	for {
		attempt, delay, first := v.beginLearning(in.Digest())
		if first {
			defer v.endLearning(in.Digest())
			return v.Change(func(now ring.View) (ring.View, error) { return v.pending().Reconcile(now, in, v.self, from) })
		}
		<-attempt.fired
		time.Sleep(delay)
		if v.Durable().Contains(in) {
			return nil
		}
	}
}

// Follow merges ring layouts like Learn, but does not wait for the disk sync. It returns as soon as requests
// are checked against the new layouts. A crash cannot lose the layouts and keep later writes, because the
// store syncs in order.
func (v *Views) Follow(in ring.View) error {
	learned := make(chan error, 1)
	for started := false; ; started = true {
		changed, delay := v.watchChange()
		if v.Current().Contains(in) {
			return nil
		}
		if !started {
			v.followers.Go(func() { learned <- v.Learn(in) })
		}
		select {
		case err := <-learned:
			return err
		case <-changed.fired:
			time.Sleep(delay)
		}
	}
}

func (v *Views) watchChange() (changed *staggeredEvent, delay time.Duration) {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.changed, v.changed.addWaiter()
}

// setCurrent puts the given ring layouts into effect, and wakes the callers of Follow that wait for them. It
// returns the view's position in the order of commits.
func (v *Views) setCurrent(now *ring.View) (serial uint64) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.current.Store(now)
	close(v.changed.fired)
	v.changed = newStaggeredEvent()
	v.currentSerial++
	return v.currentSerial
}

// Wait blocks until the ring layouts passed to Follow have been stored. Follow must not be called
// concurrently or afterwards.
func (v *Views) Wait() { v.followers.Wait() }

// beginLearning lets concurrent requests that bring the same ring layouts share one disk write, because each
// extra sync would delay all writes. digest identifies the layouts.
//
// The first caller gets first == true. It must store the layouts and then call endLearning. Every other
// caller must wait until attempt.fired is closed, and then sleep for the returned delay. The delays differ,
// so that the callers resume in a fixed order and simulations are reproducible.
func (v *Views) beginLearning(digest uint64) (attempt *staggeredEvent, delay time.Duration, first bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if running, ok := v.learning[digest]; ok {
		return running, running.addWaiter(), false
	}
	v.learning[digest] = newStaggeredEvent()
	return nil, 0, true
}

func (v *Views) endLearning(digest uint64) {
	v.mu.Lock()
	defer v.mu.Unlock()
	close(v.learning[digest].fired)
	delete(v.learning, digest)
}

// Change replaces the node's view (its set of ring layouts) with the result of fn, and returns once that is
// durable. fn is called at most once, serialized with the node's writes, and must only add information to a
// member's view. If fn fails, Change returns its error and changes nothing.
func (v *Views) Change(fn func(ring.View) (ring.View, error)) error {
	return v.commitView(fn)
}

// bindCluster stores the given cluster id if this node has none yet. It fails if the node belongs to a
// different cluster.
func (v *Views) bindCluster(cluster ring.ClusterID) error {
	bound, ok := v.binder.Cluster()
	switch {
	case !ok:
		return v.binder.Bind(cluster)
	case bound != cluster:
		return &ring.ClusterError{Want: bound, Got: cluster}
	}
	return nil
}

func (v *Views) commitView(fn func(ring.View) (ring.View, error)) error {
	var merged *ring.View // set once the merged ring layouts are in effect
	var serial uint64
	err := v.journal.Update(func([]byte) ([]byte, error) {
		now := v.Current()
		next, err := fn(now)
		if err == nil && next.Newest() == nil && now.Newest() != nil {
			err = ErrNoLayout
		}
		if err != nil {
			return nil, err
		}
		merged, serial = &next, v.setCurrent(&next)
		return next.Append(nil), nil
	})
	switch {
	case err != nil && merged != nil:
		v.failed.Store(true)
		return fmt.Errorf("%w: %w", ErrViewNotDurable, err)
	case err != nil:
		return fmt.Errorf("learn layouts: %w", err)
	}
	v.failed.Store(false) // all ring layouts are on disk now, including any that failed to be stored before
	v.publishDurable(merged, serial)
	return nil
}

// publishDurable records that the ring layouts in merged are on disk, unless later ones have already been
// recorded, and calls the OnChange listeners. Only the serial number tells which view is later, because a node
// can give up a view for one that does not contain it.
func (v *Views) publishDurable(merged *ring.View, serial uint64) {
	v.mu.Lock()
	if serial > v.durableSerial {
		v.durableSerial = serial
		v.durable.Store(merged)
	}
	listeners := v.listeners
	v.mu.Unlock()
	for _, f := range listeners {
		f(*merged)
	}
}
