package sim

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/vclock"
)

const (
	// settleTime is how long a healed cluster gets to finish the requests in progress. It exceeds the timeout
	// of every client request.
	settleTime = 10 * time.Second
	// healTimeout is how long a cluster may take to repair itself after all faults have ended.
	healTimeout = 5 * time.Minute
)

// healCluster ends all faults, restarts the nodes that are down or have a failed disk, and waits until
// requests and layout changes have finished and the replicas have converged. It returns false if the layout
// keeps changing, in which case the replicas cannot be checked.
func (w *world) healCluster() bool {
	for _, h := range w.heals {
		h.do()
	}
	w.net.Heal()
	for _, m := range w.machines {
		m.disk.EndFaults()
		m.clock.offset.Store(0)
		m.clock.drift.Store(0)
		w.restartMachine(m)
	}
	settle := settleTime
	if w.plan.Mix != nil {
		settle = time.Second // a mixed plan ends with a quiet period of its own
	}
	w.wait(settle)
	for _, m := range w.machines {
		// On a slow disk, an error that was injected before the faults ended may have surfaced only during
		// the wait above. The node then refuses writes until it is restarted.
		if m.hasDiskFailure() {
			m.crash(loseNothing, true)
			w.restartMachine(m)
		}
	}
	w.wait(settle)
	if !w.finishChanges() {
		return false
	}
	w.waitForNewN()
	w.waitForConvergence()
	return true
}

// waitForConvergence waits up to healTimeout for the replicas to become identical. It leaves any remaining
// difference for the checkers to report.
func (w *world) waitForConvergence() {
	started := w.sched.Now()
	for !w.hasConverged() && w.sched.Now()-started < healTimeout {
		w.wait(time.Second)
	}
	w.convergeTime = w.sched.Now() - started
}

// hasConverged reports whether all replicas of every key hold identical records, no other node holds a copy
// or a hint, all externally stored values are readable, and every node is in sync.
func (w *world) hasConverged() bool {
	byKey, err := w.scanAllDisks()
	if err != nil {
		return false
	}
	for k, held := range byKey {
		merged := mergeAll(held, nil)
		want := kv.AppendRecord(nil, merged)
		owners := w.ownersOf(k, int(merged.NMax))
		for _, h := range held {
			if h.target != 0 || !slices.Contains(owners, h.m) || !bytes.Equal(kv.AppendRecord(nil, h.record), want) {
				return false
			}
		}
		if len(held) != len(owners) {
			return false
		}
	}
	lacksValues := func(m *machine) bool { return len(w.unreadableValues(m)) > 0 }
	return w.allInSync() && (!w.valuesCorrupted || !slices.ContainsFunc(w.members(), lacksValues))
}

// allInSync reports whether every member is up and in sync.
func (w *world) allInSync() bool {
	return !slices.ContainsFunc(w.members(), func(m *machine) bool { return !m.isInSync() })
}

// storedRecord is a record on one node's disk. If target is not zero, the record is a hint: the node holds it
// for hinted handoff to the replica with that ID.
type storedRecord struct {
	m      *machine
	target kv.NodeID
	record kv.Record
}

// checkFinalState runs all checks on a cluster that has healed and serves no requests.
func (w *world) checkFinalState() {
	w.violations = append(w.violations, w.history.RecheckReads()...)
	w.history.Quarantined = w.listQuarantinedWrites()
	byKey, err := w.scanAllDisks()
	w.checkDiskError(err)
	for k := range w.plan.Keys {
		if w.isTypedKey(k) {
			w.checkTypedKey(k)
			continue
		}
		w.checkKey(k, byKey[w.key(k)])
	}
	for _, m := range w.members() {
		w.checkTrees(m)
		w.checkIndex(m)
		for _, v := range w.unreadableValues(m) {
			w.violatef("disk", "%s: value %v of %v cannot be read", m.name, v.Dot, v.slot.Key)
		}
	}
	// Read the keys through the cluster last. The reads take virtual time, and values that expire meanwhile
	// would upset the checks above.
	for k := range w.plan.Keys {
		if merged := mergeAll(byKey[w.key(k)], nil); !merged.Absent() && !w.isTypedKey(k) {
			w.checkFinalReads(k, w.ownersOf(w.key(k), int(merged.NMax)), merged)
		}
	}
	w.filterFalseSiblings()
}

