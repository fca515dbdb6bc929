package reap

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sort"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/reap/pledge"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const partitions = 2

// host is a fake member with an in-memory store.
type host struct {
	id          kv.NodeID
	view        ring.View
	records     map[kv.Slot]kv.Record
	damaged     map[kv.Slot]bool
	number      map[uint16]uint64
	outOfSync   bool
	restoring   bool
	starts      uint64
	links       uint64
	pledges     pledge.Table
	session     uint64
	onRaise     func() // if set, called after a partition's garbage collection round number is raised
	stepErr     error
	maxRemovals int // maximum number of records that one transaction can remove; 0 means no limit
	clock       func() time.Time
	member      *Member
	scans       int
	onScan      func() // if set, called for each scanned record
	scanErr     error
	reapers     []*Reaper // notified of each change
}

func (h *host) View() ring.View { return h.view }

func (h *host) InSync(uint16) bool { return !h.outOfSync }

func (h *host) LinksDigest() uint64 { return h.links }

func (h *host) Restoring() bool { return h.restoring }

func (h *host) StartsDigest([]kv.NodeID) uint64 { return h.starts }

func (h *host) Pledges() pledge.Table { return h.pledges }

func (h *host) Step(_ context.Context, _ bool, fn func(Tx) error) error {
	if h.stepErr != nil {
		return h.stepErr
	}
	before := maps.Clone(h.records)
	err := fn(hostTx{h})
	if h.maxRemovals > 0 && len(before)-len(h.records) > h.maxRemovals {
		h.records = before
		return ErrTooLarge
	}
	return err
}

func (h *host) ReapNumber(partition uint16) uint64 { return h.number[partition] }

// Scan implements [Local]. If the test has set a scan error, Scan returns it after the last record.
func (h *host) Scan(partition uint16, after kv.Key, fn func(kv.Key, kv.Record, uint64) error) error {
	h.scans++
	var found []position
	for slot := range h.records {
		if at := positionOf(slot.Key); slot.Target == 0 && slot.Partition == partition && (after == kv.Key{} || positionOf(after).isBefore(at)) {
			found = append(found, at)
		}
	}
	sort.Slice(found, func(i, j int) bool { return found[i].isBefore(found[j]) })
	for _, at := range found {
		slot := kv.Slot{Partition: partition, Key: at.key}
		if h.onScan != nil {
			h.onScan()
		}
		if err := fn(slot.Key, h.records[slot], digestOf(slot.Key, h.records[slot])); err != nil {
			return err
		}
	}
	return h.scanErr
}

func (h *host) Get(partition uint16, key kv.Key) (kv.Record, error) {
	return hostTx{h}.Get(kv.Slot{Partition: partition, Key: key})
}

type hostTx struct{ *host }

var errDamaged = errors.New("damaged")

func (tx hostTx) Get(slot kv.Slot) (kv.Record, error) {
	if tx.damaged[slot] {
		return kv.Record{}, errDamaged
	}
	return tx.records[slot], nil
}

func (tx hostTx) Put(slot kv.Slot, r kv.Record) {
	old := tx.records[slot]
	tx.records[slot] = r
	if r.Absent() {
		delete(tx.records, slot)
	}
	for _, reaper := range tx.reapers {
		if slot.Target == 0 {
			reaper.NoteCommit(slot.Partition, slot.Key, &old, &r)
		}
	}
}

func (tx hostTx) HintTargets() []kv.NodeID {
	targets := make(map[kv.NodeID]bool)
	for slot := range tx.records {
		if slot.Target != 0 && slot.Target != kv.Quarantine {
			targets[slot.Target] = true
		}
	}
	return slices.Sorted(maps.Keys(targets))
}

func (tx hostTx) HasItems(partition uint16, key kv.Key, kind kv.ItemKind, prefix string) (bool, error) {
	for slot := range tx.records {
		k := slot.Key
		if slot.Partition == partition && k.Own() == key.Own() && k.Kind == kind && strings.HasPrefix(k.Item, prefix) {
			return true, nil
		}
	}
	return false, nil
}

func (tx hostTx) Session() uint64 { return tx.session }

func (tx hostTx) ReapNumber(partition uint16) (uint64, error) { return tx.number[partition], nil }

func (tx hostTx) Raise(partition uint16, to uint64) {
	tx.number[partition] = to
	if tx.onRaise != nil {
		tx.onRaise()
	}
}

