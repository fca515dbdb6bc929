package coordinator

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// world is a whole cluster in memory. Every node has a coordinator and a replica. The network between them
// encodes all messages, and injects the faults that a test sets. The cluster runs in virtual time.
type world struct {
	t         *testing.T
	nodes     []*node
	inFlight  sync.WaitGroup // requests in flight, including those that their sender has abandoned
	tracker   *dotTracker
	procedure func(ctx context.Context, t *Txn, body []byte) ([]byte, error)
	hasHomes  bool   // all buckets are linearizable: one replica, the home, orders a key's writes
	switched  kv.HLC // when the buckets were switched to linearizable

	// runs a batch of scripts; if nil, the field procedure runs them one at a time
	procedures func(ctx context.Context, t *Txn, bodies [][]byte) ([][]byte, error)

	mu     sync.Mutex
	random *rand.Rand
	skew   time.Duration // added to the wall clock of every node
}

// node is one node of the test cluster.
type node struct {
	*Coordinator
	world *world
	id    kv.NodeID

	lacksHomes   bool      // the node has not learned that the buckets are linearizable
	homesLearned time.Time // when the node learned from another node's request that the buckets are linearizable

	mu         sync.Mutex
	view       ring.View
	session    uint64
	slots      map[kv.Slot]kv.Record
	pending    map[kv.Slot][]uncommitted // the writes that await their commit, oldest first
	writeSeq   int
	blobs      map[blobAt][]byte
	reap       map[uint16]uint64 // the number of the latest tombstone garbage collection, by partition
	epochs     map[uint16]uint64 // in linearizable buckets, the newest leader's term number, by partition
	fault      nodeFault
	faultSince time.Time      // when fault was set
	msgCounts  map[string]int // the number of received messages, by kind
	reports    []string       // the coordinator's reports of stale replicas
}

// uncommitted is a write that awaits its commit. It keeps the previous record, which local reads return until
// then.
type uncommitted struct {
	seq    int
	before kv.Record
}

type blobAt struct {
	slot kv.Slot
	dot  vclock.Dot
}

// nodeFault describes the faults that are injected into a node. The zero value is a healthy node.
type nodeFault struct {
	refused     bool          // connections to the node are refused
	silent      bool          // messages to the node are dropped
	unconnected bool          // like silent, and no connection to the node is established
	slow        time.Duration // delay before each request is served
	slowValue   time.Duration // delay before each request for a large value is served
	loseReply   bool          // requests are served, but the connection breaks before the reply
	recovering  bool          // the node may have lost data, and has not caught up yet
	suspected   bool          // gossip reports the node as dead
	viewFails   bool          // the node fails to store a new cluster view

	queue  time.Duration // delay before the store starts an update
	disk   time.Duration // duration of each commit
	hangs  bool          // during the queue and disk delays, the store reports itself as stalled, not merely busy
	commit error         // returned by every commit
	reject error         // returned by the store instead of accepting an update

	badValue bool // large values, stored outside their records, are delivered corrupted
	noValue  bool // large values, stored outside their records, are missing
}

var errConnRefused = errors.New("connection refused")

var errConnLost = errors.New("connection lost")

// runWorld runs fn on a new cluster of size nodes in virtual time. It then closes the cluster, and checks
// that no goroutine is left.
func runWorld(t *testing.T, size int, fn func(w *world)) {
	t.Helper()
	runWorldSeed(t, size, 1, fn)
}

func runWorldSeed(t *testing.T, size int, seed uint64, fn func(w *world)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, size, seed)
		defer w.close()
		fn(w)
	})
}

func newWorld(t *testing.T, size int, seed uint64) *world {
	t.Helper()
	w := &world{t: t, random: rand.New(rand.NewPCG(seed, seed)), tracker: newDotTracker()}
	members := make([]ring.Member, size)
	for i := range members {
		members[i] = coordtest.Member(i)
	}
	view := coordtest.View(t, coordtest.Layout(t, 1, nil, members...))
	for i := range members {
		w.addNode(members[i].ID, view)
	}
	return w
}

