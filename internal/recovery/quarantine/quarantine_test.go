package quarantine

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// record returns a record that actor 1 has overwritten count times, with replication factor n.
func record(count int, n uint8) (r kv.Record) {
	for range count {
		r, _ = r.Put(kv.Sibling{Kind: kv.KindValue, N: n}, r.Clock, 1, func() vclock.Actor { return 1 }, time.Time{})
	}
	return r
}

// errDisk is the error of a failing fake disk.
var errDisk = errors.New("the disk broke down")

// fakeMetadata is an in-memory [MetadataStore]. Its updates fail while broken is set.
type fakeMetadata struct {
	of     map[string][]byte
	broken bool
}

// Get implements [MetadataStore].
func (f *fakeMetadata) Get(name string) ([]byte, error) { return f.of[name], nil }

// Update implements [MetadataStore].
func (f *fakeMetadata) Update(name string, fn func([]byte) ([]byte, error)) error {
	next, err := fn(f.of[name])
	switch {
	case err != nil:
		return err
	case f.broken:
		return errDisk
	case next == nil:
		delete(f.of, name)
	default:
		f.of[name] = next
	}
	return nil
}

// Scan implements [MetadataStore].
func (f *fakeMetadata) Scan(prefix string, fn func(string, []byte) error) error {
	for _, name := range slices.Sorted(maps.Keys(f.of)) {
		if !strings.HasPrefix(name, prefix) {
			continue
		}
		if err := fn(name, f.of[name]); err != nil {
			return err
		}
	}
	return nil
}

// fakeRecords is an in-memory implementation of [Records].
type fakeRecords struct {
	records map[kv.Slot]kv.Record
	numbers map[uint16]uint64
	batches []int
	fail    int // MoveToQuarantine fails after this many batches; -1 means never
}

func newFakeRecords() *fakeRecords {
	return &fakeRecords{records: make(map[kv.Slot]kv.Record), numbers: make(map[uint16]uint64), fail: -1}
}

// slots returns the slots for which want returns true, in storage order.
func (s *fakeRecords) slots(want func(kv.Slot) bool) []kv.Slot {
	all := slices.DeleteFunc(slices.Collect(maps.Keys(s.records)), func(slot kv.Slot) bool { return !want(slot) })
	slices.SortFunc(all, func(a, b kv.Slot) int {
		return cmp.Or(cmp.Compare(a.Target, b.Target), cmp.Compare(a.Partition, b.Partition), cmp.Compare(a.Key.Name, b.Key.Name))
	})
	return all
}

// ScanActive implements [Records].
func (s *fakeRecords) ScanActive(fn func(kv.Slot) error) error {
	for _, slot := range s.slots(func(slot kv.Slot) bool { return slot.Target != kv.Quarantine }) {
		if err := fn(slot); err != nil {
			return err
		}
	}
	return nil
}

// MoveToQuarantine implements [Records].
func (s *fakeRecords) MoveToQuarantine(_ context.Context, slots []kv.Slot) error {
	if len(s.batches) == s.fail {
		return errDisk
	}
	s.batches = append(s.batches, len(slots))
	for _, slot := range slots {
		away := slot
		away.Target = kv.Quarantine
		s.records[away] = s.records[away].Merge(s.records[slot])
		delete(s.records, slot)
	}
	return nil
}

// Get implements [Records].
func (s *fakeRecords) Get(slot kv.Slot) (kv.Record, error) { return s.records[slot], nil }

// Value implements [Records].
func (*fakeRecords) Value(_ kv.Slot, v kv.Version) ([]byte, error) { return v.Value.Inline, nil }

// Scan implements [Records].
func (s *fakeRecords) Scan(partition uint16, fn func(kv.Key, kv.Record) error) error {
	return s.ScanAfter(kv.Slot{}, func(slot kv.Slot, r kv.Record) error {
		if slot.Partition != partition {
			return nil
		}
		return fn(slot.Key, r)
	})
}

