package antientropy

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/diagnostics/repairlog"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/merkle/segment"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// node is a fake node with an in-memory store, a real Exchanger and a real Responder.
type node struct {
	*Responder

	c      *cluster
	id     kv.NodeID
	x      *Exchanger
	random *rand.Rand // used only by the test goroutine

	segments *segment.Index
	commitMu sync.Mutex // orders the writes; locked before mu

	streamedFar atomic.Int64 // records that this node has fetched in bulk from another region

	mu           sync.Mutex
	view         ring.View
	isolated     bool // the node is partitioned from all other nodes
	unregistered bool // the node has restarted and its peers have not acknowledged that yet
	starts       uint64
	session      uint64
	records      map[kv.Key]kv.Record
	digests      map[kv.Key]uint64
	leaves       map[leafID][]kv.Key // the sorted keys of each Merkle leaf
	trees        map[merkle.ID]*merkle.Tree
	damaged      map[kv.Key]bool
	valueless    map[kv.Key]bool // keys whose large values, stored outside their records, are lost
	suspects     map[leafID]bool
	sources      map[uint16][]kv.NodeID // for each partition, the replicas from which this node must still pull it
	// expected holds the records that this node must recover after its disk was wiped. It is a snapshot of
	// each node's records at the time of the wipe. Once this node has caught up from a peer, it must have
	// every record in that peer's snapshot that it replicates.
	expected map[kv.NodeID]map[kv.Key]kv.Record
	rebuilt  int
	// returns how many keys this node accepts in the next repair request, and how long the sender should wait
	capacity   func() (room int, pause time.Duration)
	pulledKeys int
	streamed   int

	sourcesAreBusy atomic.Bool // whether peers offer this node only the lowest share
	fallback       map[kv.Slot]kv.Record
}

func newNode(c *cluster, id kv.NodeID, view ring.View) *node {
	n := &node{c: c, id: id, view: view, starts: 1, random: rand.New(rand.NewPCG(c.seed, uint64(id)))}
	n.suspects = make(map[leafID]bool)
	n.sources = make(map[uint16][]kv.NodeID)
	n.capacity = func() (int, time.Duration) { return 64, 0 }
	n.segments = segment.NewIndex(n, segment.Limits{})
	n.resetStore()
	n.x = New(Config{
		Self: id, View: n.View, Node: n, Suspects: n, Peers: peers{n}, Mover: n, Budget: budget.New(nil, nil),
		Now: time.Now, Random: n.random.Uint64, Log: zap.NewNop(), ScrubPeriod: time.Hour, RepairLog: repairlog.New(id, kv.NodeID.String),
	})
	n.Responder = NewResponder(ResponderConfig{
		Self: id, View: n.View, Local: n, Fallback: n, Tracker: n, Starts: n.Starts, ScheduleCheck: n.x.ScheduleCheck, NeedsMerge: n.x.NeedsMerge,
	})
	return n
}

// View returns the ring layouts that the node currently knows.
func (n *node) View() ring.View {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.view
}

func (n *node) setView(v ring.View) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.view = v
}

func (n *node) partition(k kv.Key) uint16 { return uint16(n.view.Active()[0].Partition(k.Hash())) }

// owns reports whether the node with the given ID should store a record of key k whose replication factor is
// nmax.
func owns(v ring.View, k kv.Key, nmax uint8, id kv.NodeID) bool {
	return slices.ContainsFunc(v.Active(), func(l *ring.Layout) bool {
		owners := l.Owners(l.Partition(k.Hash()))
		return slices.Contains(owners[:min(int(nmax), len(owners))], id)
	})
}

// The following methods implement the node's in-memory store.

func (n *node) resetStore() {
	n.records = make(map[kv.Key]kv.Record)
	n.digests = make(map[kv.Key]uint64)
	n.leaves = make(map[leafID][]kv.Key)
	n.trees = make(map[merkle.ID]*merkle.Tree)
	n.damaged = make(map[kv.Key]bool)
	n.valueless = make(map[kv.Key]bool)
	n.session++
}