// setDefaultN changes the n of all buckets without a migration. No request may be in progress.
func (w *world) setDefaultN(n int) {
	synctest.Wait()
	for _, o := range w.nodes {
		o.pool.Defaults.N = n
	}
}

// Run implements [Runner] for all nodes.
func (w *world) Run(ctx context.Context, t *Txn, bodies [][]byte) ([][]byte, error) {
	if w.procedures != nil {
		return w.procedures(ctx, t, bodies)
	}
	return oneByOne(w.procedure)(ctx, t, bodies)
}

// oneByOne adapts a function that runs one procedure (script) to the interface for batches. Each call runs
// only the first procedure of the batch.
func oneByOne(procedure func(context.Context, *Txn, []byte) ([]byte, error)) func(context.Context, *Txn, [][]byte) ([][]byte, error) {
	return func(ctx context.Context, t *Txn, bodies [][]byte) ([][]byte, error) {
		reply, err := procedure(ctx, t, bodies[0])
		return [][]byte{reply}, err
	}
}

// addNode starts a node with the given view, and adds it to the cluster.
func (w *world) addNode(id kv.NodeID, view ring.View) *node {
	n := &node{
		world: w, id: id, view: view, session: w.randUint64(),
		slots: make(map[kv.Slot]kv.Record), pending: make(map[kv.Slot][]uncommitted), blobs: make(map[blobAt][]byte),
		reap: make(map[uint16]uint64), epochs: make(map[uint16]uint64), msgCounts: make(map[string]int),
	}
	n.Coordinator = New(Config{
		Self: id, Cluster: n, Replicas: n, Local: n, Repairs: n, Now: w.now, Random: w.randUint64, Log: zap.NewNop(),
		Bucket: func(string) (bucket.Entry, error) {
			b := bucket.Entry{HasHomes: w.hasHomes && !n.lacksHomes}
			b.Last.At = w.switched
			return b, nil
		},
		Defaults: Defaults{N: 3, Timeout: 2 * time.Second}, HeapBytes: fakeHeapBytes,
	}, w)
	w.mu.Lock()
	defer w.mu.Unlock()
	w.nodes = append(w.nodes, n)
	return n
}

// close closes all nodes, and fails the test if that takes any virtual time.
func (w *world) close() {
	w.t.Helper()
	begun := time.Now()
	for _, n := range w.nodes {
		n.Close()
	}
	if took := time.Since(begun); took > 0 {
		w.t.Errorf("Close took %v", took)
	}
	w.inFlight.Wait()
	synctest.Wait()
}

// sleep lets virtual time pass.
func (w *world) sleep(d time.Duration) { time.Sleep(d) }

func (w *world) now() time.Time {
	w.mu.Lock()
	defer w.mu.Unlock()
	return time.Now().Add(w.skew)
}

func (w *world) randUint64() uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.random.Uint64()
}

func (w *world) node(id kv.NodeID) *node {
	w.mu.Lock()
	defer w.mu.Unlock()
	i := slices.IndexFunc(w.nodes, func(n *node) bool { return n.id == id })
	if i < 0 {
		return nil
	}
	return w.nodes[i]
}

// owners returns the key's preference list in the first node's view: first the replicas, then the fallback
// nodes.
func (w *world) owners(key kv.Key) []*node {
	l := w.nodes[0].View().Active()[0]
	ids := l.Owners(l.Partition(key.Hash()))
	list := make([]*node, len(ids))
	for i, id := range ids {
		list[i] = w.node(id)
	}
	return list
}

// countMessages returns how many messages of a kind all nodes together have received.
func (w *world) countMessages(kind string) int {
	total := 0
	for _, n := range w.nodes {
		total += n.received(kind)
	}
	return total
}

func (n *node) received(kind string) int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.msgCounts[kind]
}

// setFault replaces the node's injected faults with f.
func (n *node) setFault(f nodeFault) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.fault, n.faultSince = f, time.Now()
	n.world.tracker.onFault(n.id, f)
}

func (n *node) currentFault() nodeFault {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.fault
}