// filterFalseSiblings removes the violations in which an overwritten value reappeared only because
// its write had been retried.
//
// A write that was tried at two nodes is stored as two versions. A later write replaces both, but a replica
// that holds just one of them may not learn that until it is repaired. Meanwhile reads can return the old
// value as a sibling. Such a sibling is still a violation after the cluster has converged, unless a disk has
// lost data: see [check.History.CheckFinal].
func (w *world) filterFalseSiblings() {
	w.violations = slices.DeleteFunc(w.violations, func(v check.Violation) bool {
		return v.Reappeared != nil && len(w.dotsByOp[v.Reappeared.ID]) > 1
	})
}

// scanAllDisks returns the records and hints on all members' disks, by key. It reads the stores directly, and
// so triggers no repair.
func (w *world) scanAllDisks() (map[kv.Key][]storedRecord, error) { return w.scanDisks(w.members()) }

func (w *world) scanDisks(machines []*machine) (map[kv.Key][]storedRecord, error) {
	found := make(map[kv.Key][]storedRecord)
	var errs []error
	for _, m := range machines {
		store := m.process.Store()
		note := func(err error) {
			if err != nil {
				errs = append(errs, fmt.Errorf("%s: %w", m.name, err))
			}
		}
		for p := range uint16(w.view.Partitions()) {
			note(store.ScanPartition(p, func(k kv.Key, r kv.Record) error {
				found[k] = append(found[k], storedRecord{m: m, record: r})
				return nil
			}))
		}
		// Former members count too: a record that is held for one must still reach its current replicas.
		for _, o := range w.machines {
			note(store.ScanHints(o.id, func(s kv.Slot, r kv.Record) error {
				found[s.Key] = append(found[s.Key], storedRecord{m: m, target: o.id, record: r})
				return nil
			}))
		}
	}
	return found, errors.Join(errs...)
}

// checkDiskError reports a violation of the checker "disk" if err is not nil.
func (w *world) checkDiskError(err error) {
	if err != nil {
		w.violatef("disk", "%v", err)
	}
}

// checkKey checks the final records of a key with plain values, as found on all disks.
func (w *world) checkKey(k int, held []storedRecord) {
	for _, h := range held {
		for _, v := range h.record.Live {
			w.checkDot(k, v.Dot, v.Value, h.m.name)
		}
		w.noteAttempts(k, h.record)
	}
	merged := mergeAll(held, nil)
	w.checkMergeOrders(k, held, merged)
	live := w.liveIDs(k, merged)
	w.sched.Tracef("k%d ends as %x", k, kv.AppendRecord(nil, merged))
	w.violations = append(w.violations, w.history.CheckFinal(k, live)...)
	if merged.Absent() {
		return
	}
	owners := w.ownersOf(w.key(k), int(merged.NMax))
	w.checkAgreement(k, owners, merged)
}

// checkTrees checks that a node's Merkle trees match its records.
func (w *world) checkTrees(m *machine) {
	store := m.process.Store()
	for p := range uint16(w.view.Partitions()) {
		want := make(map[uint8]merkle.Tree)
		w.checkDiskError(store.ScanPartition(p, func(k kv.Key, r kv.Record) error {
			t := want[r.NMax]
			t.Apply(merkle.Delta{Leaf: k.Leaf(), Sum: kv.Digest(k, kv.AppendRecord(nil, r)), Count: 1})
			want[r.NMax] = t
			return nil
		}))
		for n := range uint8(kv.MaxN + 1) {
			if store.TreeOf(p, n) != want[n] {
				w.violatef("trees", "%s: the Merkle tree of partition %d and n=%d does not match the records", m.name, p, n)
			}
		}
	}
}

