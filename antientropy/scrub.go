package antientropy

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// Bounds of the scrub.
const (
	scrubTick        = time.Second // leaves that are due are checked together
	minCheckInterval = time.Minute // between two checks of a leaf under suspicion
	maxQueuedChecks  = 1 << 12     // that wait; what is dropped is met by the walk
)

// leafID names a leaf of all trees of a partition.
type leafID struct {
	partition uint16
	leaf      uint8
}

// scrubber is the walk over this node's leaves, and the suspicions that send it
// elsewhere.
type scrubber struct {
	wake chan struct{} // holds a token while there are suspects

	mu      sync.Mutex
	queue   []leafID             // in the order in which they came, each once
	checked map[leafID]time.Time // suspects that were, in the last minute
}

// Suspect has a leaf checked soon of which a record, or a value that a record
// keeps outside, could not be read: if it is damaged, it is doubted, and healed
// from the other owners; a value is fetched from one of them. It returns at once.
// Damage that nobody can heal is met again and again: a leaf is checked once a
// minute at most.
func (x *Exchanger) Suspect(partition uint16, leaf uint8) {
	s, id := &x.scrubber, leafID{partition, leaf}
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.queue) < maxQueuedChecks && !slices.Contains(s.queue, id) {
		s.queue = append(s.queue, id)
	}
	notify.Set(s.wake)
}

// takeDueChecks returns the suspects to check now.
func (s *scrubber) takeDueChecks(now time.Time) []leafID {
	s.mu.Lock()
	defer s.mu.Unlock()
	recent := make(map[leafID]time.Time)
	for id, at := range s.checked { // each by itself
		if now.Sub(at) < minCheckInterval {
			recent[id] = at
		}
	}
	var due, wait []leafID
	for _, id := range s.queue {
		if _, ok := recent[id]; ok {
			wait = append(wait, id)
			continue
		}
		recent[id] = now
		due = append(due, id)
	}
	s.queue, s.checked = wait, recent
	return due
}

// runScrub walks over all leaves of this node, evenly over the time that one walk
// may take, and checks suspects in between, and the files beneath.
func (x *Exchanger) runScrub(ctx context.Context) {
	walk := scrubWalk{began: x.Now(), period: x.Scrub}
	for ctx.Err() == nil {
		if err := x.Node.Patrol(x.Scrub, x.Suspect); err != nil {
			x.Log.Error("files of the disk are damaged or cannot be read: see to the disk", zap.Error(err))
		}
		for _, id := range x.scrubber.takeDueChecks(x.Now()) {
			x.checkLeaf(ctx, id)
		}
		for _, id := range walk.dueLeaves(x.Now(), x.ownerships.forView(x.View()).owned) {
			x.checkLeaf(ctx, id)
		}
		waitFor(ctx, x.scrubber.wake, scrubTick)
	}
}

// scrubWalk is how far the scrub has come. It is pure.
type scrubWalk struct {
	began  time.Time
	period time.Duration
	done   int // leaves of this round
}

// dueLeaves returns the leaves to check by now.
func (w *scrubWalk) dueLeaves(now time.Time, holdings []ownedPartition) []leafID {
	all := len(holdings) * merkle.Leaves
	share := float64(now.Sub(w.began)) / float64(w.period)
	want := min(all, int(share*float64(all)))
	var out []leafID
	for ; w.done < want; w.done++ {
		out = append(out, leafID{holdings[w.done/merkle.Leaves].partition, uint8(w.done % merkle.Leaves)})
	}
	if share >= 1 {
		w.began, w.done = now, 0
	}
	return out
}