// restart starts a new session of the node's store, as a restart of the process would.
func (n *node) restart() {
	session := n.world.randUint64()
	n.mu.Lock()
	defer n.mu.Unlock()
	n.session = session
}

func (n *node) name() string { return fmt.Sprintf("n%d", n.id) }

func (n *node) slot(key kv.Key, target kv.NodeID) kv.Slot {
	l := n.View().Active()[0]
	return kv.Slot{Target: target, Partition: uint16(l.Partition(key.Hash())), Key: key}
}

// record returns the node's own record of the key. fallbackRecord returns the record that it keeps for the
// replica target.
func (n *node) record(key kv.Key) kv.Record { return n.fallbackRecord(key, 0) }

func (n *node) fallbackRecord(key kv.Key, target kv.NodeID) kv.Record {
	slot := n.slot(key, target)
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.slots[slot]
}

// The methods below implement the interfaces that the coordinator depends on: message.Cluster, message.Local,
// message.Repairs and message.Replicas.

func (n *node) View() ring.View {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.view
}

func (n *node) Learn(v ring.View) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.fault.viewFails {
		return errors.New("no space left on device")
	}
	merged, err := n.view.Merge(v)
	if err == nil {
		n.view = merged
	}
	return err
}

func (n *node) Alive(id kv.NodeID) bool { return !n.world.node(id).currentFault().suspected }

func (n *node) Connected(id kv.NodeID) bool {
	f := n.world.node(id).currentFault()
	return !f.refused && !f.unconnected
}

func (n *node) Reachable(ctx context.Context, to kv.NodeID) error {
	f := n.world.node(to).currentFault()
	switch {
	case f.refused:
		return errConnRefused
	case f.silent || f.unconnected:
		<-ctx.Done()
		return ctx.Err()
	}
	return sleepCtx(ctx, f.slow)
}

func sleepCtx(ctx context.Context, d time.Duration) error {
	if d == 0 {
		return nil
	}
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (n *node) Assign(req message.AssignRequest) error {
	f := n.currentFault()
	if f.reject != nil {
		return f.reject
	}
	runAfter(f.queue, func() {
		seq, err := n.decide(req, f)
		if err != nil && f.hangs { // even with a hung disk, a real store returns a refusal immediately
			req.Done(err)
			return
		}
		runAfter(f.disk, func() {
			n.commit(seq)
			req.Done(err)
		})
	})
	return nil
}

// commit makes the write with the given sequence number, and all earlier writes, visible to reads, because a
// disk commits in order.
func (n *node) commit(seq int) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for slot, list := range n.pending {
		n.pending[slot] = slices.DeleteFunc(list, func(u uncommitted) bool { return u.seq <= seq })
	}
}

func (n *node) decide(req message.AssignRequest, f nodeFault) (seq int, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.view.Digest() != req.Fence {
		return 0, &message.StaleViewError{View: n.view}
	}
	if err := n.checkEpoch(req.Slots[0].Partition, req.Epoch); err != nil {
		return 0, err
	}
	held := make([]kv.Record, len(req.Slots))
	for i, slot := range req.Slots {
		held[i] = n.slots[slot]
	}
	made, err := req.Decide(message.SlotState{
		Records: held, Session: n.session, Reap: n.reap[req.Slots[0].Partition], InSync: !n.fault.recovering,
	})
	if err != nil {
		return 0, err
	}
	plain := len(req.Slots) == 1 && len(made) == 1
	if plain {
		n.world.tracker.onAssign(n.id, n.view, held[0], made[0].Record)
	}
	if f.commit != nil {
		n.session++
		n.epochs[req.Slots[0].Partition]++
		return 0, f.commit
	}
	n.writeSeq++
	for _, m := range made {
		n.pending[m.Slot] = append(n.pending[m.Slot], uncommitted{n.writeSeq, n.slots[m.Slot]})
		n.storeRecord(m.Slot, m.Record, m.Blobs)
		if plain {
			n.world.tracker.onStore(holder{node: n.id, fallbackFor: m.Slot.Target}, m.Record)
		}
	}
	return n.writeSeq, nil
}