// set replaces a record and updates the Merkle trees. The caller must hold n.commitMu and n.mu. The segment index reads
// the trees, so set releases n.mu while it calls the index.
func (n *node) set(k kv.Key, r kv.Record) {
	before, held := n.records[k]
	change := segment.Change{
		Leaf: segment.LeafID{Partition: n.partition(k), Leaf: k.Leaf()}, Position: []byte(positionOf(k)),
		New: segment.State{Digest: digestOf(k, r), NMax: r.NMax},
	}
	if held && !n.damaged[k] {
		change.Old = segment.State{Digest: n.digests[k], NMax: before.NMax}
	}
	n.runUnlocked(func() { n.segments.BeginCommit([]segment.Change{change}) })
	defer n.runUnlocked(n.segments.EndCommit)
	if held && !n.damaged[k] {
		n.tree(k, before.NMax).Apply(merkle.Removed(merkle.ID{}, k.Leaf(), n.digests[k]))
	}
	if !held {
		id := leafID{n.partition(k), k.Leaf()}
		i, _ := slices.BinarySearchFunc(n.leaves[id], k, kv.Key.Compare)
		n.leaves[id] = slices.Insert(n.leaves[id], i, k)
	}
	delete(n.damaged, k)
	n.records[k], n.digests[k] = r, digestOf(k, r)
	n.tree(k, r.NMax).Apply(merkle.Added(merkle.ID{}, k.Leaf(), n.digests[k]))
}

func (n *node) runUnlocked(fn func()) {
	n.mu.Unlock()
	defer n.mu.Lock()
	fn()
}

func (n *node) tree(k kv.Key, nmax uint8) *merkle.Tree {
	id := merkle.ID{Partition: n.partition(k), NMax: nmax}
	if n.trees[id] == nil {
		n.trees[id] = new(merkle.Tree)
	}
	return n.trees[id]
}

func digestOf(k kv.Key, r kv.Record) uint64 { return kv.Digest(k, kv.AppendRecord(nil, r)) }

// write stores a new value on this node only, and returns the resulting record.
func (n *node) write(k kv.Key, nmax uint8, seen vclock.Clock) kv.Record {
	n.commitMu.Lock()
	defer n.commitMu.Unlock()
	n.mu.Lock()
	defer n.mu.Unlock()
	if !owns(n.view, k, nmax, n.id) {
		n.c.t.Fatalf("the test writes %v with n=%d to node %v, which does not own it", k, nmax, n.id)
	}
	mint := func() vclock.Actor { return vclock.Actor(n.random.Uint64() | 1) }
	r, _ := n.records[k].Put(kv.Sibling{Kind: kv.KindValue, N: nmax}, seen, n.session, mint, time.Time{})
	n.set(k, r)
	return r
}

// merge merges a record from another node. It fails the test if this node does not own the record.
func (n *node) merge(k kv.Key, r kv.Record) {
	n.commitMu.Lock()
	defer n.commitMu.Unlock()
	n.mu.Lock()
	defer n.mu.Unlock()
	if !owns(n.view, k, r.NMax, n.id) {
		n.c.t.Errorf("%v with n_max %d was moved to node %v, which does not own it", k, r.NMax, n.id)
		return
	}
	if n.damaged[k] {
		n.set(k, kv.Record{}.Merge(r)) // merging into an empty record drops Record.Mine, which is private to the sending node
	} else if now := n.records[k]; !now.Covers(r) {
		n.set(k, now.Merge(r))
	}
}

func (n *node) get(k kv.Key) kv.Record {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.damaged[k] {
		return kv.Record{}
	}
	return n.records[k]
}

func (n *node) isDamaged(k kv.Key) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.damaged[k]
}

func (n *node) recordCount() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return len(n.records) - len(n.damaged)
}

// snapshot returns a copy of all undamaged records.
func (n *node) snapshot() map[kv.Key]kv.Record {
	n.mu.Lock()
	defer n.mu.Unlock()
	all := make(map[kv.Key]kv.Record)
	for k, r := range n.records {
		if !n.damaged[k] {
			all[k] = r
		}
	}
	return all
}

