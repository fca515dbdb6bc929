package sim

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/kv"
)

// injector holds the fault state of a [linearRun]. It deliberately knows nothing about the replication
// protocol. A fault strikes after a node has made a given number of disk writes and requests. A simulated
// repair copies any record in which two replicas differ.
type injector struct {
	timeline []timelineEntry
	triggers []*stepTrigger
	// repairOdds makes the injector imitate anti-entropy at arbitrary moments. After one in repairOdds disk
	// writes, it copies a record from one replica to another. Zero turns this off.
	repairOdds int
	writes     int  // number of writes to all disks so far
	repairs    int  // number of injected record repairs in progress
	wiped      bool // a disk has been wiped; linearizability is not guaranteed if a second one is
	round      int  // counts how often all faults were ended; a fault scheduled under an older count is canceled
}

// timelineEntry is a line of a failure report, with its virtual time.
type timelineEntry struct {
	at   time.Duration
	text string
}

// stepTrigger calls fire after a machine has made a given number of further disk writes or requests. The
// field left counts them down.
type stepTrigger struct {
	machine *machine
	left    int
	fire    func()
}

func (r *linearRun) logEventf(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	r.timeline = append(r.timeline, timelineEntry{r.sched.Now(), text})
	r.sched.Tracef("%s", text)
}

// watchSteps installs the hooks that count each node's steps: its disk writes and its requests to other
// nodes.
func (r *linearRun) watchSteps() {
	r.net.OnSend = func(from kv.NodeID) { r.countStep(r.machines[from-1]) }
	for _, m := range r.machines {
		m.disk.OnCommit = func() {
			r.sched.Post("disk write at "+m.name, func(uint64) {
				r.writes++
				r.countStep(m)
				if r.repairOdds > 0 && r.oneIn(r.repairOdds) {
					r.scheduleAfter(r.between(10*time.Microsecond, time.Millisecond), "repair", func() { r.repairOne(m, r.pickOther(m)) })
				}
			})
		}
	}
}

func (r *linearRun) countStep(m *machine) {
	for _, t := range r.triggers {
		if t.machine != m {
			continue
		}
		if t.left--; t.left == 0 {
			r.triggers = without(r.triggers, t)
			t.fire()
		}
	}
}

// afterSteps calls fire after m has taken the given number of steps (disk writes or requests), and before it
// takes the next.
func (r *linearRun) afterSteps(m *machine, steps int, fire func()) *stepTrigger {
	t := &stepTrigger{m, steps, fire}
	r.triggers = append(r.triggers, t)
	return t
}

// pickOther returns a random machine other than m. It usually chooses among the first three replicas.
func (r *linearRun) pickOther(m *machine) *machine {
	candidates := r.owners[:3]
	if r.oneIn(4) {
		candidates = r.owners
	}
	return pickOne(r.rng, without(candidates, m)...)
}

// startFault starts a fault at m, or on the link from m to other. The fault ends after the duration, or when
// the returned function is called. A pause always lasts for the whole duration.
func (r *linearRun) startFault(kind plan.FaultKind, m, other *machine, duration time.Duration) (end func()) {
	if r.cfg.NoFaults {
		return func() {}
	}
	if kind == plan.Wipe && r.wiped {
		kind = plan.Kill
	}
	r.wiped = r.wiped || kind == plan.Wipe
	f := plan.Fault{At: r.sched.Now() - r.zero, For: duration, Kind: kind, Node: m.index, Size: r.rng.Float64(), Seed: r.rng.Uint64()}
	name := string(kind) + " of " + m.name
	if slices.Contains([]plan.FaultKind{plan.Cut, plan.CutOneWay, plan.Lag}, kind) {
		f.Other, name = other.index, name+" to "+other.name
	}
	r.logEventf("FAULT %s", name)
	heal := &faultEnd{heal: r.injectFault(f)}
	ending := &faultEnd{heal: func() {
		r.logEventf("end of the %s", name)
		heal.do()
	}}
	r.heals = append(r.heals, ending)
	r.scheduleAfter(duration, "end of a fault", ending.do)
	return ending.do
}

