package sim

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// linkHistory holds what the clients of linked clusters did, and what the disks contained.
type linkHistory struct {
	ops        []*linkedOp
	increments int
	disks      map[*machine]*diskView
	sightings  []sighting
	counts     map[string]int
	trace      uint64
}

func newLinkHistory() linkHistory {
	return linkHistory{disks: make(map[*machine]*diskView), counts: make(map[string]int)}
}

// diskView holds a node's records as of one sequence number.
type diskView struct {
	process  *process
	sequence kv.Moment
	records  map[kv.Key]kv.Record
}

// sighting is an appearance of a write that should be gone. It is judged at the end, when all copies of the write are known.
type sighting struct {
	op    *linkedOp
	where string
}

// failf reports only a run's first violation, because the others usually follow from it.
func (r *linkRun) failf(format string, args ...any) {
	if !r.t.Failed() {
		r.t.Errorf("seed %d at %v: %s", r.seed, r.sched.Now(), fmt.Sprintf(format, args...))
	}
}

// observeDisks runs after every event, so it also finds a value that returns only briefly.
func (r *linkRun) observeDisks() {
	for _, c := range r.clusters {
		for _, m := range c.machines {
			if old, p := r.disks[m], m.process; p != nil && (old == nil || old.process != p || old.sequence != p.Store().Sequence()) {
				r.observeDisk(c, m)
			}
		}
	}
}

func (r *linkRun) observeDisk(c *linkedCluster, m *machine) {
	old, now := r.disks[m], &diskView{m.process, m.process.Store().Sequence(), make(map[kv.Key]kv.Record)}
	r.disks[m] = now
	isTrusted := m.isInSync() && !c.isRolledBack // a rolled-back disk has old records until it moves them to quarantine
	for p := range uint16(c.view.Partitions()) {
		err := m.process.Store().ScanPartition(p, func(key kv.Key, record kv.Record) error {
			now.records[key] = record
			for _, x := range r.observeRecord(c, key, record) {
				if x.collected[c] && isTrusted {
					r.noteSighting(x, "on the disk of "+c.name+"."+m.name)
				}
			}
			return nil
		})
		isTrusted = isTrusted && err == nil
	}
	if *logFlag {
		_, _ = fmt.Fprintln(r.sched.Log, "DISK", r.sched.Now(), c.name+"."+m.name, r.describeRecords(now.records))
	}
	if old != nil && old.process == now.process && isTrusted {
		r.observeCollections(c, m, old, now)
	}
}

// observeCollections notes the replaced values that a first replica has forgotten. Other nodes may merely have handed a record off.
func (r *linkRun) observeCollections(c *linkedCluster, m *machine, old, now *diskView) {
	view := m.process.Views().Current()
	for _, x := range r.ops {
		isForgotten := len(x.dots) > 0 && old.records[x.key].Replaced(x.dots[0]) && !now.records[x.key].Clock.Covers(x.dots[0])
		if isForgotten && x.amount == 0 && view.Owns(m.id, view.Partition(x.key.Hash()), 1) {
			x.collected[c] = true
		}
	}
}

func (r *linkRun) observeMessage(m *linkMessage) {
	if m.Method != link.MethodMerge {
		return
	}
	req, err := link.DecodeRequest(m.Method, m.Body)
	r.require(err)
	for _, p := range req.Parcels {
		record, err := kv.DecodeRecord(p.Record)
		r.require(err)
		r.observeRecord(m.peer, p.Key, record)
	}
}

// observeRecord notes that a record has reached a cluster, and returns its writes.
func (r *linkRun) observeRecord(c *linkedCluster, key kv.Key, record kv.Record) []*linkedOp {
	if key.Kind == kv.ItemReceipt {
		for _, i := range record.Increments() {
			for _, x := range r.splitSum(i.Amount.Whole) {
				x.addDot(i.Dot)
			}
		}
	}
	for _, v := range record.Live {
		if v.Value.Kind == kv.KindValue {
			x := r.findByLength(int(v.Value.Length))
			x.stamp = v.Value.Stamp
			x.addDot(v.Dot)
		}
	}
	writes := r.listWrites(record)
	for _, x := range writes {
		x.arrived[c] = cmp.Or(x.arrived[c], r.sched.Now())
	}
	return writes
}

func (o *linkedOp) addDot(d vclock.Dot) {
	if !slices.Contains(o.dots, d) {
		o.dots = append(o.dots, d)
	}
}

func (r *linkRun) listWrites(record kv.Record) []*linkedOp {
	sum, _ := record.Added(0)
	writes := r.splitSum(sum.Whole)
	for _, v := range record.Live {
		if v.Value.Kind == kv.KindValue && v.Value.Stamp >= record.Over(0) {
			writes = append(writes, r.findByLength(int(v.Value.Length)))
		}
	}
	return writes
}