// Tree implements [Local].
func (n *node) Tree(partition uint16, least uint8) merkle.Tree {
	n.mu.Lock()
	defer n.mu.Unlock()
	var all merkle.Tree
	for nmax := least; nmax <= kv.MaxN; nmax++ {
		if t := n.trees[merkle.ID{Partition: partition, NMax: nmax}]; t != nil {
			all.Add(t)
		}
	}
	return all
}

// Summary implements [Local].
func (n *node) Summary(partition uint16, least uint8) (merkle.Summary, uint64) {
	all := n.Tree(partition, least)
	return all.Inner(), all.Count()
}

// ScanOutlines implements [Local].
func (n *node) ScanOutlines(partition uint16, first, last uint8, fn func(kv.Key, kv.Record, uint64) error) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	var damage error
	for leaf := int(first); leaf <= int(last); leaf++ {
		for _, k := range n.leaves[leafID{partition, uint8(leaf)}] {
			n.c.scanned.Add(1)
			if n.damaged[k] {
				damage = fmt.Errorf("%v: %w", k, kv.ErrDamaged)
				continue
			}
			if err := fn(k, n.records[k], n.digests[k]); err != nil {
				return err
			}
		}
	}
	return damage
}

// positionOf orders the keys of the tests like [kv.Key.Compare].
func positionOf(k kv.Key) string {
	return k.Bucket + "\x00" + k.Name + "\x00" + string(rune(k.Kind)) + k.Item
}

// ScanSpan implements [Local].
func (n *node) ScanSpan(id segment.LeafID, span segment.Span, fn func(kv.Key, kv.Record, uint64) error) (damage error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	keys := n.leaves[leafID{id.Partition, id.Leaf}]
	keys = keys[sort.Search(len(keys), func(i int) bool { return positionOf(keys[i]) >= span.From }):]
	for _, k := range keys[:sort.Search(len(keys), func(i int) bool { return !span.Contains(positionOf(keys[i])) })] {
		if n.c.scanned.Add(1); n.damaged[k] {
			damage = kv.ErrDamaged
		} else if err := fn(k, n.records[k], n.digests[k]); err != nil {
			return errors.Join(err, damage)
		}
	}
	return damage
}

// Segments implements [Local].
func (n *node) Segments() *segment.Index { return n.segments }

// SumLeaf implements [segment.Source].
func (n *node) SumLeaf(id segment.LeafID) merkle.Leaf { return n.Tree(id.Partition, 0)[id.Leaf] }

// ScanStates implements [segment.Source].
func (n *node) ScanStates(id segment.LeafID, span segment.Span, fn func([]byte, segment.State, int) bool) error {
	err := n.ScanSpan(id, span, func(k kv.Key, r kv.Record, digest uint64) error {
		if !fn([]byte(positionOf(k)), segment.State{Digest: digest, NMax: r.NMax}, k.Size()) {
			return errPageFull
		}
		return nil
	})
	if errors.Is(err, kv.ErrDamaged) {
		return err
	}
	return nil
}

// Lookup implements [Local].
func (n *node) Lookup(_ uint16, k kv.Key) (kv.Record, uint64, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.damaged[k] {
		return kv.Record{}, 0, fmt.Errorf("%v: %w", k, kv.ErrDamaged)
	}
	return n.records[k], digestOf(k, n.records[k]), nil
}

// storeFallback stores a record as a fallback node in a sloppy quorum would, on behalf of the replica target.
func (n *node) storeFallback(target kv.NodeID, k kv.Key, r kv.Record) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.fallback == nil {
		n.fallback = make(map[kv.Slot]kv.Record)
	}
	n.fallback[kv.Slot{Target: target, Partition: n.partition(k), Key: k}] = r
}

