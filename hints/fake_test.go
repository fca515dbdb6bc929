package hints

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// These tests run one node with an in-memory store, and fake peers whose behavior each test configures.
const self = kv.NodeID(1)

type world struct {
	t      *testing.T
	log    *Log
	replay *Replayer
	ended  sync.WaitGroup

	mu           sync.Mutex
	missed       map[entryKey]Missed
	slots        map[kv.Slot]kv.Record
	owners       map[uint16][]kv.NodeID
	ownersDigest uint64
	peers        map[kv.NodeID]*peer
	marks        []mark
	busy         error         // if set, SubmitMissed returns this error
	failed       error         // if set, every commit fails with this error
	disk         time.Duration // duration of every commit
	scans        int
	requests     []sentRequest
	seed         uint64
	edits        uint64 // number of hints written
	edited       uint64 // number of hints that had been written when takeWrites was last called
}

// peer configures the behavior of a fake node.
type peer struct {
	down     bool
	err      error
	capacity int               // keys accepted per request; 0 means no limit
	pause    time.Duration     // if nonzero, the peer replies that it is busy and asks for this retry delay
	slow     time.Duration     // duration of every repair request
	distance time.Duration     // the measured round trip
	refuse   func(kv.Key) bool // selects the keys that the peer fails to pull
	holds    map[kv.Key]uint64 // digest of each record that the peer has pulled
	onPull   func(key kv.Key)  // called before each key is pulled
}

type sentRequest struct {
	at       time.Duration // time since the test started
	to       kv.NodeID
	keys     int
	fallback bool
}

var epoch = time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC) // start time of every synctest bubble

// withWorld runs fn in a synctest bubble, with a running Log and Replayer.
func withWorld(t *testing.T, fn func(w *world)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		stop := w.start()
		fn(w)
		stop()
	})
}

func newWorld(t *testing.T) *world {
	t.Helper()
	w := &world{
		t: t, missed: make(map[entryKey]Missed), slots: make(map[kv.Slot]kv.Record),
		owners: make(map[uint16][]kv.NodeID), peers: make(map[kv.NodeID]*peer), ownersDigest: 1,
	}
	w.setOwners(1, 2, 3)
	for i := range 6 {
		w.peers[kv.NodeID(i+1)] = &peer{holds: make(map[kv.Key]uint64)}
	}
	return w
}

// start starts a new Log and Replayer on the existing store, and returns a function that stops them.
func (w *world) start() (stop func()) {
	w.seed++
	random := rand.New(rand.NewPCG(w.seed, 0))
	w.log = NewLog(LogConfig{
		Store: w, Now: time.Now, Log: zap.NewNop(), TargetBytes: 100_000, TotalBytes: 150_000,
		MarkDivergent: func(target kv.NodeID, partition uint16) {
			defer w.lock()()
			w.marks = append(w.marks, mark{target, partition})
		},
	})
	w.replay = NewReplayer(ReplayConfig{
		Self: self, Hints: w.log, Store: w, Fallback: w, Peers: w, Ownership: w, Now: time.Now, Random: random.Uint64, Log: zap.NewNop(),
	})
	ctx, cancel := context.WithCancel(w.t.Context())
	w.ended.Go(func() { w.log.Run(ctx) })
	w.ended.Go(func() { w.replay.Run(ctx) })
	return func() {
		cancel()
		w.ended.Wait()
	}
}

func (w *world) lock() (unlock func()) {
	w.mu.Lock()
	return w.mu.Unlock
}

// peer reconfigures a fake node: it locks w.mu and passes the node's configuration to the callback.
func (w *world) peer(id kv.NodeID, change func(p *peer)) {
	defer w.lock()()
	change(w.peers[id])
}

func key(i int) kv.Key { return kv.Key{Bucket: "b", Name: fmt.Sprintf("k%d", i)} }

func partition(k kv.Key) uint16 { return uint16(k.Hash() % 4) }