// observeRead checks that a read shows nothing that a majority of its cluster had replaced before.
func (r *linkRun) observeRead(c *linkedCluster, began time.Duration, shown []*linkedOp) {
	for _, o := range r.ops {
		for _, x := range o.replaces {
			if o.cluster == c && o.outcome == check.OK && o.isStrict() && o.end <= began && slices.Contains(shown, x) {
				r.noteSighting(x, "in a read in "+c.name)
			}
		}
	}
}

func (r *linkRun) noteSighting(x *linkedOp, where string) {
	r.sightings = append(r.sightings, sighting{x, fmt.Sprint(where, " at ", r.sched.Now())})
}

func (r *linkRun) checkSightings() {
	for _, s := range r.sightings {
		switch {
		case len(s.op.dots) > 1:
			r.counts["second copies of retries"] = 1
		case !r.mayExpire(s.op) || !strings.HasPrefix(s.where, "on the disk"): // an expired value can return to a disk, but stays invisible
			r.failf("the deleted or overwritten %v returns %s", s.op, s.where)
		}
	}
}

// longTTL outlasts every run.
const longTTL = time.Hour

// mayExpire reports whether x may disappear by its own TTL or, under last write wins, by that of a later value.
func (r *linkRun) mayExpire(x *linkedOp) bool {
	return slices.ContainsFunc(r.ops, func(o *linkedOp) bool {
		return o.ttl != 0 && o.ttl < longTTL && (o == x || r.policy == bucket.LWW && o.key == x.key && (o.stamp >= x.stamp || o.stamp == 0))
	})
}

// mayReplace reports whether o can explain why x is gone. A request without a context replaces what has reached its cluster.
func (r *linkRun) mayReplace(o, x *linkedOp) bool {
	switch {
	case o == x || o.key != x.key || o.outcome == check.Failed || o.amount != 0:
		return false
	case slices.Contains(o.replaces, x) || slices.ContainsFunc(x.dots, o.context.Covers):
		return true
	case !o.isMutation() && !o.overwrite && r.policy != bucket.LWW:
		return false
	}
	arrived, hasArrived := x.arrived[o.cluster]
	if o.cluster == x.cluster {
		arrived, hasArrived = x.began, true
	}
	return hasArrived && (arrived <= o.end || o.outcome != check.OK && arrived <= o.end+linkedIDMemory)
}

func (r *linkRun) listLinked() []*linkedCluster {
	return slices.DeleteFunc(slices.Clone(r.clusters), func(c *linkedCluster) bool { return c.isAbandoned || c.isRolledBack })
}

func (r *linkRun) listKeys() (keys []kv.Key) {
	for _, o := range r.ops {
		if !slices.Contains(keys, o.key) {
			keys = append(keys, o.key)
		}
	}
	return keys
}

// mergeDisks returns the records of a cluster's running members, including fallback copies.
func (c *linkedCluster) mergeDisks() map[kv.Key]kv.Record {
	found, _ := c.scanDisks(c.runningMembers()) // a damaged disk keeps the cluster from converging
	merged := make(map[kv.Key]kv.Record)
	for key, held := range found {
		merged[key] = mergeAll(held, nil)
	}
	return merged
}

func (c *linkedCluster) isEmpty() bool { return len(c.mergeDisks()) == 0 }

// isQuiet reports whether the cluster's replicas agree, and its nodes report that they have sent all changes up to the given time.
func (c *linkedCluster) isQuiet(since time.Duration) bool {
	isBehind := func(s link.Status) bool { return s.Obstacle != "" || s.Lag > c.sched.Now()-since }
	return !slices.ContainsFunc(c.members(), func(m *machine) bool { return slices.ContainsFunc(m.process.LinkStatus(), isBehind) }) &&
		c.hasConverged()
}

// haveConverged compares only lasting writes, because each cluster collects its garbage at its own time.
func (r *linkRun) haveConverged(since time.Duration) bool {
	var states []string
	for _, c := range r.listLinked() {
		if !c.isQuiet(since) {
			return false
		}
		var lasting []*linkedOp
		records := c.mergeDisks()
		for _, key := range r.listKeys() {
			lasting = append(lasting, slices.DeleteFunc(r.listWrites(records[key]), r.mayExpire)...)
		}
		states = append(states, fmt.Sprint(lasting))
	}
	return len(slices.Compact(states)) == 1
}

// linkPatience is how long healed clusters may take to converge, or to collect their garbage.
const linkPatience = 2 * time.Minute

// checkConverged waits for healed clusters to converge, and compares their data with the history.
func (r *linkRun) checkConverged() {
	for range len(r.clusters) - 1 { // a write may have to cross each link in turn
		since := r.sched.Now()
		if !r.pollUntil(linkPatience, func() bool { return r.haveConverged(since) }) {
			r.failf("the clusters do not converge:%s", r.describeClusters())
			return
		}
	}
	for _, c := range r.listLinked() {
		records := c.mergeDisks()
		for _, x := range r.ops {
			r.checkWrite(c, x, r.listWrites(records[x.key]))
		}
	}
	if !r.pollUntil(linkPatience, r.areReadsEqual) { // values expire at different times
		r.failf("reads differ between the clusters:%s", r.describeClusters())
	}
}

