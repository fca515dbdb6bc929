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

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/sim/check"
	"github.com/starling-kv/starling/internal/sim/plan"
	"github.com/starling-kv/starling/internal/sim/random"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/vclock"
)

const (
	// settleTime is how much virtual time a healed cluster gets to finish what is
	// under way: more than any request of a client may take.
	settleTime = 10 * time.Second
	// healTimeout is how long a healed cluster may take to repair itself.
	healTimeout = 5 * time.Minute
)

// healCluster ends all faults, restarts what is down or has failed, and waits until
// nothing is under way and the replicas have repaired themselves. It reports whether
// the layout has come to rest: otherwise there is nothing to judge replicas by.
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
	w.wait(settleTime)
	for _, m := range w.machines {
		if m.hasDiskFailure() { // perhaps only now: a slow commit brings its error late
			m.crash(loseNothing, true)
			w.restartMachine(m)
		}
	}
	w.wait(settleTime)
	if !w.finishChanges() {
		return false
	}
	w.waitForNewN()
	w.waitForConvergence()
	return true
}

// waitForConvergence waits until the replicas are the same, as long as they may take.
// What is wrong then is for the checkers to say.
func (w *world) waitForConvergence() {
	begun := w.sched.Now()
	for !w.hasConverged() && w.sched.Now()-begun < healTimeout {
		w.wait(time.Second)
	}
	w.convergeTime = w.sched.Now() - begun
}

// hasConverged reports whether all owners of every key hold the same bytes, the values
// that they keep outside included, nobody holds anything for another, and every
// node is in good standing.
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
	return w.allInSync() && !(w.valuesCorrupted && slices.ContainsFunc(w.members(), func(m *machine) bool { return len(w.unreadableValues(m)) > 0 }))
}

// allInSync reports whether every node is in good standing.
func (w *world) allInSync() bool {
	return !slices.ContainsFunc(w.members(), func(m *machine) bool { return !m.isInSync() })
}

// storedRecord is one record on one node: its own, or a hint for target.
type storedRecord struct {
	m      *machine
	target kv.NodeID
	record kv.Record
}

// checkFinalState runs the checks on a healed and quiet cluster.
func (w *world) checkFinalState() {
	w.violations = append(w.violations, w.history.RecheckReads()...)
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
	for k := range w.plan.Keys { // time passes in these, and with it goes what expires
		if merged := mergeAll(byKey[w.key(k)], nil); !merged.Absent() && !w.isTypedKey(k) {
			w.checkFinalReads(k, w.ownersOf(w.key(k), int(merged.NMax)), merged)
		}
	}
	w.filterFalseSiblings()
}

// filterFalseSiblings takes out of the violations what is only a false sibling. A write
// that was attempted at two nodes has two dots; a writer that has seen one of
// them replaces both, but who knows of the other alone cannot tell until it
// meets a record that knows of both. The final state is judged without mercy.
func (w *world) filterFalseSiblings() {
	w.violations = slices.DeleteFunc(w.violations, func(v check.Violation) bool {
		apart := v.Reappeared != nil && len(w.dotsByOp[v.Reappeared.ID]) > 1
		if apart {
			w.falseSiblings++
		}
		return apart
	})
}

// scanAllDisks scans all disks, past all that reads or repairs.
func (w *world) scanAllDisks() (map[kv.Key][]storedRecord, error) {
	found := make(map[kv.Key][]storedRecord)
	var errs []error
	for _, m := range w.members() {
		store := m.process.Store()
		note := func(err error) {
			if err != nil {
				errs = append(errs, fmt.Errorf("%s: %w", m.name, err))
			}
		}
		for p := range uint16(plan.Partitions) {
			note(store.ScanPartition(p, func(k kv.Key, r kv.Record) error {
				found[k] = append(found[k], storedRecord{m: m, record: r})
				return nil
			}))
		}
		for _, o := range w.members() {
			note(store.ScanHints(o.id, func(s kv.Slot, r kv.Record) error {
				found[s.Key] = append(found[s.Key], storedRecord{m: m, target: o.id, record: r})
				return nil
			}))
		}
	}
	return found, errors.Join(errs...)
}