// checkLeaf doubts a leaf that is not in order and has it healed, and one that is
// doubted although it is in order by now: a write has taken the place of what was
// damaged, and may lack what only that held. In one that is in order, it looks
// after the values that its records keep outside.
func (x *Exchanger) checkLeaf(ctx context.Context, id leafID) {
	if ctx.Err() != nil {
		return
	}
	err := x.Node.CheckLeaf(id.partition, id.leaf)
	x.collector.addScrubbedLeaf(errors.Is(err, kv.ErrDamaged))
	where := []zap.Field{zap.Uint16("partition", id.partition), zap.Uint8("leaf", id.leaf), zap.Error(err)}
	switch {
	case err == nil && x.Doubts.Doubted(id.partition, id.leaf):
		x.postToInbox(func(in *inbox) { in.suspects = append(in.suspects, id) })
		return
	case err == nil:
		x.checkValues(ctx, id)
		return
	case !errors.Is(err, kv.ErrDamaged):
		x.Log.Warn("a leaf could not be checked", where...)
		return
	}
	x.Log.Error("the disk has damaged or lost records; they are fetched from the other owners: see to the disk", where...)
	x.Doubts.Doubt(id.partition, id.leaf)
	if err := x.rebuildLeaf(ctx, id); err != nil {
		x.Log.Error("the hash tree of damaged records could not be rebuilt", append(where, zap.NamedError("rebuild", err))...)
	}
	x.postToInbox(func(in *inbox) { in.suspects = append(in.suspects, id) })
}

// rebuildLeaf makes the trees say what can be read: only then an exchange finds
// what is missing.
func (x *Exchanger) rebuildLeaf(ctx context.Context, id leafID) error {
	done := make(chan error, 1)
	if err := x.Node.RebuildLeaf(id.partition, id.leaf, func(err error) { done <- err }); err != nil {
		return err
	}
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// lostValue is a value that a record refers to, and that this disk does not have
// as it was.
type lostValue struct {
	key     kv.Key
	version kv.Version
}

// checkValues reads the values of a leaf and fetches those that the disk has
// lost. Trees do not cover them: a record that is the same everywhere may lack
// its value here. What no other owner gives is tried again as a suspect.
func (x *Exchanger) checkValues(ctx context.Context, id leafID) {
	var lost []lostValue
	checked, err := x.Node.CheckValues(id.partition, id.leaf, func(k kv.Key, v kv.Version) { lost = append(lost, lostValue{k, v}) })
	where := []zap.Field{zap.Uint16("partition", id.partition), zap.Uint8("leaf", id.leaf)}
	if err != nil {
		x.Log.Warn("the values of a leaf could not be checked", append(where, zap.Error(err))...)
	}
	repaired := 0
	for _, v := range lost {
		about := append(slices.Clone(where), zap.Stringer("key", v.key), zap.Stringer("dot", v.version.Dot))
		if err := x.fetchValue(ctx, id.partition, v); err != nil {
			x.Log.Error("the disk has lost a value, and no other owner could give it; it is tried again: see to the disk",
				append(about, zap.Error(err))...)
			continue
		}
		repaired++
		x.Log.Warn("the disk had lost a value; it was fetched from another owner: see to the disk", about...)
	}
	x.collector.addScrubbedValues(checked, len(lost), repaired)
	if repaired < len(lost) && ctx.Err() == nil {
		x.Suspect(id.partition, id.leaf)
	}
}

// errNoOwner says that there is nobody to ask for a value.
var errNoOwner = errors.New("no other owner is connected")

// fetchValue asks the other owners, one after the other, until one gives it.
func (x *Exchanger) fetchValue(ctx context.Context, partition uint16, v lostValue) error {
	err := errNoOwner
	for _, id := range x.ownerships.forView(x.View()).ownersOf(partition) {
		if id == x.Self || !x.Peers.Connected(id) {
			continue
		}
		if err = x.pullValue(ctx, id, v); err == nil || ctx.Err() != nil {
			return err
		}
	}
	return err
}

func (x *Exchanger) pullValue(ctx context.Context, from kv.NodeID, v lostValue) error {
	ctx, cancel := context.WithTimeout(ctx, transferTimeoutFactor*x.Timeout)
	defer cancel()
	return x.Node.PullValue(ctx, from, v.key, v.version)
}