// FallbackTargets implements [FallbackStore].
func (n *node) FallbackTargets() []kv.NodeID {
	n.mu.Lock()
	defer n.mu.Unlock()
	out := make([]kv.NodeID, 0, len(n.fallback))
	for slot := range n.fallback {
		out = append(out, slot.Target)
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// ScanFallback implements [FallbackStore].
func (n *node) ScanFallback(target kv.NodeID, partition uint16, after kv.Key, fn func(kv.Key, kv.Record, uint64) error) error {
	n.mu.Lock()
	var keys []kv.Key
	for slot := range n.fallback {
		if slot.Target == target && slot.Partition == partition && slot.Key.Compare(after) > 0 {
			keys = append(keys, slot.Key)
		}
	}
	n.mu.Unlock()
	slices.SortFunc(keys, kv.Key.Compare)
	for _, k := range keys {
		r := n.fallbackRecord(k)
		if err := fn(k, r, digestOf(k, r)); err != nil {
			return err
		}
	}
	return nil
}

// fallbackRecord returns the merge of all records for k that the node stores on behalf of other replicas.
func (n *node) fallbackRecord(k kv.Key) (r kv.Record) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for slot, kept := range n.fallback {
		if slot.Key == k {
			r = r.Merge(kept)
		}
	}
	return r
}

// corruptRecord makes a record unreadable, or deletes it if lost is set. It does not update the Merkle trees.
func (n *node) corruptRecord(k kv.Key, lost bool) {
	// Other nodes can no longer copy the record from n, so remove it from the records that the test expects
	// them to recover.
	for _, o := range n.c.nodes {
		o.mu.Lock()
		delete(o.expected[n.id], k)
		o.mu.Unlock()
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if !lost {
		n.damaged[k] = true
		return
	}
	id := leafID{n.partition(k), k.Leaf()}
	n.leaves[id] = slices.DeleteFunc(n.leaves[id], func(o kv.Key) bool { return o == k })
	delete(n.records, k)
}

// leaf computes a Merkle leaf from the undamaged records. The caller must hold n.mu.
func (n *node) leaf(id leafID, nmax uint8) merkle.Leaf {
	var l merkle.Leaf
	for _, k := range n.leaves[id] {
		if r := n.records[k]; r.NMax == nmax && !n.damaged[k] {
			l = l.Apply(merkle.Added(merkle.ID{}, id.leaf, digestOf(k, r)))
		}
	}
	return l
}

// CheckLeaf implements [LeafChecker].
func (n *node) CheckLeaf(partition uint16, leaf uint8) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	id := leafID{partition, leaf}
	if slices.ContainsFunc(n.leaves[id], func(k kv.Key) bool { return n.damaged[k] }) {
		return kv.ErrDamaged
	}
	for tree, t := range n.trees { // map order does not matter, because every mismatch returns the same error
		if tree.Partition == partition && t[leaf] != n.leaf(id, tree.NMax) {
			return kv.ErrDamaged
		}
	}
	return nil
}

func (n *node) ScrubProgress() float64    { return 0 }
func (n *node) SaveScrubProgress(float64) {}

// CheckFiles implements [LeafChecker].
func (n *node) CheckFiles(time.Duration, func(uint16, uint8)) error { return nil }

// RebuildLeaf implements [LeafChecker].
func (n *node) RebuildLeaf(partition uint16, leaf uint8, done func(error)) error {
	n.commitMu.Lock()
	defer n.commitMu.Unlock()
	defer n.segments.Reset()
	n.mu.Lock()
	defer n.mu.Unlock()
	for tree, t := range n.trees { // the iteration order does not matter
		if tree.Partition == partition {
			t[leaf] = n.leaf(leafID{partition, leaf}, tree.NMax)
		}
	}
	n.rebuilt++
	done(nil)
	return nil
}

// CheckValues implements [ValueChecker]. It pretends that every record has one large value that is stored
// outside it.
func (n *node) CheckValues(partition uint16, leaf uint8, lost func(kv.Key, kv.Version)) (int, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	keys := n.leaves[leafID{partition, leaf}]
	for _, k := range keys {
		if n.valueless[k] {
			lost(k, kv.Version{})
		}
	}
	return len(keys), nil
}

// PullValue implements [ValueChecker].
func (n *node) PullValue(ctx context.Context, from kv.NodeID, key kv.Key, _ kv.Version) error {
	err := n.call(ctx, from, "value", []byte(key.Name), func(other *node) error {
		if other.lacksValue(key) {
			return errNoValue
		}
		return nil
	})
	if err == nil {
		n.setLost(key, false)
	}
	return err
}

var errNoValue = errors.New("the value is lost here, too")

func (n *node) setLost(k kv.Key, lost bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.valueless[k] = lost
}

func (n *node) lacksValue(k kv.Key) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.valueless[k] || n.records[k].Absent()
}