// ScanAfter implements [Records], but always starts at the first record.
func (s *fakeRecords) ScanAfter(_ kv.Slot, fn func(kv.Slot, kv.Record) error) error {
	for _, slot := range s.slots(func(slot kv.Slot) bool { return slot.Target == kv.Quarantine }) {
		if err := fn(slot, s.records[slot]); err != nil {
			return err
		}
	}
	return nil
}

// Discard implements [Records].
func (s *fakeRecords) Discard(_ context.Context, slot kv.Slot, _ uint64) error {
	delete(s.records, slot)
	return nil
}

// Decide implements [Records].
func (s *fakeRecords) Decide(
	_ context.Context, partition uint16, keys []kv.Key, decide func(_ int, _, _ kv.Record, _ uint64) Verdict,
) ([]Verdict, error) {
	verdicts := make([]Verdict, len(keys))
	for i, key := range keys {
		own := kv.Slot{Partition: partition, Key: key}
		away := kv.Slot{Target: kv.Quarantine, Partition: partition, Key: key}
		verdicts[i] = decide(i, s.records[away], s.records[own], s.numbers[partition])
		if verdicts[i] == Restore {
			s.records[own] = s.records[own].Merge(s.records[away])
		}
		if verdicts[i] != Keep {
			delete(s.records, away)
		}
	}
	return verdicts, nil
}

// ReapNumber implements [Records].
func (s *fakeRecords) ReapNumber(partition uint16) uint64 { return s.numbers[partition] }

// put stores a record that was written count times.
func (s *fakeRecords) put(target kv.NodeID, partition uint16, name string, count int, n uint8) {
	s.records[kv.Slot{Target: target, Partition: partition, Key: kv.Key{Bucket: "b", Name: name}}] = record(count, n)
}

// expectSlots checks where a key is stored. Each target is the Slot.Target of one expected copy: 0 for the
// node's own copy, kv.Quarantine, or the replica for which the copy is a hint.
func (s *fakeRecords) expectSlots(t *testing.T, name string, targets ...kv.NodeID) {
	t.Helper()
	got := s.slots(func(slot kv.Slot) bool { return slot.Key.Name == name })
	if !slices.EqualFunc(got, targets, func(slot kv.Slot, id kv.NodeID) bool { return slot.Target == id }) {
		t.Errorf("%s is held in %v, want it held for %v", name, got, targets)
	}
}

// syncedTracker is a [SyncTracker] for a node that has caught up after its only data loss.
type syncedTracker struct{}

// Registered implements [SyncTracker].
func (syncedTracker) Registered() bool { return true }

// PendingSources implements [SyncTracker].
func (syncedTracker) PendingSources(uint16, []kv.NodeID) (missing []kv.NodeID, epoch uint64) {
	return nil, 1
}

// newTestQuarantine returns the Quarantine of node 1, which is the last of the three owners of every
// partition.
func newTestQuarantine(s *fakeRecords) (*Quarantine, *fakeMetadata) {
	f := &fakeMetadata{of: make(map[string][]byte)}
	return New(Config{
		Self: 1, Records: s, Metadata: f, Tracker: syncedTracker{}, Now: time.Now, Log: zap.NewNop(),
		LastWriteWins: func(string) bool { return false }, IsLinked: func(string) bool { return false },
		Owners: func(_ uint16, n int) []kv.NodeID { return []kv.NodeID{3, 2, 1}[:min(n, 3)] },
	}), f
}

