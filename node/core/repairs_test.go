package core

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/peer"
	"github.com/starling-kv/starling/node/replica"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/node/transport/transporttest"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// testNode is the part of a node that repairs use: the store, the replica and the peer protocol.
type testNode struct {
	*replica.Replica

	store  *storage.Store
	engine engine.Engine
	client *peer.Client
	ledger *fakeLedger
}

// fakeLedger is a fake recovery tracker for a node that has lost no data. A test can mark the node's startup
// as not yet acknowledged, and the replica can mark Merkle tree leaves as damaged.
type fakeLedger struct {
	mu           sync.Mutex
	unregistered bool
	suspect      map[[2]int]bool
}

func (d *fakeLedger) Registered() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return !d.unregistered
}

func (d *fakeLedger) InSync(uint16, []kv.NodeID) bool { return true }

func (d *fakeLedger) BeforeUnsynced() error { return nil }

func (d *fakeLedger) IsSuspect(partition uint16, leaf uint8) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.suspect[[2]int{int(partition), int(leaf)}]
}

func (d *fakeLedger) SuspectCount() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return len(d.suspect)
}

func (d *fakeLedger) MarkSuspect(partition uint16, leaf uint8) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.suspect[[2]int{int(partition), int(leaf)}] = true
}

// testCluster is a set of test nodes that share one fixed ring layout.
type testCluster struct {
	t     testing.TB
	view  ring.View
	nodes []*testNode
	ctx   context.Context //nolint:containedctx // shared by all calls of a test
}

// View and Learn implement [peer.Views].
func (m *testCluster) View() ring.View { return m.view }

func (m *testCluster) Learn(ring.View) error { return errors.New("there is no other view") }