// MarkSuspect implements [SuspectLeaves].
func (n *node) MarkSuspect(partition uint16, leaf uint8) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.suspects[leafID{partition, leaf}] = true
}

// IsSuspect implements [SuspectLeaves].
func (n *node) IsSuspect(partition uint16, leaf uint8) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.suspects[leafID{partition, leaf}]
}

// ClearSuspect implements [SuspectLeaves].
func (n *node) ClearSuspect(partition uint16, leaf uint8) {
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.suspects, leafID{partition, leaf})
}

func (n *node) suspectCount() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return len(n.suspects)
}

// Starts returns the number of times that the node has started.
func (n *node) Starts() uint64 {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.starts
}

// Registered implements [SyncTracker].
func (n *node) Registered() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return !n.unregistered
}

// PendingSources implements [SyncTracker].
func (n *node) PendingSources(partition uint16, owners []kv.NodeID) ([]kv.NodeID, uint64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	left := slices.DeleteFunc(slices.Clone(owners), func(id kv.NodeID) bool { return !slices.Contains(n.sources[partition], id) })
	return left, n.starts
}

// AwaitWrites implements [SyncTracker].
func (n *node) AwaitWrites(context.Context, kv.NodeID, []uint16) error { return nil }

// CopyHomeEpochs implements [SyncTracker].
func (n *node) CopyHomeEpochs(context.Context, kv.NodeID, []uint16) error { return nil }

// RecordMerge implements [SyncTracker]. It fails the test if the node lacks a record that it should have
// merged from source.
func (n *node) RecordMerge(partition uint16, source kv.NodeID, starts, epoch uint64) error {
	if starts != n.c.node(source).Starts() {
		return errors.New("the source has restarted")
	}
	if epoch != n.Starts() {
		return errors.New("the node has lost data again")
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	for k, r := range n.expected[source] {
		if n.partition(k) == partition && owns(n.view, k, r.NMax, n.id) && !n.records[k].Covers(r) {
			n.c.t.Errorf("node %v merged partition %d from %v, but not %v", n.id, partition, source, k)
		}
	}
	n.sources[partition] = slices.DeleteFunc(slices.Clone(n.sources[partition]), func(id kv.NodeID) bool { return id == source })
	return nil
}

// snapshotSources saves the current records of all nodes. When this node later claims to have caught up from
// a peer, the test checks that it has that peer's saved records.
func (n *node) snapshotSources() {
	promised := make(map[kv.NodeID]map[kv.Key]kv.Record)
	for _, o := range n.c.nodes {
		promised[o.id] = o.snapshot()
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.expected = promised
}

// setCapacity sets how the node responds to repair requests: how many keys it accepts in the next one, and
// how long the sender should wait.
func (n *node) setCapacity(room func() (keys int, pause time.Duration)) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.capacity = room
}

func (n *node) currentCapacity() (keys int, pause time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.capacity()
}

// wipeDisk simulates a restart with an empty disk. The node must then merge all of its partitions from the
// other replicas.
func (n *node) wipeDisk() {
	n.commitMu.Lock()
	defer n.commitMu.Unlock()
	defer n.segments.Reset()
	n.snapshotSources()
	// Other nodes can no longer copy anything from n, so the test must not expect them to recover n's
	// records.
	for _, o := range n.c.nodes {
		o.mu.Lock()
		delete(o.expected, n.id)
		o.mu.Unlock()
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.resetStore()
	n.starts++
	for p := range n.view.Partitions() {
		owners := n.view.Owners(ring.Partition(p), kv.MaxN)
		if slices.Contains(owners, n.id) {
			n.sources[uint16(p)] = slices.DeleteFunc(slices.Clone(owners), func(id kv.NodeID) bool { return id == n.id })
		}
	}
}

func (n *node) pendingPartitions() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	open := 0
	for _, left := range n.sources { // only counts, so the iteration order does not matter
		if len(left) > 0 {
			open++
		}
	}
	return open
}