func (w *world) checkDiskError(err error) {
	if err != nil {
		w.violatef("disk", "%v", err)
	}
}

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

// checkTrees checks that the hash trees of a node are those of its records.
func (w *world) checkTrees(m *machine) {
	store := m.process.Store()
	for p := range uint16(plan.Partitions) {
		want := make(map[uint8]merkle.Tree)
		w.checkDiskError(store.ScanPartition(p, func(k kv.Key, r kv.Record) error {
			t := want[r.NMax]
			t.Apply(merkle.Delta{Leaf: k.Leaf(), Sum: kv.Digest(k, kv.AppendRecord(nil, r)), Count: 1})
			want[r.NMax] = t
			return nil
		}))
		for n := range uint8(kv.MaxN + 1) {
			if store.TreeOf(p, n) != want[n] {
				w.violatef("trees", "%s: the tree of partition %d and n=%d is not that of its records", m.name, p, n)
			}
		}
	}
}

// hintedWrites are the writes that stand-ins which are up hold for a node.
func (w *world) hintedWrites(m *machine) check.IDSet {
	var out check.IDSet
	for _, o := range w.machines {
		if o.process == nil {
			continue
		}
		_ = o.process.Store().ScanHints(m.id, func(s kv.Slot, r kv.Record) error { // what cannot be read is not held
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

// containsWrite reports whether a record of its key is known to contain a write.
func (w *world) containsWrite(write *check.Operation, r kv.Record) bool {
	for d := range w.dotsByOp[write.ID] {
		if r.Clock.Covers(d) {
			return true
		}
	}
	return w.liveIDs(write.Key, r).Has(write.ID)
}

// unreadableValues are the values of a node's own records that its disk does not have
// as they were.
func (w *world) unreadableValues(m *machine) []externalValue {
	return slices.DeleteFunc(w.externalValues(m), m.canRead)
}

// noteAttempts notes the dots that a record remembers of each write.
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

// mergeAll merges records in the given order, or as they come.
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

// checkMergeOrders checks that the order in which replicas meet does not matter.
func (w *world) checkMergeOrders(k int, held []storedRecord, merged kv.Record) {
	rng := random.NewRand(w.plan.Seed, random.SaltFinalCheck)
	want := kv.AppendRecord(nil, merged)
	for range 4 {
		order := rng.Perm(len(held))
		if got := kv.AppendRecord(nil, mergeAll(held, order)); !bytes.Equal(got, want) {
			w.violatef("convergence", "k%d: merging in the order %v gives another record", k, order)
			return
		}
	}
}

// liveIDs are the operations whose siblings are live in r.
func (w *world) liveIDs(k int, r kv.Record) check.IDSet {
	var live check.IDSet
	for _, v := range r.Live {
		id, ok := w.writerOf(k, v.Value)
		if !ok {
			w.violatef("set", "k%d holds a value that nobody wrote, under %v", k, v.Dot)
			continue
		}
		live = live.With(id)
	}
	return live
}

// writerOf returns the operation that wrote a sibling: values differ from one
// another, and every delete has a write id.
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

func (w *world) ownersOf(k kv.Key, n int) []*machine {
	layout := w.view.Newest()
	all := layout.Owners(layout.Partition(k.Hash()))
	owners := make([]*machine, 0, n)
	for _, id := range all[:min(n, len(all))] {
		owners = append(owners, w.machines[int(id)-1])
	}
	return owners
}

// checkAgreement checks that all owners hold the same bytes.
//
// While the judge reads, a round of reaping may be applied by one member after
// the other: if they differ, they are looked at once more, and may then agree on
// less than merged. Whether that is too little, checkFinalReads finds.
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
			w.violatef("convergence", "k%d: a healed cluster was left alone, and %s holds %v, all together %v",
				k, m.name, w.ownRecord(k, m), merged)
		}
	}
}

// allHold reports whether all owners hold want, byte for byte.
func (w *world) allHold(k int, owners []*machine, want kv.Record) bool {
	encoded := kv.AppendRecord(nil, want)
	return !slices.ContainsFunc(owners, func(m *machine) bool {
		return !bytes.Equal(kv.AppendRecord(nil, w.ownRecord(k, m)), encoded)
	})
}

func (w *world) ownRecord(k int, m *machine) kv.Record {
	own, _, err := m.process.Replica().Holds(w.key(k))
	w.checkDiskError(err)
	return own
}

// checkFinalReads reads from all owners, through a node that the seed draws, and
// from one owner each.
func (w *world) checkFinalReads(k int, owners []*machine, live kv.Record) {
	n := len(owners)
	members := w.members()
	asked := members[random.Mix(w.plan.Seed, random.SaltFinalCheck)%uint64(len(members))]
	w.checkGet(k, asked, n, n, live)
	for _, m := range owners {
		w.checkGet(k, m, n, 1, live)
	}
}

func (w *world) checkGet(k int, m *machine, n, r int, live kv.Record) {
	before := w.visibleWrites(k, live)
	shown, err := w.readKey(k, m, n, r)
	if err != nil {
		w.violatef("availability", "k%d: r=%d of %d through %s on a healed cluster: %v", k, r, n, m.name, err)
		return
	}
	if after := w.visibleWrites(k, live); !slices.Equal(shown.List(), before.List()) && !slices.Equal(shown.List(), after.List()) {
		w.violatef("convergence", "k%d: r=%d of %d through %s shows %v, the replicas hold %v", k, r, n, m.name, shown.List(), after.List())
	}
}

// readKey reads a key, and returns the writes whose values are shown.
func (w *world) readKey(k int, m *machine, n, r int) (shown check.IDSet, err error) {
	var got coordinator.Got
	done := false
	w.requests.Go(func() {
		got, err = m.process.Coordinator().Get(context.Background(), coordinator.Get{
			Key: w.key(k), Options: coordinator.Options{N: n, R: quorum.Exactly(r)},
		})
		w.sched.Post(fmt.Sprintf("final read of k%d", k), func(uint64) { done = true })
	})
	w.sched.Run(func() bool { return done })
	for _, v := range got.Values {
		if id, err := plan.IDOfValue(v.Data); err == nil {
			shown = shown.With(id)
		}
	}
	return shown, err
}

// visibleWrites are the writes whose values r shows at the moment.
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

// checkIndex checks that a node lists the keys of its records, and the items that it has
// under each.
func (w *world) checkIndex(m *machine) {
	store, want := m.process.Store(), make(map[kv.Key]string)
	items := make(map[kv.Key]map[kv.ItemKind]kv.Items)
	for p := range uint16(plan.Partitions) {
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
			w.violatef("index", "%s: %v is listed as %s, its records make %s", m.name, l.Slot.Key, got, want[l.Slot.Key])
		}
		delete(want, l.Slot.Key)
	}
	for _, k := range slices.SortedFunc(maps.Keys(want), kv.Key.Compare) {
		if k.Bucket == plan.DefaultKey(0).Bucket {
			w.violatef("index", "%s: %v is not listed", m.name, k)
		}
	}
}

func formatListed(l *storage.Listed) string {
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

// dotLog are the dots seen anywhere in a run, with what they stood for.
type dotLog struct {
	byDot    map[keyDot]seenValue
	dotsByOp map[int]map[vclock.Dot]bool // by operation: the dots of its attempts

	falseSiblings   int
	valuesCorrupted bool // some did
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

// checkDot checks that one dot is one value, wherever and whenever it is seen.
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
		w.violatef("dot uniqueness", "k%d: dot %v stands for one value in %s and for another in %s", key, d, before.where, where)
	}
}