// scheduleFaults schedules count random faults within a period. Most faults hit the replica that orders
// writes. Half of the faults do not strike immediately: they wait until the target node has done a few more
// disk writes or requests.
func (r *linearRun) scheduleFaults(count int, period time.Duration) {
	round := r.round
	for range count {
		kind := pickOne(r.rng, plan.Kill, plan.Kill, plan.PowerCut, plan.PowerCut, plan.Blackout, plan.Wipe, plan.Pause, plan.Pause,
			plan.Isolate, plan.Isolate, plan.Cut, plan.CutOneWay, plan.Lag, plan.MessageLoss, plan.Duplication, plan.SlowDisk)
		m := pickOne(r.rng, r.owners[0], r.owners[0], r.owners[1], pickOne(r.rng, r.owners...))
		fire := func() { r.startFault(kind, m, r.pickOther(m), r.between(10*time.Millisecond, 1500*time.Millisecond)) }
		r.scheduleAfter(r.between(0, period), "fault", func() {
			switch {
			case r.round != round:
			case r.oneIn(2):
				fire()
			default:
				r.afterSteps(m, 1+r.rng.IntN(12), fire)
			}
		})
	}
}

// endFaults ends all faults, cancels those that have not begun, and waits until all nodes are in sync.
func (r *linearRun) endFaults() {
	r.triggers, r.repairOdds = nil, 0
	r.round++
	for _, h := range r.heals {
		h.do()
	}
	r.net.Heal()
	for deadline := r.sched.Now() + healTimeout; !r.allInSync(); r.wait(50 * time.Millisecond) {
		if r.sched.Now() > deadline {
			r.violatef("availability", "the nodes are not in sync %v after the faults have ended", healTimeout)
			return
		}
	}
}

// recordDigestsOf returns the digest of each record that a machine has in the run's partition, or nil if the
// machine is down.
func (r *linearRun) recordDigestsOf(m *machine) map[kv.Key]uint64 {
	if m.process == nil {
		return nil
	}
	found := make(map[kv.Key]uint64)
	r.checkDiskError(m.process.Store().ScanLeaves(r.partition, 0, 255, kv.Key{}, func(key kv.Key, _ kv.Record, digest uint64) error {
		found[key] = digest
		return nil
	}))
	return found
}

// differingKeys returns the keys that a repair could copy from one replica to another. These are the keys
// whose record is missing or different on the target. Keys that the target does not replicate are left out.
func (r *linearRun) differingKeys(from, to *machine) []kv.Key {
	if r.cfg.NoFaults || from.process == nil || to.process == nil {
		return nil
	}
	source, target := r.recordDigestsOf(from), r.recordDigestsOf(to)
	maps.DeleteFunc(source, func(key kv.Key, digest uint64) bool {
		return target[key] == digest || key.Bucket != r.databases[wideDB] && !slices.Contains(r.owners[:3], to)
	})
	return slices.SortedFunc(maps.Keys(source), kv.Key.Compare)
}

// repairOne picks a random record in which two replicas differ, and copies it from one to the other.
func (r *linearRun) repairOne(from, to *machine) {
	if keys := r.differingKeys(from, to); len(keys) > 0 {
		r.repairRecord(from, to, pickOne(r.rng, keys...), pickOne(r.rng, 0, 0, r.between(0, 500*time.Millisecond)))
	}
}

// repairRecord reads one record at a replica now and merges it into another after a delay, with the calls that anti-entropy
// and read repair use. It ignores network partitions: a repair may be the only message that gets through.
func (r *linearRun) repairRecord(from, to *machine, key kv.Key, delay time.Duration) {
	source, target := from.process.Replica(), to.process.Replica()
	fence, name := r.view.Digest(), "repair "+strconv.Itoa(r.nextID())
	delay += r.between(50*time.Microsecond, 100*time.Microsecond)
	r.repairs++
	r.logEventf("repair of %v from %s to %s, which takes %v", key, from.name, to.name, delay.Round(time.Millisecond))
	r.requests.Go(func() {
		defer r.sched.Post(name, func(uint64) { r.repairs-- })
		ctx, cancel := context.WithTimeout(context.Background(), settleTime)
		defer cancel()
		parcels, _, err := source.Parcels(fence, []kv.Key{key}, false)
		if err != nil {
			return
		}
		time.Sleep(delay)
		// A replica may refuse the record, as it may in a real repair.
		target.MergeParcels(ctx, fence, parcels, func(_ context.Context, key kv.Key, v kv.Version) ([]byte, error) {
			return source.ValueOf(key, 0, v)
		})
	})
}

func (r *linearRun) waitForRepairs() { r.sched.Run(func() bool { return r.repairs == 0 }) }

// repairAll copies all differing records between the replicas. It has the effect of anti-entropy, without the
// cost of waiting for it.
func (r *linearRun) repairAll() {
	for _, from := range r.owners {
		for _, to := range without(r.owners, from) {
			for _, key := range r.differingKeys(from, to) {
				if from.process != nil && to.process != nil {
					r.repairRecord(from, to, key, 0)
					r.waitForRepairs()
				}
			}
		}
	}
}