// hintedWrites returns the writes that running fallback nodes hold for the machine m.
func (w *world) hintedWrites(m *machine) check.IDSet {
	var out check.IDSet
	for _, o := range w.machines {
		if o.process == nil {
			continue
		}
		_ = o.process.Store().ScanHints(m.id, func(s kv.Slot, r kv.Record) error { // an unreadable hint counts as missing
			for _, write := range w.history.Ops {
				if write != nil && w.key(write.Key) == s.Key && w.containsWrite(write, r) {
					out = out.With(write.ID)
				}
			}
			return nil
		})
	}
	return out
}

// containsWrite reports whether the record r, which belongs to the write's key, is known to contain or cover
// the write.
func (w *world) containsWrite(write *check.Operation, r kv.Record) bool {
	for d := range w.dotsByOp[write.ID] {
		if r.Clock.Covers(d) {
			return true
		}
	}
	return w.liveIDs(write.Key, r).Has(write.ID)
}

// unreadableValues returns the externally stored values that a node's records refer to, but that are missing
// or corrupt on its disk.
func (w *world) unreadableValues(m *machine) []externalValue {
	return slices.DeleteFunc(w.externalValues(m), m.canRead)
}

// noteAttempts records which version IDs (dots) belong to each write, according to the record r. A retried
// write can have several.
func (w *world) noteAttempts(k int, r kv.Record) {
	for _, i := range r.IDs {
		for _, rec := range w.history.Ops {
			if rec != nil && rec.Key == k && rec.MayBeApplied() && (rec.WriteID == i.ID) {
				for _, d := range i.Dots {
					w.addDot(rec, d)
				}
			}
		}
	}
}

// mergeAll merges records in the given order of indexes, or in slice order if order is nil.
func mergeAll(held []storedRecord, order []int) kv.Record {
	var merged kv.Record
	for i := range held {
		if order != nil {
			i = order[i]
		}
		merged = merged.Merge(held[i].record)
	}
	merged.Mine = kv.Mine{}
	return merged
}

// checkMergeOrders checks that merging the replicas of a key in random orders always gives the same record.
func (w *world) checkMergeOrders(k int, held []storedRecord, merged kv.Record) {
	rng := random.NewRand(w.plan.Seed, random.SaltFinalCheck)
	want := kv.AppendRecord(nil, merged)
	for range 4 {
		order := rng.Perm(len(held))
		if got := kv.AppendRecord(nil, mergeAll(held, order)); !bytes.Equal(got, want) {
			w.violatef("convergence", "k%d: merging in the order %v gives a different record", k, order)
			return
		}
	}
}

// liveIDs returns the operations that wrote the live siblings of r, including tombstones.
func (w *world) liveIDs(k int, r kv.Record) check.IDSet {
	var live check.IDSet
	for _, v := range r.Live {
		id, ok := w.writerOf(k, v.Value)
		if !ok {
			w.violatef("set", "k%d holds a value that was never written, with dot %v", k, v.Dot)
			continue
		}
		live = live.With(id)
	}
	return live
}

// writerOf returns the ID of the operation that wrote a sibling. It identifies a value by its checksum,
// because all values differ, and a tombstone by its write ID, which every delete has.
func (w *world) writerOf(k int, s kv.Sibling) (int, bool) {
	i := slices.IndexFunc(w.history.Ops, func(r *check.Operation) bool {
		if r == nil || r.Key != k || r.Begin == 0 {
			return false
		}
		if s.Kind == kv.KindTombstone {
			return r.Kind == plan.Delete && r.WriteID == s.WriteID
		}
		return r.Kind == plan.Write && kv.Checksum(r.Value()) == s.Checksum
	})
	return i, i >= 0
}

// ownersOf returns the first n replicas of a key in the newest ring layout.
func (w *world) ownersOf(k kv.Key, n int) []*machine {
	layout := w.view.Newest()
	all := layout.Owners(layout.Partition(k.Hash()))
	owners := make([]*machine, 0, n)
	for _, id := range all[:min(n, len(all))] {
		owners = append(owners, w.machines[int(id)-1])
	}
	return owners
}