// newTestCluster starts a cluster with a single partition, of which every node is a replica.
func newTestCluster(tb testing.TB, size int) *testCluster {
	tb.Helper()
	members := make([]ring.Member, size)
	for i := range members {
		name := string(rune('a' + i))
		members[i] = ring.Member{ID: kv.NodeID(i + 1), Name: name, Address: name + ":1", Weight: 1}
	}
	l, err := ring.Compute(ring.ClusterID{7}, 1, members, 1, nil)
	if err != nil {
		tb.Fatal(err)
	}
	m := &testCluster{t: tb, nodes: make([]*testNode, size)}
	if m.view, err = (ring.View{}).With(l); err != nil {
		tb.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(tb.Context(), 20*time.Second)
	tb.Cleanup(cancel)
	m.ctx = ctx
	net := transporttest.NewNetwork()
	for i := range m.nodes {
		m.nodes[i] = m.startNode(net, kv.NodeID(i+1))
	}
	return m
}

func (m *testCluster) startNode(net *transporttest.Network, id kv.NodeID) *testNode {
	m.t.Helper()
	random := rand.New(rand.NewPCG(1, uint64(id)))
	n := &testNode{engine: memory.New().Open(), ledger: &fakeLedger{suspect: make(map[[2]int]bool)}}
	var err error
	if n.store, err = storage.Open(n.engine, storage.Options{Random: random.Uint64, Now: time.Now}); err != nil {
		m.t.Fatal(err)
	}
	n.Replica, err = replica.New(replica.Config{
		Self: id, Store: n.store, View: m.View, PendingView: m.View, Sync: true, Tracker: n.ledger, ScheduleCheck: func(uint16, uint8) {},
		Log: zap.NewNop(),
	})
	if err != nil {
		m.t.Fatal(err)
	}
	var early deferredHandler
	end := net.Join(id, &early)
	n.client = peer.NewClient(peer.Config{
		Self: id, Local: n.Replica, Merger: n.Replica, Views: m, Transport: end,
		Member: func(id kv.NodeID) bool { _, is := m.View().Member(id); return is },
	})
	server := peer.NewServer(peer.Handlers{Replica: n.Replica, Learn: m.Learn, Source: n.Replica, Repairer: n.client})
	early.server.Store(server)
	m.t.Cleanup(func() {
		err := end.Close()
		server.Wait()
		if err := errors.Join(err, n.store.Close()); err != nil {
			m.t.Error(err)
		}
	})
	return n
}

// putValue stores a record with one value of the given size on one node, as a coordinator would, and returns
// the record.
func (m *testCluster) putValue(at *testNode, key kv.Key, actor, size int, reap uint64) kv.Record {
	m.t.Helper()
	value := bytes.Repeat([]byte{byte(actor)}, size)
	s := kv.Sibling{Kind: kv.KindValue, N: 3, Length: uint64(size), Checksum: kv.Checksum(value), Inline: value}
	if size > kv.InlineLimit {
		s.External, s.Inline = true, nil
	}
	rec, dot := kv.Record{NMax: 3}.Put(s, nil, 1, func() vclock.Actor { return vclock.Actor(actor) }, time.Time{})
	req := message.StoreRequest{Fence: message.Fence{Digest: m.view.Digest()}, Key: key, Reap: reap, Record: kv.AppendRecord(nil, rec)}
	if s.External {
		req.Blobs = []kv.Blob{{Dot: dot, Data: value}}
	}
	done := make(chan error, 1)
	at.Store(req, func(err error) { done <- err })
	if err := <-done; err != nil {
		m.t.Fatal(err)
	}
	return rec
}

// dumpKey returns a node's record of a key and its values, in a canonical encoding for comparison.
func (m *testCluster) dumpKey(at *testNode, key kv.Key) string {
	m.t.Helper()
	rec, _, err := at.Inspect(key)
	if err != nil {
		m.t.Fatal(err)
	}
	rec.Mine = kv.Mine{}
	all := kv.AppendRecord(nil, rec)
	for _, v := range rec.Live {
		b, err := at.ValueOf(key, 0, v)
		if err != nil {
			m.t.Fatal(err)
		}
		all = append(all, b...)
	}
	return string(all)
}

func (m *testCluster) checkEqual(a, b *testNode, keys ...kv.Key) {
	m.t.Helper()
	for _, k := range keys {
		if m.dumpKey(a, k) != m.dumpKey(b, k) {
			m.t.Errorf("the nodes differ in %v", k)
		}
	}
}

func numberedKeys(n int) []kv.Key {
	keys := make([]kv.Key, n)
	for i := range keys {
		keys[i] = kv.Key{Bucket: "b", Name: fmt.Sprint("k", i)}
	}
	return keys
}

func allLeaves() []uint8 {
	leaves := make([]uint8, 256)
	for i := range leaves {
		leaves[i] = uint8(i)
	}
	return leaves
}

// An empty node can pull all records of another node, across several pages and including large values that
// are stored outside their records.
func TestPullWholePartition(t *testing.T) {
	m := newTestCluster(t, 3)
	full, empty := m.nodes[0], m.nodes[1]
	keys := numberedKeys(900)
	bytesIn := 0
	for i, k := range keys {
		size := 3000
		if i%50 == 0 {
			size = 20_000
		}
		m.putValue(full, k, i+1, size, 0)
		bytesIn += size
	}
	pulled, err := empty.client.PullLeaves(m.ctx, 1, 0, allLeaves(), kv.Key{})
	records, bytes := pulled.Records, pulled.Bytes
	again, _ := empty.client.PullLeaves(m.ctx, 1, 0, allLeaves(), kv.Key{})
	if pulled.Added != records || again.Records != records || again.Added != 0 {
		t.Errorf("pulled %+v and then %+v: only the first pull should add keys", pulled, again)
	}
	if err != nil || records != len(keys) || bytes < bytesIn || bytes > bytesIn*3/2 {
		t.Errorf("%d records, %d bytes of %d, %v", records, bytes, bytesIn, err)
	}
	m.checkEqual(full, empty, keys...)
	third := m.nodes[2]
	held, err := third.client.Pull(m.ctx, 1, keys, false)
	if err != nil || slices.Contains(held, false) {
		t.Errorf("pull by keys: %v", err)
	}
	m.checkEqual(full, third, keys...)
	if !slices.Equal(full.store.Trees(0), third.store.Trees(0)) || !slices.Equal(full.store.Trees(0), empty.store.Trees(0)) {
		t.Error("the Merkle trees differ")
	}
}

// A node must reject pulled records if the source has missed a round of tombstone garbage collection, because
// they may contain deleted data. Normally the source then adopts the newer round number and sends the records
// again. A source that is still starting must not adopt the number, because its disk may have been rolled
// back. Its records stay rejected.
func TestPullRaisesSourceReapNumber(t *testing.T) {
	keys := numberedKeys(3)
	for _, leaves := range []bool{false, true} {
		for _, unregistered := range []bool{false, true} {
			m := newTestCluster(t, 3)
			source, puller := m.nodes[0], m.nodes[1]
			for i, k := range keys {
				m.putValue(source, k, i+1, 10, 0)
			}
			if err := puller.Raise(m.ctx, 0, 7); err != nil {
				t.Fatal(err)
			}
			source.ledger.unregistered = unregistered
			var held []bool
			var err error
			if leaves {
				_, err = puller.client.PullLeaves(m.ctx, 1, 0, allLeaves(), kv.Key{})
			} else if held, err = puller.client.Pull(m.ctx, 1, keys, false); slices.Contains(held, unregistered) {
				t.Errorf("unregistered %v: held %v", unregistered, held)
			}
			if (err == nil) != (!leaves || !unregistered) {
				t.Errorf("leaves %v, unregistered %v: %v", leaves, unregistered, err)
			}
			if unregistered {
				if rec, _, err := puller.Inspect(keys[0]); source.ReapNumber(0) != 0 || err != nil || !rec.Absent() {
					t.Errorf("leaves %v: the source's reap number is %d, the puller stored %v, %v", leaves, source.ReapNumber(0), rec, err)
				}
				continue
			}
			if source.ReapNumber(0) != 7 {
				t.Errorf("leaves %v: the source's reap number is %d, want 7", leaves, source.ReapNumber(0))
			}
			m.checkEqual(source, puller, keys...)
		}
	}
}

// A node must accept records from a source that is at a later tombstone garbage collection round, because
// they cannot contain data that has already been collected.
func TestPullFromHigherReapNumber(t *testing.T) {
	m := newTestCluster(t, 3)
	source, puller := m.nodes[0], m.nodes[1]
	keys := numberedKeys(3)
	if err := source.Raise(m.ctx, 0, 7); err != nil {
		t.Fatal(err)
	}
	for i, k := range keys {
		m.putValue(source, k, i+1, 10, 7)
	}
	held, err := puller.client.Pull(m.ctx, 1, keys, false)
	if err != nil || slices.Contains(held, false) || puller.ReapNumber(0) != 0 {
		t.Errorf("held %v, number %d, %v", held, puller.ReapNumber(0), err)
	}
	m.checkEqual(source, puller, keys...)
}

// A pull replaces a record that is corrupt on disk with another node's copy.
func TestPullRepairsCorruptRecord(t *testing.T) {
	m := newTestCluster(t, 3)
	source, puller := m.nodes[0], m.nodes[1]
	key := numberedKeys(1)[0]
	for _, at := range []*testNode{source, puller} {
		m.putValue(at, key, 1, 10_000, 0)
	}
	m.putValue(source, key, 2, 10, 0)
	m.corruptRecord(puller, key)
	if _, _, err := puller.Inspect(key); !errors.Is(err, storage.ErrCorrupt) {
		t.Fatal(err)
	}
	if held, err := puller.client.Pull(m.ctx, 1, []kv.Key{key}, false); err != nil || !held[0] {
		t.Fatal(held, err)
	}
	m.checkEqual(source, puller, key)
	if err := puller.store.CheckLeaf(0, key.Leaf()); err != nil {
		t.Error(err)
	}
	if !puller.ledger.IsSuspect(0, key.Leaf()) {
		t.Error("the leaf of the corrupt record is not marked as suspect")
	}
	// When the source's record is corrupt, the pull must not report the key as up to date.
	m.corruptRecord(source, key)
	if held, err := puller.client.Pull(m.ctx, 1, []kv.Key{key}, false); err != nil || held[0] {
		t.Errorf("held %v, %v", held, err)
	}
	if _, err := puller.client.PullLeaves(m.ctx, 1, 0, []uint8{key.Leaf()}, kv.Key{}); err == nil {
		t.Error("pulling a leaf with a corrupt record succeeded")
	}
}

// A large value that is missing from the disk is fetched from another node that holds it.
func TestPullValue(t *testing.T) {
	m := newTestCluster(t, 3)
	whole, broken := m.nodes[0], m.nodes[1]
	key := numberedKeys(1)[0]
	for _, at := range []*testNode{whole, broken} {
		m.putValue(at, key, 1, 10_000, 0)
	}
	held, _, err := whole.Inspect(key)
	if err != nil {
		t.Fatal(err)
	}
	m.dropExternalValues(broken)
	lost := func() (dots []vclock.Dot) {
		_, err := broken.store.CheckValues(0, key.Leaf(), func(_ kv.Key, v kv.Version) { dots = append(dots, v.Dot) })
		if err != nil {
			t.Error(err)
		}
		return dots
	}
	if got := lost(); len(got) != 1 {
		t.Fatalf("lost values: %v, want one", got)
	}
	v := held.Live[0]
	for _, id := range []kv.NodeID{2, 3} { // neither can supply the value: node 2 is the damaged node itself, and node 3 is empty
		if err := broken.client.PullValue(m.ctx, id, key, v); err == nil || len(lost()) != 1 {
			t.Errorf("node %v supplied a value that it does not hold", id)
		}
	}
	if err := broken.client.PullValue(m.ctx, 1, key, v); err != nil || len(lost()) != 0 {
		t.Errorf("PullValue: %v; lost values: %v", err, lost())
	}
	m.checkEqual(whole, broken, key)
}

// dropExternalValues deletes all values that are stored outside their records from a node's disk.
func (m *testCluster) dropExternalValues(at *testNode) {
	m.t.Helper()
	var batch engine.Batch
	err := at.engine.Scan([]byte{'v'}, []byte{'w'}, func(k, _ []byte) error {
		batch.Delete(k)
		return nil
	})
	if err := errors.Join(err, at.engine.Commit(&batch, true)); err != nil {
		m.t.Fatal(err)
	}
}

// corruptRecord flips a bit in the stored record of a key.
func (m *testCluster) corruptRecord(at *testNode, key kv.Key) {
	m.t.Helper()
	var batch engine.Batch
	err := at.engine.Scan([]byte{'r'}, []byte{'s'}, func(k, v []byte) error {
		if bytes.HasSuffix(k, []byte(key.Bucket+key.Name)) {
			v = bytes.Clone(v)
			v[len(v)/2] ^= 1
			batch.Set(bytes.Clone(k), v)
		}
		return nil
	})
	if err == nil {
		err = at.engine.Commit(&batch, true)
	}
	if err != nil || batch.Len() != 1 {
		m.t.Fatal(batch.Len(), err)
	}
}

// isReplica reports whether the node is among the first three replicas of the partition.
func (m *testCluster) isReplica(id kv.NodeID) bool {
	return slices.Contains(m.view.Active()[0].Owners(0)[:3], id)
}

// A repair request makes a node pull keys from the sender or from a third node. The pull can include records
// that the source holds as a fallback for other nodes.
func TestRepairRequests(t *testing.T) {
	m := newTestCluster(t, 4)
	a, b, c := m.nodes[0], m.nodes[1], m.nodes[2]
	keys := numberedKeys(3)
	for i, k := range keys {
		m.putValue(c, k, i+1, 10, 0)
	}
	for _, from := range []kv.NodeID{3, 0} {
		at := map[kv.NodeID]*testNode{3: a, 0: c}[from]
		held, room, _, err := at.client.RequestRepair(m.ctx, 2, from, keys, false)
		if err != nil || slices.Contains(held, false) || room == 0 {
			t.Errorf("from %v: held %v, room %d, %v", from, held, room, err)
		}
	}
	m.checkEqual(b, c, keys...)
	key := kv.Key{Bucket: "b", Name: "hinted"}
	rec := m.putValue(a, key, 9, 10, 0)
	done := make(chan error, 1)
	hint := message.StoreRequest{
		Fence: message.Fence{Digest: m.view.Digest()}, Key: key, Target: m.view.Active()[0].Owners(0)[0], Record: kv.AppendRecord(nil, rec),
	}
	c.Store(hint, func(err error) { done <- err })
	if err := <-done; err != nil {
		t.Fatal(err)
	}
	for _, fallback := range []bool{false, true} {
		held, _, _, err := c.client.RequestRepair(m.ctx, 2, 0, []kv.Key{key}, fallback)
		rec, _, holdsErr := b.Inspect(key)
		if err := errors.Join(err, holdsErr); err != nil || !held[0] || rec.Absent() == fallback {
			t.Errorf("fallback %v: held %v, error %v, stored record %v", fallback, held, err, rec)
		}
	}
	// A node may hold a copy as a fallback node in a sloppy quorum, and also be a replica of the key. Pulling
	// from itself merges that copy into its own data.
	if held, _, _, err := c.client.RequestRepair(m.ctx, 3, 3, []kv.Key{key}, true); err != nil || !held[0] == m.isReplica(3) {
		t.Errorf("pull from itself: held %v, %v", held, err)
	}
}

// In a linearizable bucket, one replica leads each partition for a term called an epoch. A member must learn
// the latest epoch before it agrees to garbage-collect tombstones. A deposed leader that did not know this
// epoch could resume writing from stale data once the newer records were gone.
func TestReapingRaisesEpochs(t *testing.T) {
	m := newTestCluster(t, 2)
	reaper, member := m.nodes[0], m.nodes[1]
	if err := reaper.RaiseHomeEpoch(m.ctx, 0, 7); err != nil {
		t.Fatal(err)
	}
	peers := reapPeers{Client: reaper.client, self: 1, epochOf: reaper.HomeEpoch, sentEpochs: new(sync.Map)}
	// Confirm must send the epoch to the member before it sends the request. The request itself fails on
	// these test nodes, so ignore the result.
	_, _ = peers.ConfirmAll(m.ctx, 2, reap.Requests{{}})
	if epoch := member.HomeEpoch(0); epoch != 7 {
		t.Errorf("the member knows epoch %d, want 7", epoch)
	}
	// A member that has restarted may have lost the epoch that it was sent.
	if err := reaper.RaiseHomeEpoch(m.ctx, 0, 8); err != nil {
		t.Fatal(err)
	}
	peers.sentEpochs.Store(memberPartition{member: 2}, sentEpoch{epoch: 8, starts: 1})
	_, _ = peers.ConfirmAll(m.ctx, 2, reap.Requests{{Starts: 2}})
	if epoch := member.HomeEpoch(0); epoch != 8 {
		t.Errorf("after a restart, the member knows epoch %d, want 8", epoch)
	}
}

func TestLargeLeafIsPulledInSeveralCalls(t *testing.T) {
	m := newTestCluster(t, 3)
	full, empty, hash := m.nodes[0], m.nodes[1], kv.Key{Bucket: "b", Name: "large"}
	const fields = 2000
	for i, k := range numberedKeys(fields) {
		m.putValue(full, hash.Of(kv.ItemHash, k.Name), i+1, 3000, 0)
	}
	first, err := empty.client.PullLeaves(m.ctx, 1, 0, []uint8{hash.Leaf()}, kv.Key{})
	if err != nil || first.Records == fields {
		t.Fatalf("the first call pulled %+v: %v", first, err)
	}
	rest, err := empty.client.PullLeaves(m.ctx, 1, 0, []uint8{hash.Leaf()}, first.Next)
	if err != nil || rest.Next != (kv.Key{}) || first.Records+rest.Records != fields || full.store.Tree(0, 0) != empty.store.Tree(0, 0) {
		t.Errorf("pulled %+v and then %+v: %v", first, rest, err)
	}
}