func (n *node) Read(slot kv.Slot) (kv.Record, uint64, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if old := n.pending[slot]; len(old) > 0 {
		return old[0].before, n.reap[slot.Partition], nil
	}
	return n.slots[slot], n.reap[slot.Partition], nil
}

func (n *node) Raise(_ context.Context, partition uint16, to uint64) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.reap[partition] = max(n.reap[partition], to)
	return nil
}

// Kinds implements [message.Local]. It is called from decide, which already holds n.mu.
func (n *node) Kinds(own kv.Slot, over kv.HLC) (kinds []kv.ItemKind, known bool) {
	for _, kind := range message.ItemKinds {
		for slot, r := range n.slots {
			if k := slot.Key; k.Own() == own.Key && k.Kind == kind && slot.Target == 0 && r.Shows(over) {
				kinds = append(kinds, kind)
				break
			}
		}
	}
	return kinds, true
}

func (n *node) HomeEpoch(partition uint16) uint64 {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.epochs[partition]
}

func (n *node) HomesLearnedAt(string) time.Time { return n.homesLearned }

func (n *node) Stalled() time.Duration {
	n.mu.Lock()
	defer n.mu.Unlock()
	if !n.fault.hangs {
		return 0
	}
	return time.Since(n.faultSince)
}

func (n *node) RaiseHomeEpoch(ctx context.Context, partition uint16, to uint64) error {
	if f := n.currentFault(); f.hangs {
		if err := sleepCtx(ctx, f.queue+f.disk); err != nil {
			return err
		}
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.epochs[partition] = max(n.epochs[partition], to)
	return nil
}

// checkEpoch refuses a request from a deposed leader in a linearizable bucket. number is the leader's term
// number. The node remembers the highest that it has seen, and refuses lower ones. The caller must hold n.mu.
func (n *node) checkEpoch(partition uint16, number uint64) error {
	if known := n.epochs[partition]; n.world.hasHomes && number < known {
		return &message.StaleHomeError{Epoch: known}
	}
	n.epochs[partition] = number
	return nil
}

func (n *node) ReportMissed(target kv.NodeID, partition uint16, key kv.Key) {
	n.addReport(fmt.Sprintf("n%d missed %v of %d", target, key, partition))
}

func (n *node) ReportStale(_ context.Context, key kv.Key, width int) {
	n.addReport(fmt.Sprintf("%v differs of %d", key, width))
}

func (n *node) addReport(what string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.reports = append(n.reports, what)
}

// takeReports returns the coordinator's reports of stale replicas since the previous call, sorted.
func (n *node) takeReports() []string {
	n.mu.Lock()
	defer n.mu.Unlock()
	reports := n.reports
	n.reports = nil
	slices.Sort(reports)
	return reports
}

// update performs a read-modify-write of one stored record. apply is called with n.mu held. A failed commit
// starts a new store session, as a restart would; a real store does the same.
func (n *node) update(slot kv.Slot, apply func(old kv.Record, session uint64) (kv.Record, []kv.Blob, error), done func(error)) {
	f := n.currentFault()
	decide := func() error {
		n.mu.Lock()
		defer n.mu.Unlock()
		next, blobs, err := apply(n.slots[slot], n.session)
		if err != nil {
			return err
		}
		if f.commit != nil {
			n.session++
			return f.commit
		}
		n.slots[slot] = next
		n.world.tracker.onStore(holder{node: n.id, fallbackFor: slot.Target}, next)
		for _, b := range blobs {
			n.blobs[blobAt{slot, b.Dot}] = slices.Clone(b.Data)
		}
		return nil
	}
	runAfter(f.queue, func() {
		err := decide()
		runAfter(f.disk, func() { done(err) })
	})
}

func runAfter(d time.Duration, fn func()) {
	if d == 0 {
		fn()
		return
	}
	time.AfterFunc(d, fn)
}

// roundTrip delivers a request to a node, calls serve there, and returns the reply. The request still arrives
// if its sender has given up.
func roundTrip[R any](ctx context.Context, n *node, to kv.NodeID, kind string, serve func(context.Context, *node) (R, error)) (R, error) {
	var none R
	if _, ok := ctx.Deadline(); !ok {
		return none, message.MarkNotRun(errors.New("a call without a deadline"))
	}
	if ctx.Err() != nil {
		return none, message.MarkNotRun(ctx.Err())
	}
	peer := n.world.node(to)
	f := peer.currentFault()
	delay := f.slow
	if kind == "value" {
		delay = max(delay, f.slowValue)
	}
	switch {
	case to == n.id:
		peer.countMessage(kind)
		return serve(ctx, peer)
	case f.refused:
		return none, message.MarkNotRun(errConnRefused)
	case f.silent || f.unconnected:
		<-ctx.Done()
		return none, ctx.Err()
	}
	type result struct {
		reply R
		err   error
	}
	replies := make(chan result, 1)
	n.world.inFlight.Go(func() {
		time.Sleep(delay)
		peer.countMessage(kind)
		reply, err := serve(ctx, peer)
		replies <- result{reply, err}
	})
	select {
	case a := <-replies:
		if f.loseReply {
			return none, errConnLost
		}
		if a.err != nil {
			return none, message.DecodeError(message.AppendError(nil, a.err))
		}
		return a.reply, nil
	case <-ctx.Done():
		return none, ctx.Err()
	}
}

func (n *node) countMessage(kind string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.msgCounts[kind]++
}

func (n *node) Fetch(ctx context.Context, to kv.NodeID, req message.FetchRequest, done func(message.FetchReply, error)) {
	if to == n.id && n.currentFault() == (nodeFault{}) {
		done(n.serveFetch(req))
		return
	}
	req = recode(n.world.t, message.FetchByHome{FetchRequest: req}, message.DecodeFetchByHome).FetchRequest
	n.callAsync(to, func() {
		done(roundTrip(ctx, n, to, "fetch", func(_ context.Context, peer *node) (message.FetchReply, error) {
			got, err := peer.serveFetch(req)
			if err != nil {
				return message.FetchReply{}, err
			}
			return recode(n.world.t, got, message.DecodeFetchReply), nil
		}))
	})
}

func (n *node) FetchAll(ctx context.Context, to kv.NodeID, reqs message.FetchRequests, done func(message.FetchReplies, error)) {
	reqs = recode(n.world.t, reqs, message.DecodeFetchRequests)
	n.callAsync(to, func() {
		done(roundTrip(ctx, n, to, "fetch", func(_ context.Context, peer *node) (got message.FetchReplies, err error) {
			got = make(message.FetchReplies, len(reqs))
			for i, req := range reqs {
				if got[i], err = peer.serveFetch(req.FetchRequest); err != nil {
					return nil, err
				}
			}
			return recode(n.world.t, got, message.DecodeFetchReplies), nil
		}))
	})
}

func (n *node) Store(ctx context.Context, to kv.NodeID, req message.StoreRequest, done func(error)) {
	req = recode(n.world.t, message.StoreByHome{StoreRequest: req}, message.DecodeStoreByHome).StoreRequest
	n.callAsync(to, func() {
		_, err := roundTrip(ctx, n, to, "store", func(ctx context.Context, peer *node) (struct{}, error) {
			return struct{}{}, peer.serveStore(ctx, req)
		})
		done(err)
	})
}

// callAsync runs call in a new goroutine, or inline if it goes to this node.
func (n *node) callAsync(to kv.NodeID, call func()) {
	if to == n.id {
		call()
		return
	}
	n.world.inFlight.Go(call)
}

func (n *node) Value(ctx context.Context, to kv.NodeID, req message.ValueRequest) ([]byte, error) {
	req = recode(n.world.t, req, message.DecodeValueRequest)
	return roundTrip(ctx, n, to, "value", func(_ context.Context, peer *node) ([]byte, error) { return peer.serveValue(req) })
}

// forwardTo asynchronously runs the function do on another node, if that node has the same cluster view as
// the sender.
func forwardTo[R any](
	ctx context.Context, n *node, to kv.NodeID, kind string, f message.Fence, do func(context.Context, *node) (R, error), done func(R, error),
) {
	n.world.inFlight.Go(func() {
		done(roundTrip(ctx, n, to, kind, func(ctx context.Context, peer *node) (none R, err error) {
			if err := peer.checkFence(f); err != nil {
				return none, err
			}
			return do(ctx, peer)
		}))
	})
}

func (n *node) Forward(ctx context.Context, to kv.NodeID, req message.ForwardRequest, done func(PutResult, error)) {
	req = recode(n.world.t, req, message.DecodeForwardRequest)
	forwardTo(ctx, n, to, "forward", req.Fence, func(ctx context.Context, peer *node) (PutResult, error) {
		got, err := fanout.Await(func(done func(PutResult, error)) {
			if !peer.TryServeForward(ctx, req, done) {
				done(peer.ServeForward(ctx, req))
			}
		})
		if err != nil {
			return PutResult{}, err
		}
		return recode(n.world.t, got, message.DecodePutResult), nil
	}, done)
}

func (n *node) ForwardAll(ctx context.Context, to kv.NodeID, all []*message.ForwardRequest, done func(int, PutResult, error)) {
	forwardEach(ctx, n, to, all, done)
}

func forwardEach(ctx context.Context, f message.Forwarder, to kv.NodeID, all []*message.ForwardRequest, done func(int, PutResult, error)) {
	for i, req := range all {
		f.Forward(ctx, to, *req, func(result PutResult, err error) { done(i, result, err) })
	}
}

func (n *node) Exact(ctx context.Context, to kv.NodeID, req message.ExactRequest, done func(message.FetchReply, error)) {
	req = recode(n.world.t, req, message.DecodeExactRequest)
	forwardTo(ctx, n, to, "exact", req.Fence, func(ctx context.Context, peer *node) (message.FetchReply, error) {
		got, err := peer.ServeExact(ctx, req)
		return recode(n.world.t, got, message.DecodeFetchReply), err
	}, done)
}

func (n *node) Progress(ctx context.Context, to kv.NodeID, done func(uint64, error)) {
	n.callAsync(to, func() {
		done(roundTrip(ctx, n, to, "probe", func(_ context.Context, peer *node) (uint64, error) { return peer.Coordinator.Progress(), nil }))
	})
}

func (n *node) Item(slot kv.Slot) (kv.Record, bool) {
	r, _, err := n.Read(slot)
	r.Mine = kv.Mine{}
	return r, err == nil
}

// recode encodes and decodes a message, as sending it over the network would.
func recode[M encodable](t *testing.T, m M, decode func([]byte) (M, error)) M {
	t.Helper()
	got, err := decode(m.Append(nil))
	if err != nil {
		t.Errorf("%T does not decode: %v", m, err)
	}
	return got
}

// checkFence returns an error unless this node and the sender of a request have the same cluster view. f is
// the sender's view: a digest, and sometimes the whole view, which this node then adopts first.
func (n *node) checkFence(f message.Fence) error {
	if len(f.Full) > 0 {
		v, err := ring.DecodeView(f.Full)
		if err != nil {
			return err
		}
		if err := n.Learn(v); err != nil {
			return err
		}
	}
	if v := n.View(); v.Digest() != f.Digest {
		return &message.StaleViewError{View: v}
	}
	return nil
}

func (n *node) serveFetch(req message.FetchRequest) (message.FetchReply, error) {
	if err := n.checkFence(req.Fence); err != nil {
		return message.FetchReply{}, err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	var merged kv.Record
	slots := n.slotsOf(req.Key, req.Fallback)
	partition := slots[0].Partition
	if req.Epoch != 0 {
		if err := n.checkEpoch(partition, req.Epoch); err != nil {
			return message.FetchReply{}, err
		}
	}
	if !n.fault.recovering {
		n.reap[partition] = max(n.reap[partition], req.Reap)
	}
	for _, slot := range slots {
		merged = merged.Merge(n.slots[slot])
	}
	merged.Mine = kv.Mine{}
	reply := message.FetchReply{Record: merged, InSync: !n.fault.recovering, Reap: n.reap[partition]}
	if req.ItemQuery != nil {
		reply.ItemResult = n.queryItems(slots[0], req.ItemQuery)
		if n.world.hasHomes && req.WantsLogSummary() {
			log := n.slots[n.slotsOf(req.Key.Log(), false)[0]]
			reply.ItemResult.Items = append(reply.ItemResult.Items, kv.LogSummary(req.Key, log, log))
		}
	}
	if !req.Fallback && !merged.Absent() {
		reply.Digest = kv.Digest(req.Key, kv.AppendRecord(nil, merged))
	}
	if reply.Same = req.KnownDigest != 0 && req.KnownDigest == reply.Digest; reply.Same {
		reply.Record = kv.Record{}
		n.msgCounts["same"]++
	}
	return reply, nil
}

func (n *node) slotsOf(key kv.Key, fallback bool) []kv.Slot {
	l := n.view.Active()[0]
	own := kv.Slot{Partition: uint16(l.Partition(key.Hash())), Key: key}
	list := []kv.Slot{own}
	if fallback {
		for _, target := range l.Owners(l.Partition(key.Hash())) {
			list = append(list, kv.Slot{Target: target, Partition: own.Partition, Key: key})
		}
	}
	return list
}

func (n *node) serveValue(req message.ValueRequest) ([]byte, error) {
	if err := n.checkFence(req.Fence); err != nil {
		return nil, err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, slot := range n.slotsOf(req.Key, req.Fallback) {
		data, ok := n.blobs[blobAt{slot, req.Dot}]
		if !ok || n.fault.noValue || !n.slots[slot].Holds(req.Dot) {
			continue
		}
		data = slices.Clone(data)
		if n.fault.badValue {
			data[0]++
		}
		return data, nil
	}
	return nil, errors.New("no such value")
}

func (n *node) serveStore(ctx context.Context, req message.StoreRequest) error {
	if err := n.checkFence(req.Fence); err != nil {
		return err
	}
	incoming, err := kv.DecodeRecord(req.Record)
	if err != nil {
		return err
	}
	owner := n.id
	if req.Target != 0 {
		owner = req.Target
	}
	if !n.mayHold(req.Key, owner, int(incoming.NMax)) {
		return message.ErrNotOwner
	}
	if f := n.currentFault(); f.reject != nil {
		return f.reject
	}
	n.mu.Lock()
	err = n.checkEpoch(n.slotsOf(req.Key, false)[0].Partition, req.Epoch)
	n.mu.Unlock()
	if err != nil {
		return err
	}
	if req.Extra != nil {
		return n.storeAtomically(req)
	}
	stored := make(chan error, 1)
	n.update(n.slot(req.Key, req.Target), func(old kv.Record, _ uint64) (kv.Record, []kv.Blob, error) {
		if n.view.Digest() != req.Fence.Digest {
			return kv.Record{}, nil, &message.StaleViewError{View: n.view}
		}
		if known := n.reap[n.slotsOf(req.Key, false)[0].Partition]; req.Reap < known {
			return kv.Record{}, nil, &message.StaleReapError{Number: known}
		}
		next := old.Merge(incoming)
		missing := new(message.MissingBlobsError)
		for _, v := range next.Live {
			if v.Value.External && !old.Holds(v.Dot) && !slices.ContainsFunc(req.Blobs, func(b kv.Blob) bool { return b.Dot == v.Dot }) {
				missing.Dots = append(missing.Dots, v.Dot)
			}
		}
		if len(missing.Dots) > 0 {
			return kv.Record{}, nil, missing
		}
		return next, req.Blobs, nil
	}, func(err error) { stored <- err })
	select {
	case err := <-stored:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (n *node) mayHold(key kv.Key, owner kv.NodeID, width int) bool {
	v := n.View()
	return v.Owns(owner, v.Partition(key.Hash()), width)
}

// encodable is a message that can be sent between nodes.
type encodable interface{ Append(dst []byte) []byte }