// checkAgreement checks that all replicas of key k hold the expected record, merged. If they do not,
// tombstone garbage collection may be changing the record on one replica after another. So checkAgreement
// waits, and then requires only that the replicas match each other. A lost value is detected later, by
// checkFinalReads.
func (w *world) checkAgreement(k int, owners []*machine, merged kv.Record) {
	if w.allHold(k, owners, merged) {
		return
	}
	w.wait(settleTime)
	if w.allHold(k, owners, w.ownRecord(k, owners[0])) {
		return
	}
	for _, m := range owners {
		if !w.allHold(k, []*machine{m}, merged) {
			w.violatef("convergence", "k%d: the replicas did not converge: %s holds %v, but the merged record is %v",
				k, m.name, w.ownRecord(k, m), merged)
		}
	}
}

// allHold reports whether all the given replicas hold the record want, byte for byte.
func (w *world) allHold(k int, owners []*machine, want kv.Record) bool {
	encoded := kv.AppendRecord(nil, want)
	return !slices.ContainsFunc(owners, func(m *machine) bool {
		return !bytes.Equal(kv.AppendRecord(nil, w.ownRecord(k, m)), encoded)
	})
}

func (w *world) ownRecord(k int, m *machine) kv.Record {
	own, _, err := m.process.Replica().Inspect(w.key(k))
	w.checkDiskError(err)
	return own
}

// checkFinalReads checks that reads of key k return the values in the expected record (live). It reads once
// with r=n through a random member, and once with r=1 through each replica.
func (w *world) checkFinalReads(k int, owners []*machine, live kv.Record) {
	n := len(owners)
	members := w.members()
	asked := members[random.Mix(w.plan.Seed, random.SaltFinalCheck)%uint64(len(members))]
	w.checkGet(k, asked, n, n, live)
	for _, m := range owners {
		w.checkGet(k, m, n, 1, live)
	}
}

// checkGet checks that a read through m returns the values in the expected record (live). A value that
// expires during the read may be present or absent.
func (w *world) checkGet(k int, m *machine, n, r int, live kv.Record) {
	before := w.visibleWrites(k, live)
	shown, err := w.readKey(k, m, n, r)
	if err != nil {
		w.violatef("availability", "k%d: a read with r=%d, n=%d through %s failed on a healed cluster: %v", k, r, n, m.name, err)
		return
	}
	if after := w.visibleWrites(k, live); !slices.Equal(shown.List(), before.List()) && !slices.Equal(shown.List(), after.List()) {
		w.violatef("convergence", "k%d: a read with r=%d, n=%d through %s shows %v, want %v", k, r, n, m.name, shown.List(), after.List())
	}
}

// runAndWait runs a request on another goroutine, and advances the simulation until the request has returned.
// The trace records the request's completion under the given name.
func (w *world) runAndWait(name string, request func()) {
	done := false
	w.requests.Go(func() {
		request()
		w.sched.Post(name, func(uint64) { done = true })
	})
	w.sched.Run(func() bool { return done })
}

// readKey reads key k through the machine m, and returns the writes whose values the read returned.
func (w *world) readKey(k int, m *machine, n, r int) (shown check.IDSet, err error) {
	var got coordinator.GetResult
	w.runAndWait(fmt.Sprintf("final read of k%d", k), func() {
		got, err = m.process.Coordinator().Get(context.Background(), coordinator.Get{
			Key: w.key(k), Options: coordinator.Options{N: n, R: quorum.Exactly(r)},
		})
	})
	for _, v := range got.Values {
		if id, err := plan.IDOfValue(v.Data); err == nil {
			shown = shown.With(id)
		}
	}
	return shown, err
}

// visibleWrites returns the writes whose values are visible in r at the current time.
func (w *world) visibleWrites(k int, r kv.Record) check.IDSet {
	var out check.IDSet
	values, _ := r.Visible(time.Now())
	for _, v := range values {
		if id, ok := w.writerOf(k, v.Value); ok {
			out = out.With(id)
		}
	}
	return out
}