// TestQuarantineAndRelease quarantines all records of a disk, including hints. After simulated merges from
// other replicas, it checks that each record is correctly dropped, merged back or kept.
func TestQuarantineAndRelease(t *testing.T) {
	s := newFakeRecords()
	q, f := newTestQuarantine(s)
	const last, other = 4, 5
	s.numbers = map[uint16]uint64{last: 5, other: 6}
	for i := range 3 * batchLen {
		s.put(0, other, fmt.Sprint("many ", i), 1, 3)
	}
	s.put(0, last, "seen", 2, 3)
	s.put(0, last, "new", 2, 3)
	s.put(2, last, "new", 3, 3)
	s.put(0, last, "replaced here", 1, 3)
	s.put(2, last, "held for another", 1, 1) // a key with n=1 whose only replica is another node

	moved, err := q.QuarantineAll(t.Context())
	if err != nil || moved != 3*batchLen+5 || slices.Max(s.batches) > batchLen {
		t.Fatalf("moved %d in %v, %v", moved, s.batches, err)
	}
	if left := s.slots(func(slot kv.Slot) bool { return slot.Target != kv.Quarantine }); len(left) > 0 {
		t.Fatalf("left where it was: %v", left)
	}
	if got, err := listPartitions(f); err != nil || !slices.Equal(got, []uint16{last, other}) {
		t.Errorf("partitions in quarantine: %v, %v", got, err)
	}

	s.put(0, last, "seen", 3, 3)
	s.put(0, last, "replaced here", 1, 3)
	got, err := q.releasePartition(t.Context(), last)
	if want := (releaseCount{dropped: 2, restored: 1, kept: 1}); err != nil || got != want {
		t.Errorf("released %+v, %v; want %+v", got, err, want)
	}
	s.expectSlots(t, "seen", 0)
	s.expectSlots(t, "replaced here", 0)
	s.expectSlots(t, "new", 0)
	s.expectSlots(t, "held for another", kv.Quarantine)
	if r := s.records[kv.Slot{Partition: last, Key: kv.Key{Bucket: "b", Name: "new"}}]; len(r.Live) != 1 || r.Live[0].Dot.Counter != 3 {
		t.Errorf("restored %+v, want record and hint merged", r)
	}

	s.numbers[other]++ // simulate a round of tombstone garbage collection in the other partition
	got, err = q.releasePartition(t.Context(), other)
	if want := (releaseCount{kept: 3 * batchLen}); err != nil || got != want {
		t.Errorf("released %+v, %v; want %+v", got, err, want)
	}
}

// TestReleaseEnds checks that a partition's metadata is deleted once its quarantine is empty, and that a
// second review does nothing.
func TestReleaseEnds(t *testing.T) {
	s := newFakeRecords()
	q, f := newTestQuarantine(s)
	s.put(0, 4, "k", 1, 3)
	if _, err := q.QuarantineAll(t.Context()); err != nil {
		t.Fatal(err)
	}
	for _, want := range []releaseCount{{restored: 1}, {}} {
		if got, err := q.releasePartition(t.Context(), 4); err != nil || got != want {
			t.Errorf("released %+v, %v; want %+v", got, err, want)
		}
		if got, err := listPartitions(f); err != nil || len(got) > 0 {
			t.Errorf("still in quarantine: %v, %v", got, err)
		}
	}
}