// cluster implements [Peers] for a set of hosts, passing each message through its wire encoding.
type cluster struct {
	t           *testing.T
	now         time.Time
	hosts       []*host
	unreachable map[kv.NodeID]bool // hosts that are unreachable
	// The before hook runs ahead of each request's delivery, and the after hook ahead of each reply's return.
	// If a hook returns an error, the message is dropped.
	before, after func(to kv.NodeID, what string) error

	roundTrip time.Duration // how long each call takes; requires virtual time
	mu        sync.Mutex    // serializes the deliveries and their hooks
}

func newCluster(t *testing.T, n int) *cluster {
	t.Helper()
	c := &cluster{t: t, now: noon, unreachable: make(map[kv.NodeID]bool)}
	none := func(kv.NodeID, string) error { return nil }
	c.before, c.after = none, none
	view := viewOf(t, n, partitions)
	for i := range n {
		h := &host{
			id: kv.NodeID(i + 1), view: view, records: make(map[kv.Slot]kv.Record), damaged: make(map[kv.Slot]bool),
			number: make(map[uint16]uint64), clock: func() time.Time { return c.now },
		}
		h.member = NewMember(h, h, func() time.Time { return h.clock() })
		c.hosts = append(c.hosts, h)
	}
	return c
}

func (c *cluster) Connected(id kv.NodeID) bool { return !c.unreachable[id] }

// Reserve keeps no reservations, so that the tests can predict the numbers of rounds.
func (c *cluster) Reserve(_ context.Context, at kv.NodeID, _ map[uint16]uint64) (map[uint16]uint64, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return nil, c.before(at, "reserve")
}

func (c *cluster) RaiseReapNumbers(_ context.Context, at kv.NodeID, _ map[uint16]uint64) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.before(at, "raise")
}

func (c *cluster) ConfirmAll(ctx context.Context, to kv.NodeID, req Requests) (Replies, error) {
	return c.call(ctx, to, "confirm", req, (*Member).ConfirmAll)
}

func (c *cluster) ApplyAll(ctx context.Context, to kv.NodeID, req Requests) (Replies, error) {
	return c.call(ctx, to, "apply", req, (*Member).ApplyAll)
}

func (c *cluster) call(
	ctx context.Context, to kv.NodeID, what string, req Requests, do func(*Member, context.Context, Requests) (Replies, error),
) (Replies, error) {
	if _, ok := ctx.Deadline(); !ok {
		c.t.Errorf("%s without a deadline", what)
	}
	if c.roundTrip > 0 {
		if err := deadline.Sleep(ctx, c.roundTrip); err != nil {
			return nil, err
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if err := c.before(to, what); err != nil {
		return nil, err
	}
	got, err := DecodeRequests(req.Append(nil))
	if err != nil {
		c.t.Error(err)
		return nil, err
	}
	reply, err := do(c.hosts[to-1].member, ctx, got)
	if err != nil {
		return nil, err
	}
	if err := c.after(to, what); err != nil {
		return nil, err
	}
	return DecodeReplies(reply.Append(nil))
}

// newReaper returns a Reaper (tombstone garbage collector) that runs on the partition's first replica, and
// that replica's host.
func (c *cluster) newReaper(partition uint16) (*Reaper, *host) {
	h := c.hosts[c.hosts[0].view.Active()[0].Owners(ring.Partition(partition))[0]-1]
	r := New(Config{
		Self: h.id, Local: h, Peers: c, View: h.View, Starts: h.StartsDigest, Now: func() time.Time { return c.now },
		Pledges: h.Pledges,
		Random:  func() uint64 { return 0 }, Log: zap.NewNop(), RoundTrip: func(kv.NodeID) time.Duration { return c.roundTrip },
	})
	h.reapers = append(h.reapers, r)
	return r, h
}

// keysOf returns n keys that belong to the partition.
func keysOf(v ring.View, partition uint16, n int) []kv.Key {
	var keys []kv.Key
	for i := 0; len(keys) < n; i++ {
		key := kv.Key{Bucket: "b", Name: fmt.Sprintf("k%d", i)}
		if v.Active()[0].Partition(key.Hash()) == ring.Partition(partition) {
			keys = append(keys, key)
		}
	}
	return keys
}

// putAll stores r under all keys on all hosts.
func (c *cluster) putAll(partition uint16, r kv.Record, keys ...kv.Key) {
	for _, h := range c.hosts {
		for _, key := range keys {
			hostTx{h}.Put(kv.Slot{Partition: partition, Key: key}, r)
		}
	}
}

// countRecords counts the records on all hosts, including fallback copies.
func (c *cluster) countRecords() (n int) {
	for _, h := range c.hosts {
		n += len(h.records)
	}
	return n
}

func (hostTx) MarkGap(string, uint16) {}