// checkIndex checks that a node's key index matches its records: the index must list every key, with the
// right digest and item counts.
func (w *world) checkIndex(m *machine) {
	store, want := m.process.Store(), make(map[kv.Key]string)
	items := make(map[kv.Key]map[kv.ItemKind]kv.Items)
	for p := range uint16(w.view.Partitions()) {
		w.checkDiskError(store.ScanPartition(p, func(k kv.Key, r kv.Record) error {
			own, digest := k.Own(), kv.Digest(k, kv.AppendRecord(nil, r))
			if items[own] == nil {
				items[own] = make(map[kv.ItemKind]kv.Items)
			}
			if k.Kind != 0 {
				items[own][k.Kind] = items[own][k.Kind].Plus(kv.ItemsOf(r, digest))
				return nil
			}
			want[own] = fmt.Sprintf("%016x", digest)
			return nil
		}))
	}
	for own, kinds := range items {
		for _, kind := range slices.Sorted(maps.Keys(kinds)) {
			want[own] += formatItems(kind, kinds[kind])
		}
	}
	listed, more, err := store.List(plan.DefaultKey(0).Bucket, "", "", len(want)+1000)
	if w.checkDiskError(err); err != nil || more {
		return
	}
	for i := range listed {
		l := &listed[i]
		got := formatListed(l)
		if got != want[l.Slot.Key] {
			w.violatef("index", "%s: the index lists %v as %s, but its records give %s", m.name, l.Slot.Key, got, want[l.Slot.Key])
		}
		delete(want, l.Slot.Key)
	}
	for _, k := range slices.SortedFunc(maps.Keys(want), kv.Key.Compare) {
		if k.Bucket == plan.DefaultKey(0).Bucket {
			w.violatef("index", "%s: the index does not list %v", m.name, k)
		}
	}
}

func formatListed(l *storage.ListEntry) string {
	var b strings.Builder
	if !l.Record.Absent() {
		fmt.Fprintf(&b, "%016x", l.Digest)
	}
	for _, c := range l.Items {
		b.WriteString(formatItems(c.Kind, c.Items))
	}
	return b.String()
}

func formatItems(kind kv.ItemKind, i kv.Items) string {
	return fmt.Sprintf(" %v: %d %016x, %d shown", kind, i.Records, i.Sum, i.Shown)
}

// dotLog records every dot (the unique ID of one version of a key) that was seen in a reply or on a disk,
// with the value that it identified.
type dotLog struct {
	byDot    map[keyDot]seenValue
	dotsByOp map[int]map[vclock.Dot]bool // by operation ID, the version IDs (dots) that the attempts of a write got

	valuesCorrupted bool // bit rot has corrupted an externally stored value
}

type keyDot struct {
	key int
	dot vclock.Dot
}

type seenValue struct {
	checksum uint64
	id       kv.WriteID
	kind     kv.Kind
	where    string
}

func newDotLog() dotLog {
	return dotLog{byDot: make(map[keyDot]seenValue), dotsByOp: make(map[int]map[vclock.Dot]bool)}
}

func (s *dotLog) addDot(r *check.Operation, d vclock.Dot) {
	if s.dotsByOp[r.ID] == nil {
		s.dotsByOp[r.ID] = make(map[vclock.Dot]bool)
	}
	s.dotsByOp[r.ID][d] = true
}

// checkDot checks that a dot (version ID) identifies the same value wherever and whenever it is seen.
func (w *world) checkDot(key int, d vclock.Dot, s kv.Sibling, where string) {
	now := seenValue{checksum: s.Checksum, id: s.WriteID, kind: s.Kind, where: where}
	if id, ok := w.writerOf(key, s); ok {
		w.addDot(w.history.Ops[id], d)
	}
	before, known := w.byDot[keyDot{key, d}]
	if !known {
		w.byDot[keyDot{key, d}] = now
		return
	}
	if before.checksum != now.checksum || before.id != now.id || before.kind != now.kind {
		w.violatef("dot uniqueness", "k%d: dot %v identifies different values in %s and in %s", key, d, before.where, where)
	}
}