// write stores a new version of k with n=3. If target is not 0, it stores the version on behalf of that node,
// as a sloppy write does.
func (w *world) write(target kv.NodeID, k kv.Key) {
	defer w.lock()()
	slot := kv.Slot{Target: target, Partition: partition(k), Key: k}
	mint := func() vclock.Actor { return vclock.Actor(k.Hash() | 1) }
	w.slots[slot], _ = w.slots[slot].Put(kv.Sibling{Kind: kv.KindValue, N: 3}, w.slots[slot].Clock, 1, mint, time.Time{})
}

// miss writes k locally, and records a hint that the replica target missed the write.
func (w *world) miss(target kv.NodeID, k kv.Key) {
	w.write(0, k)
	w.log.Missed(target, partition(k), k)
}

// localDigest returns the digest of this node's record of k. If fallback is set, it first merges in the
// copies that this node holds for other replicas. The caller must hold w.mu.
func (w *world) localDigest(k kv.Key, fallback bool) uint64 {
	var r kv.Record
	for _, target := range []kv.NodeID{0, 2, 3, 4, 5, 6} {
		if target == 0 || fallback {
			r = r.Merge(w.slots[kv.Slot{Target: target, Partition: partition(k), Key: k}])
		}
	}
	return kv.Digest(k, kv.AppendRecord(nil, r))
}

func (w *world) backlog(target kv.NodeID) Backlog {
	for _, o := range w.replay.Stats().Backlogs {
		if o.Target == target {
			return o
		}
	}
	return Backlog{Target: target}
}

// setLimits sets the limits on the size of the hints for one replica and for all replicas.
func (w *world) setLimits(target, total int64) {
	w.log.mu.Lock()
	defer w.log.mu.Unlock()
	w.log.cfg.TargetBytes, w.log.cfg.TotalBytes = target, total
}

func (w *world) slowDisk(d time.Duration) {
	defer w.lock()()
	w.disk = d
}

// setOwners makes the given nodes the replicas of every partition.
func (w *world) setOwners(owners ...kv.NodeID) {
	defer w.lock()()
	for p := range uint16(4) {
		w.owners[p] = owners
	}
	w.ownersDigest++
}

// takeScans returns the number of hint scans since the previous call.
func (w *world) takeScans() int {
	defer w.lock()()
	n := w.scans
	w.scans = 0
	return n
}

// takeWrites returns the number of hints written since the previous call.
func (w *world) takeWrites() uint64 {
	defer w.lock()()
	n := w.edits - w.edited
	w.edited = w.edits
	return n
}

// takeRequests returns the repair requests sent since the previous call.
func (w *world) takeRequests() []sentRequest {
	defer w.lock()()
	list := w.requests
	w.requests = nil
	return list
}

// takeMarks returns the partitions marked for anti-entropy since the previous call.
func (w *world) takeMarks() []mark {
	defer w.lock()()
	list := w.marks
	w.marks = nil
	return list
}

// fallbackCount returns the number of records that are stored on behalf of unreachable replicas.
func (w *world) fallbackCount() (n int) {
	defer w.lock()()
	for slot := range w.slots {
		if slot.Target != 0 {
			n++
		}
	}
	return n
}

// fetched returns the digests of the records that a peer has pulled.
func (w *world) fetched(id kv.NodeID) map[kv.Key]uint64 {
	defer w.lock()()
	return maps.Clone(w.peers[id].holds)
}

// entries returns the stored hints for the replica target, sorted.
func (w *world) entries(target kv.NodeID) (list []Missed) {
	defer w.lock()()
	for _, m := range w.missed {
		if m.Target == target {
			list = append(list, m)
		}
	}
	slices.SortFunc(list, compareMissed)
	return list
}

// The following methods implement the interfaces that the Log and the Replayer use.

func (w *world) SubmitMissed(add, remove []Missed, done func([]bool, error)) error {
	defer w.lock()()
	if w.busy != nil {
		return w.busy
	}
	add, remove = slices.Clone(add), slices.Clone(remove)
	commit := func() {
		unlock := w.lock()
		if err := w.failed; err != nil {
			unlock()
			done(nil, err)
			return
		}
		removed := make([]bool, len(remove))
		for _, m := range add {
			w.edits++
			m.Edition = w.edits
			w.missed[entryKey{m.Target, m.Key}] = m
		}
		for i, m := range remove {
			if now, there := w.missed[entryKey{m.Target, m.Key}]; there && now.Edition == m.Edition {
				delete(w.missed, entryKey{m.Target, m.Key})
				removed[i] = true
			}
		}
		unlock()
		done(removed, nil)
	}
	time.AfterFunc(w.disk, commit)
	return nil
}