func (r *linkRun) areReadsEqual() bool {
	for _, key := range r.listKeys() {
		clusters := r.listLinked()
		results := make([][]*linkedOp, 0, len(clusters))
		for _, c := range clusters {
			results = append(results, r.readKey(c, key))
		}
		if len(slices.CompactFunc(results, slices.Equal)) > 1 {
			return false
		}
	}
	return true
}

func (r *linkRun) checkWrite(c *linkedCluster, x *linkedOp, stored []*linkedOp) {
	switch copies := len(slices.DeleteFunc(stored, func(o *linkedOp) bool { return o != x })); {
	case copies > 1 && x.amount != 0 && (len(x.dots) < 2 || !x.cluster.isAbandoned && !x.cluster.losesDisk):
		r.failf("the increment %v counts %d times in %s", x, copies, c.name)
	case copies > 0 && slices.ContainsFunc(r.ops, func(o *linkedOp) bool { return o.isDurable() && slices.Contains(o.replaces, x) }):
		r.noteSighting(x, "for good in "+c.name)
	case x.isDelete || !x.isDurable() || r.mayExpire(x) || slices.ContainsFunc(r.ops, func(o *linkedOp) bool { return r.mayReplace(o, x) }):
	case copies == 0:
		r.failf("%s has lost the acknowledged %v", c.name, x)
	default:
		r.counts["writes that had to survive"]++
	}
}

// deleteAll deletes all keys in one cluster, and checks that every cluster collects all its records.
func (r *linkRun) deleteAll(c *linkedCluster) {
	for _, key := range r.listKeys() {
		r.runOp(c, linkedOp{key: key, isDelete: true})
	}
	r.awaitEmpty(r.listLinked()...)
}

func (r *linkRun) awaitEmpty(clusters ...*linkedCluster) {
	hasRecords := func(c *linkedCluster) bool { return !c.isEmpty() }
	if !r.pollUntil(linkPatience, func() bool { return !slices.ContainsFunc(clusters, hasRecords) }) {
		r.failf("garbage is never collected:%s", r.describeClusters())
	}
}

func (c *linkedCluster) reportsRollback() bool {
	isAlarm := func(s link.Status) bool { return s.Obstacle == link.ObstacleRolledBack }
	hasAlarm := func(m *machine) bool { return m.process != nil && slices.ContainsFunc(m.process.LinkStatus(), isAlarm) }
	return slices.ContainsFunc(c.machines, hasAlarm)
}

// watchAlarms looks for false alarms until the run ends. An alarm lasts at least until the next heartbeat.
func (r *linkRun) watchAlarms() {
	for _, c := range r.clusters {
		if !c.isRolledBack && c.reportsRollback() {
			r.failf("%s falsely reports a rollback:%s", c.name, r.describeClusters())
		}
	}
	r.scheduleAfter(500*time.Millisecond, "look for alarms", r.watchAlarms)
}

// checkRollback rolls a cluster back after all keys were deleted and collected. Its old records must not spread.
func (r *linkRun) checkRollback(c *linkedCluster, rollBack func()) {
	rollBack()
	isReported := r.pollUntil(10*time.Second, c.reportsRollback)
	r.wait(2 * time.Second)
	hasWrites := func(o *linkedCluster) bool {
		return slices.ContainsFunc(r.listKeys(), func(key kv.Key) bool { return len(r.readKey(o, key)) > 0 })
	}
	if r.counts["clusters rolled back"]++; !isReported || slices.ContainsFunc(r.listLinked(), hasWrites) {
		r.failf("the rollback of %s has not stopped its links:%s", c.name, r.describeClusters())
	}
}

func (r *linkRun) describeRecords(records map[kv.Key]kv.Record) string {
	var b strings.Builder
	for _, key := range slices.SortedFunc(maps.Keys(records), kv.Key.Compare) {
		record := records[key]
		fmt.Fprintf(&b, "%v=%v (%d siblings, n=%d, clock %v) ", key, r.listWrites(record), len(record.Live), record.NMax, record.Clock)
	}
	return b.String()
}

func (r *linkRun) describeClusters() string {
	var b strings.Builder
	for _, c := range r.clusters {
		for _, m := range c.runningMembers() {
			fmt.Fprintf(&b, "\n%s.%s, in sync %t: %s", c.name, m.name, m.isInSync(), r.describeRecords(r.disks[m].records))
			for _, s := range m.process.LinkStatus() {
				fmt.Fprintf(&b, "[to %s: lag %v %s]", s.Peer, s.Lag, s.Reason)
			}
		}
	}
	return b.String()
}