// TestQuarantineAllTwice interrupts QuarantineAll, and checks that a second call finishes the job. Tombstone
// garbage collection runs between the two calls. The second call must not hide that fact by saving the newer
// round number, or deleted values could later be merged back.
func TestQuarantineAllTwice(t *testing.T) {
	s := newFakeRecords()
	q, f := newTestQuarantine(s)
	for i := range 2 * batchLen {
		s.put(0, 4, strconv.Itoa(i), 1, 3)
	}
	s.numbers[4], s.fail = 5, 1
	if moved, err := q.QuarantineAll(t.Context()); !errors.Is(err, errDisk) || moved != batchLen {
		t.Fatalf("moved %d, %v", moved, err)
	}
	began, _, _ := loadPartitionInfo(f, 4)
	if began.reapNumber != 5 || time.Since(began.since) > time.Minute {
		t.Errorf("noted %+v", began)
	}
	q.Now = func() time.Time { return began.since.Add(time.Hour) }
	s.numbers[4], s.fail = 6, -1
	if moved, err := q.QuarantineAll(t.Context()); err != nil || moved != batchLen {
		t.Fatalf("moved %d, %v", moved, err)
	}
	if got, _, err := loadPartitionInfo(f, 4); err != nil || got != began {
		t.Errorf("noted %+v, %v, want %+v still", got, err, began)
	}
	if got, err := q.releasePartition(t.Context(), 4); err != nil || got.kept != 2*batchLen {
		t.Errorf("released %+v, %v", got, err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := q.releasePartition(ctx, 4); !errors.Is(err, context.Canceled) {
		t.Errorf("released after cancellation: %v", err)
	}
	f.broken = true
	s.put(0, 4, "more", 1, 3)
	if moved, err := q.QuarantineAll(t.Context()); !errors.Is(err, errDisk) || moved != 0 {
		t.Errorf("moved %d without storing the reap number, %v", moved, err)
	}
}

// TestOneDecisionAtATime checks that Restore and Discard return a retryable error while another such call is
// in progress.
func TestOneDecisionAtATime(t *testing.T) {
	q, _ := newTestQuarantine(newFakeRecords())
	q.operatorLock <- struct{}{}
	for what, decide := range map[string]func(context.Context, kv.Key, string) (Outcome, error){"restore": q.Restore, "discard": q.Discard} {
		_, err := decide(t.Context(), kv.Key{Bucket: "b", Name: "k"}, "0123456789abcdef")
		if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodeOverloaded || e.RetryAfter == 0 {
			t.Errorf("%s: %v", what, err)
		}
	}
}

// fakeRequests is a fake cluster that returns the same values for every key. Writes return the errors in
// errs, in order.
type fakeRequests struct {
	values []coordinator.Value
	got    coordinator.GetResult // the result of Get, apart from its values
	errs   []error
	ids    []kv.WriteID
	ttl    time.Duration // TTL of the last Put
	looked coordinator.QueryResult
	edits  []coordinator.Mutation
}

// Get implements [Requests].
func (r *fakeRequests) Get(context.Context, coordinator.Get) (coordinator.GetResult, error) {
	got := r.got
	got.Values = r.values
	return got, nil
}

// Put implements [Requests].
func (r *fakeRequests) Put(_ context.Context, p coordinator.Put) (coordinator.PutResult, error) {
	r.ids, r.ttl = append(r.ids, p.WriteID), p.TTL
	err := r.errs[0]
	r.errs = r.errs[1:]
	return coordinator.PutResult{}, err
}

// Query implements [Requests].
func (r *fakeRequests) Query(context.Context, coordinator.Query) (coordinator.QueryResult, error) {
	return r.looked, nil
}

// Mutate implements [Requests].
func (r *fakeRequests) Mutate(_ context.Context, e coordinator.Mutation) (coordinator.MutationResult, error) {
	r.edits = append(r.edits, e)
	return coordinator.MutationResult{}, r.errs[0]
}

// TestRestoreIsOneWrite checks that retrying a restore with an unknown outcome reuses its write ID.
func TestRestoreIsOneWrite(t *testing.T) {
	s := newFakeRecords()
	q, _ := newTestQuarantine(s)
	asked := &fakeRequests{errs: []error{&kv.Error{Code: kv.CodeTimeout, Outcome: kv.Unknown}, nil}}
	q.Requests, q.Random = asked, rand.Uint64
	q.Partition = func(kv.Key) uint16 { return 4 }
	s.put(kv.Quarantine, 4, "k", 1, 3)
	key := kv.Key{Bucket: "b", Name: "k"}
	hash := s.records[kv.Slot{Target: kv.Quarantine, Partition: 4, Key: key}].Hash()
	if out, err := q.Restore(t.Context(), key, hash); err == nil || out.Removed || len(q.retryIDs) != 1 {
		t.Fatalf("%+v, %v; write ids kept: %v", out, err, q.retryIDs)
	}
	out, err := q.Restore(t.Context(), key, hash)
	if err != nil || !out.Removed || !slices.Equal(out.Results, []SiblingResult{Restored}) || len(q.retryIDs) != 0 {
		t.Fatalf("%+v, %v; write ids kept: %v", out, err, q.retryIDs)
	}
	if len(asked.ids) != 2 || asked.ids[0] != asked.ids[1] || asked.ids[0].IsZero() {
		t.Errorf("written under %v, want one write id", asked.ids)
	}
}

// TestRestoreKeepsLastWrite checks that a restore does not hide a newer value in a last-write-wins bucket.
func TestRestoreKeepsLastWrite(t *testing.T) {
	at := func(stamp kv.HLC) kv.Version {
		return kv.Version{Dot: vclock.Dot{Actor: vclock.Actor(stamp), Counter: 1}, Value: kv.Sibling{Kind: kv.KindValue, Stamp: stamp}}
	}
	old := kv.Record{NMax: 3}
	old.Live = []kv.Version{at(5), at(7)}
	met := &kv.Error{Code: kv.CodePrecondition, Outcome: kv.NotApplied}
	for _, tt := range []struct {
		there  []kv.HLC
		err    error
		latest bool
		want   []SiblingResult
	}{
		{nil, nil, true, []SiblingResult{Replaced, Restored}},
		{[]kv.HLC{6}, nil, true, []SiblingResult{Replaced, Restored}},
		{[]kv.HLC{9}, nil, true, []SiblingResult{Replaced, Replaced}},
		{nil, met, true, []SiblingResult{Replaced, Replaced}}, // a concurrent write makes the restore's conditional write fail
		{[]kv.HLC{9}, nil, false, []SiblingResult{Restored, Restored}},
	} {
		asked := &fakeRequests{errs: []error{tt.err, tt.err}}
		for _, stamp := range tt.there {
			asked.values = append(asked.values, coordinator.Value{Version: at(stamp), Data: []byte("new")})
		}
		w := Writer{Requests: asked, Now: time.Now, LastWriteWins: tt.latest}
		valueOf := func(v kv.Version) ([]byte, error) { return []byte(fmt.Sprint("old", v.Value.Stamp)), nil }
		got, err := w.Write(t.Context(), kv.Key{Bucket: "b", Name: "k"}, old, kv.NewWriteID(time.Now(), rand.Uint64), valueOf)
		if err != nil || !slices.Equal(got, tt.want) {
			t.Errorf("latest %v beside %v: %v, %v; want %v", tt.latest, tt.there, got, err, tt.want)
		}
	}
}

// TestCheckWithOwners checks that a quarantined record is dropped once a quorum of the key's replicas has
// seen the record's writes. The record must be kept if the quorum read fails. A failure in one partition must
// not block the others.
func TestCheckWithOwners(t *testing.T) {
	s := newFakeRecords()
	q, _ := newTestQuarantine(s)
	q.IsMember = func() bool { return true }
	s.put(0, 4, "seen", 1, 2) // the last argument is n; this node stores only keys with n=3
	s.put(0, 4, "unseen", 3, 2)
	s.put(0, 4, "own", 1, 3)
	s.put(0, 5, "away", 1, 3)
	s.put(0, 6, "last", 1, 3)
	if _, err := q.QuarantineAll(t.Context()); err != nil {
		t.Fatal(err)
	}
	known := map[uint16]progress{4: {records: 3}, 5: {records: 1}, 6: {records: 1}}
	q.held.Store(5)
	cluster := fakeOwners{seen: record(2, 2).Clock, failingKey: "away"}
	for i := range 2 {
		q.Requests = cluster
		asked, err := q.checkWithOwners(t.Context(), known)
		if !asked || !errors.Is(err, errDisk) || known[4].records != 1 || known[5].records != 1 || q.Len() != 2 {
			t.Errorf("%d: asked=%t, %v, %+v", i, asked, err, known)
		}
		cluster.seen = nil // the second call should read only the partition that failed
	}
	s.expectSlots(t, "unseen", kv.Quarantine)
	s.expectSlots(t, "away", kv.Quarantine)
	resetOwnerChecks(known)
	q.Requests = fakeOwners{seen: record(3, 2).Clock}
	if _, err := q.checkWithOwners(t.Context(), known); err != nil || q.Len() != 0 {
		t.Errorf("%v, %+v", err, known)
	}
}

// TestKeyOwnedAfterReview checks that a record which stayed in quarantine because the node did not own its
// key is released once the node becomes a replica of the key.
func TestKeyOwnedAfterReview(t *testing.T) {
	s := newFakeRecords()
	q, f := newTestQuarantine(s)
	q.IsMember = func() bool { return true }
	order := []kv.NodeID{2, 3, 1}
	q.Owners = func(_ uint16, n int) []kv.NodeID { return order[:min(n, 3)] }
	s.put(0, 4, "known", 1, 2)
	s.put(0, 4, "lost", 3, 2)
	if _, err := q.QuarantineAll(t.Context()); err != nil {
		t.Fatal(err)
	}
	known := make(map[uint16]progress)
	q.Requests = fakeOwners{err: errDisk}
	look := func() {
		if err := q.releaseAll(t.Context(), known); err != nil {
			t.Fatal(err)
		}
		if _, err := q.checkWithOwners(t.Context(), known); err != nil && !errors.Is(err, errDisk) {
			t.Fatal(err)
		}
	}
	look()
	if q.Len() != 2 {
		t.Fatalf("%d are left while no owner answers", q.Len())
	}
	order = []kv.NodeID{1, 2, 3}
	s.put(0, 4, "known", 2, 2)
	look()
	s.expectSlots(t, "known", 0)
	s.expectSlots(t, "lost", 0) // merged back into the store: with no garbage collection since, it cannot revive deleted data
	if left, err := listPartitions(f); err != nil || len(left) > 0 || q.Len() != 0 {
		t.Errorf("partitions %v still have metadata, %v; %d records", left, err, q.Len())
	}
}

// fakeOwners is a fake cluster whose replicas have seen the same vector clock for every key.
type fakeOwners struct {
	seen       vclock.Clock
	err        error
	failingKey string // reads of this key fail
}

// Get implements [Requests].
func (o fakeOwners) Get(_ context.Context, req coordinator.Get) (coordinator.GetResult, error) {
	if req.Key.Name == o.failingKey {
		return coordinator.GetResult{}, errDisk
	}
	return coordinator.GetResult{Token: vclock.Token{Seen: o.seen}}, o.err
}

// Put implements [Requests].
func (fakeOwners) Put(context.Context, coordinator.Put) (coordinator.PutResult, error) {
	return coordinator.PutResult{}, errDisk
}

// Query implements [Requests].
func (fakeOwners) Query(context.Context, coordinator.Query) (coordinator.QueryResult, error) {
	return coordinator.QueryResult{}, errDisk
}

// Mutate implements [Requests].
func (fakeOwners) Mutate(context.Context, coordinator.Mutation) (coordinator.MutationResult, error) {
	return coordinator.MutationResult{}, errDisk
}

// FuzzPartitionInfo checks that every accepted input encodes to the same bytes.
func FuzzPartitionInfo(f *testing.F) {
	f.Add(encodePartitionInfo(partitionInfo{reapNumber: 77}))
	f.Add(encodePartitionInfo(partitionInfo{reapNumber: 77, since: time.UnixMilli(1 << 40)}))
	f.Fuzz(func(t *testing.T, b []byte) {
		if n, err := decodePartitionInfo(b); err == nil && !bytes.Equal(encodePartitionInfo(n), b) {
			t.Errorf("%x decodes to %+v, which encodes to %x", b, n, encodePartitionInfo(n))
		}
	})
}