func (w *world) ScanMissed(target kv.NodeID, fn func(Missed) error) error {
	entries := w.entries(target)
	w.mu.Lock()
	w.scans++
	w.mu.Unlock()
	for _, m := range entries {
		if err := fn(m); err != nil {
			return err
		}
	}
	return nil
}

func (w *world) MissedTargets() ([]kv.NodeID, error) {
	defer w.lock()()
	ids := make([]kv.NodeID, 0, len(w.missed))
	for _, m := range w.missed {
		ids = append(ids, m.Target)
	}
	slices.Sort(ids)
	return slices.Compact(ids), nil
}

func (w *world) Get(slot kv.Slot) (kv.Record, error) {
	defer w.lock()()
	return w.slots[slot], nil
}

func (w *world) HintTargets() ([]kv.NodeID, error) {
	defer w.lock()()
	var ids []kv.NodeID
	for slot := range w.slots {
		if slot.Target != 0 {
			ids = append(ids, slot.Target)
		}
	}
	slices.Sort(ids)
	return slices.Compact(ids), nil
}

func (w *world) ScanHints(target kv.NodeID, fn func(kv.Slot, kv.Record) error) error {
	w.mu.Lock()
	slots := slices.SortedFunc(maps.Keys(w.slots), func(a, b kv.Slot) int {
		return cmp.Or(cmp.Compare(a.Partition, b.Partition), cmp.Compare(a.Key.Name, b.Key.Name))
	})
	records := maps.Clone(w.slots)
	w.mu.Unlock()
	for _, slot := range slots {
		if slot.Target != target {
			continue
		}
		if err := fn(slot, records[slot]); err != nil {
			return err
		}
	}
	return nil
}

func (w *world) DropHint(slot kv.Slot, digest uint64, done func(error)) error {
	time.AfterFunc(w.disk, func() {
		unlock := w.lock()
		if kv.Digest(slot.Key, kv.AppendRecord(nil, w.slots[slot])) == digest {
			delete(w.slots, slot)
		}
		unlock()
		done(nil)
	})
	return nil
}

func (w *world) Connected(id kv.NodeID) bool {
	defer w.lock()()
	return !w.peers[id].down
}

func (w *world) RequestRepair(ctx context.Context, to, from kv.NodeID, keys []kv.Key, fallback bool) ([]bool, int, time.Duration, error) {
	w.mu.Lock()
	p := *w.peers[to]
	w.requests = append(w.requests, sentRequest{time.Since(epoch), to, len(keys), fallback})
	w.mu.Unlock()
	time.Sleep(p.slow)
	switch {
	case from != self:
		return nil, 0, 0, errors.New("the source must be this node")
	case ctx.Err() != nil || p.down:
		return nil, 0, 0, cmp.Or(ctx.Err(), errors.New("connection lost"))
	case p.err != nil:
		return nil, 0, 0, p.err
	case p.pause > 0:
		return make([]bool, len(keys)), 0, p.pause, nil
	}
	held := make([]bool, len(keys))
	for i, k := range keys {
		if held[i] = p.refuse == nil || !p.refuse(k); held[i] {
			if p.onPull != nil {
				p.onPull(k)
			}
			w.mu.Lock()
			w.peers[to].holds[k] = w.localDigest(k, fallback)
			w.mu.Unlock()
		}
	}
	return held, cmp.Or(p.capacity, 1<<20), 0, nil
}

func (w *world) RoundTrip(id kv.NodeID) time.Duration {
	defer w.lock()()
	return w.peers[id].distance
}

func (w *world) Owners(partition uint16, n int) []kv.NodeID {
	defer w.lock()()
	all := w.owners[partition]
	return slices.Clone(all[:min(n, len(all))])
}

func (w *world) Digest() uint64 {
	defer w.lock()()
	return w.ownersDigest
}
