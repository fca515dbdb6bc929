package sim

import (
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/kv"
)

// linearScene is a scenario of commands and faults. Purely random faults rarely produce the event orders that
// break a replication protocol, so most scenarios fix the outline of such an order and let the seed choose
// the details.
type linearScene struct {
	name  string
	nodes []int // the cluster sizes to choose from
	play  func(*linearRun)
}

func allLinearScenes() []linearScene {
	return []linearScene{
		{"random", []int{3, 3, 4, 5}, (*linearRun).playRandom},
		{"interrupted", []int{3, 3, 4}, (*linearRun).playInterrupted},
		{"switch", []int{3}, (*linearRun).playSwitch},
		{"other-n", []int{5}, (*linearRun).playOtherN},
		{"reaped", []int{3}, (*linearRun).playReaped},
		{"orphan", []int{3}, (*linearRun).playOrphan},
		{"backup", []int{3}, (*linearRun).playBackup},
		{"acknowledged", []int{3}, (*linearRun).playAcknowledged},
		{"long-reply", []int{3, 4}, (*linearRun).playLongReply},
	}
}

// LinearScenes returns the names of the fault scenarios that [RunLinear] takes in turn.
func LinearScenes() []string {
	scenes := allLinearScenes()
	names := make([]string, 0, len(scenes))
	for _, s := range scenes {
		names = append(names, s.name)
	}
	return names
}

func chooseLinearScene(seed uint64, name string) (linearScene, bool) {
	scenes := allLinearScenes()
	if name == "" {
		return scenes[seed%uint64(len(scenes))], true
	}
	if i := slices.IndexFunc(scenes, func(s linearScene) bool { return s.name == name }); i >= 0 {
		return scenes[i], true
	}
	return linearScene{}, false
}

// runWrite runs a read-modify-write command on the test object, through machine m. It retries while the node
// refuses the command.
func (r *linearRun) runWrite(o *object, m *machine) {
	r.retryCommand(o, m, func() linear.Command { return o.Change(r.rng, r.nextID()) })
}

// callRandom runs a random number of random commands, up to the argument most, each at one of the given
// machines.
func (r *linearRun) callRandom(o *object, most int, machines ...*machine) {
	for range r.rng.IntN(most + 1) {
		r.runCommand(o, pickOne(r.rng, machines...), o.Random(r.rng, r.nextID()))
	}
}

// playRandom runs concurrent clients on several objects, under random faults and repairs.
func (r *linearRun) playRandom() {
	databases := []int{ungroupedDB, taggedDB, wholeDB}
	if r.plan.Nodes == 5 {
		databases = append(databases, wideDB, wideDB)
	}
	for range 1 + r.rng.IntN(3) {
		r.addRandomObject(databases...)
	}
	r.runRandomLoad(15)
	if r.oneIn(4) { // in some runs, add a second phase of traffic that overlaps garbage collection
		r.endFaults()
		r.wait(plan.IDMemory - r.between(0, 3*time.Second))
		r.runRandomLoad(10)
	}
}

func (r *linearRun) runRandomLoad(commandsPerClient int) {
	period := r.between(500*time.Millisecond, 4*time.Second)
	r.repairOdds = pickOne(r.rng, 0, 4, 16)
	r.scheduleFaults(1+r.rng.IntN(5), period)
	r.startClients(2+r.rng.IntN(3), commandsPerClient, period, r.objects...)
	r.waitForClients()
}

// playInterrupted tests failover in the middle of a write. It stops the home (the replica that orders writes)
// at a random step of the write. Repairs then copy only some of the written records to other replicas, so the
// next home takes over from a partial state. The next home may be stopped as well.
func (r *linearRun) playInterrupted() {
	o := r.addRandomObject(ungroupedDB, taggedDB, wholeDB)
	home, others := r.owners[0], r.owners[1:]
	for range 3 {
		r.runWrite(o, home)
		r.wait(r.between(time.Millisecond, 100*time.Millisecond))
		if r.oneIn(3) { // sometimes cut a link, so that the next write reaches only one other replica
			r.startFault(plan.CutOneWay, home, r.owners[1+r.rng.IntN(2)], healTimeout)
		}
		if r.oneIn(3) {
			r.startClients(2, 3, 10*time.Millisecond, o)
		}
		r.interruptWrite(o, pickOne(r.rng, r.owners...), 1+r.rng.IntN(9),
			pickOne(r.rng, plan.Isolate, plan.Isolate, plan.Isolate, plan.Kill, plan.PowerCut))
		for range r.rng.IntN(4) {
			r.repairOne(pickOne(r.rng, home, home, r.pickOther(home)), r.owners[1+r.rng.IntN(2)])
			r.wait(r.between(200*time.Microsecond, time.Millisecond))
		}
		if r.oneIn(2) {
			r.startFault(pickOne(r.rng, plan.Kill, plan.Kill, plan.PowerCut, plan.Wipe), home, nil, healTimeout)
		}
		if r.oneIn(3) {
			r.interruptTakeover()
		}
		r.callRandom(o, 3, others...)
		r.runCommand(o, pickOne(r.rng, others...), o.Audit())
		r.endFaults()
		r.callRandom(o, 2, r.owners...)
		r.waitForClients()
	}
}

// interruptWrite starts a write at a node. It injects a fault at the replica that orders writes, once that
// replica has made the given number of disk writes or requests (steps). The fault lasts until endFaults.
func (r *linearRun) interruptWrite(o *object, at *machine, steps int, kind plan.FaultKind) {
	struck := false
	strike := func() {
		struck = true
		r.startFault(kind, r.owners[0], nil, healTimeout)
	}
	trigger := r.afterSteps(r.owners[0], steps, strike)
	r.startCommand(o, at, o.Change(r.rng, r.nextID()))
	if !r.waitUntil(100*time.Millisecond, func() bool { return struck }) { // the write finished before the fault was triggered
		r.triggers = without(r.triggers, trigger)
		strike()
	}
	// If the fault only cut the network, the node is still running. Let it finish any disk write that is in
	// progress.
	r.wait(r.between(100*time.Microsecond, 3*time.Millisecond))
}

// interruptTakeover arranges a fault in the middle of a leader failover. The key's second replica is stopped
// while it takes over as leader. Right afterwards all earlier faults end, so that the old leader comes back.
func (r *linearRun) interruptTakeover() {
	earlier := slices.Clone(r.heals)
	r.afterSteps(r.owners[1], 1+r.rng.IntN(12), func() {
		r.startFault(pickOne(r.rng, plan.Isolate, plan.Kill, plan.PowerCut), r.owners[1], nil, r.between(100*time.Millisecond, 2*time.Second))
		r.scheduleAfter(r.between(time.Microsecond, time.Millisecond), "return of the first home", func() {
			for _, fault := range earlier {
				fault.do()
			}
		})
	})
}

// playOrphan checks that an unreplicated write cannot undo newer ones. The home (the replica that orders
// writes) stores a write only on its own disk, and dies. Another replica takes over, sometimes while the
// third replica is paused. The new home serves a read, and then a few writes. Finally the old home comes back
// with its stale write.
func (r *linearRun) playOrphan() {
	o := r.addRandomObject(ungroupedDB, taggedDB, wholeDB)
	home, second, third := r.owners[0], r.owners[1], r.owners[2]
	for range 2 {
		r.runWrite(o, home)
		r.runWrite(o, home)
		r.wait(r.between(50*time.Millisecond, 300*time.Millisecond))
		r.interruptWrite(o, home, 1+r.rng.IntN(2), plan.Isolate)
		r.startFault(plan.Kill, home, nil, healTimeout)
		if !r.oneIn(4) {
			r.startFault(plan.Pause, third, nil, r.between(200*time.Millisecond, 900*time.Millisecond))
		}
		r.retryCommand(o, second, o.Audit)
		for range 1 + r.rng.IntN(3) {
			r.runCommand(o, pickOne(r.rng, second, third), o.SmallChange(r.rng, r.nextID()))
		}
		r.endFaults()
		if r.oneIn(2) {
			r.repairAll()
		}
		r.retryCommand(o, pickOne(r.rng, r.owners...), o.Audit)
	}
}

// playSwitch makes a bucket linearizable while clients increment its counters. No increment may be lost, even
// if the replica that will order the writes has missed some. That replica usually orders writes for another
// bucket already, and must not conclude from this that it is up to date.
func (r *linearRun) playSwitch() {
	neighbor := r.addRandomObject(ungroupedDB, taggedDB)
	counters := []*object{r.addObject(counterObject, switchedDB), r.addObject(counterObject, switchedDB)}
	if !r.oneIn(4) {
		r.runWrite(neighbor, r.owners[0])
	}
	period := r.between(10*time.Millisecond, 200*time.Millisecond)
	if r.oneIn(2) {
		r.startFault(pickOne(r.rng, plan.Isolate, plan.Pause, plan.Lag), r.owners[0], r.owners[1], period/2)
	}
	if r.oneIn(4) {
		r.repairOdds = 8
		r.scheduleFaults(2, period)
	}
	r.startClients(4, 10, period, counters...)
	r.wait(r.between(0, period/2))
	r.logEventf("turning on homes")
	r.putBucket(switchedDB, true)
	r.logEventf("homes are on")
	r.startClients(1, 6, period, r.objects...)
	r.waitForClients()
}

// playOtherN uses two buckets, A and B, with different replication factors. The replica that normally orders
// writes goes down, and misses writes to A. When it comes back, a command for B makes it catch up on B. It
// must not assume that it has thereby caught up on A too.
func (r *linearRun) playOtherN() {
	missed, first := r.addRandomObject(ungroupedDB, taggedDB), r.addRandomObject(wideDB)
	if r.oneIn(4) {
		missed, first = first, missed
	}
	home := r.owners[0]
	r.runWrite(missed, home)
	for range 2 {
		end := r.startFault(pickOne(r.rng, plan.Kill, plan.Isolate), home, nil, healTimeout)
		for range 1 + r.rng.IntN(3) {
			r.runWrite(missed, r.owners[1])
		}
		end()
		r.runWrite(first, home)
		r.runWrite(missed, home)
		r.callRandom(missed, 2, r.owners...)
	}
}

// playReaped deletes a key or lets it expire, and stops a replica in the middle of the garbage collection
// round that removes (reaps) the record. The key is written again, and then the replica returns with the old
// record.
func (r *linearRun) playReaped() {
	o := r.addObject(registerObject, pickOne(r.rng, ungroupedDB, ungroupedDB, taggedDB, wholeDB))
	register, home := o.Workload.(linear.Register), r.owners[0] //nolint:forcetypeassert,errcheck // as requested above
	for range 1 + r.rng.IntN(3) {
		r.runWrite(o, home)
	}
	r.runCommand(o, home, pickOne(r.rng, register.Set(r.nextID(), false, plan.MinTTL), register.Delete()))
	r.wait(plan.IDMemory - time.Second)
	var behind *machine
	for range 1 + r.rng.IntN(2) { // garbage-collecting a record may take two rounds
		if m := r.waitForReaping(); m != nil {
			behind = m
		}
	}
	if behind == nil {
		behind = r.owners[2]
	}
	r.startFault(pickOne(r.rng, plan.Kill, plan.Isolate), behind, nil, healTimeout)
	r.wait(r.between(50*time.Millisecond, 200*time.Millisecond))
	others := without(r.owners, behind)
	r.runCommand(o, pickOne(r.rng, others...), pickOne(r.rng, register.Set(r.nextID(), true, 0), o.Change(r.rng, r.nextID())))
	r.callRandom(o, 1, others...)
	r.endFaults()
	r.repairAll()
	r.runCommand(o, pickOne(r.rng, r.owners...), register.Set(r.nextID(), true, 0))
}

// waitForReaping waits for the moment at which garbage collection has changed a record on some replicas but
// not on all. It returns a replica that still has the old record, or nil. It never returns the leader
// replica. The caller must stop all client writes beforehand.
func (r *linearRun) waitForReaping() *machine {
	r.wait(100 * time.Millisecond) // let the previous round of garbage collection finish
	before, seen := r.recordDigestsOf(r.owners[0]), r.writes
	unchanged := func(m *machine) bool { return maps.Equal(r.recordDigestsOf(m), before) }
	changed := r.waitUntil(6*time.Second, func() bool {
		if r.writes == seen {
			return false
		}
		seen = r.writes
		return !unchanged(r.owners[0]) || !unchanged(r.owners[1]) || !unchanged(r.owners[2])
	})
	if behind := slices.DeleteFunc(slices.Clone(r.owners[1:]), func(m *machine) bool { return !unchanged(m) }); changed && len(behind) > 0 {
		r.logEventf("a replica has reaped a record")
		return pickOne(r.rng, behind...)
	}
	return nil
}

// playLongReply stops the home (the replica that orders writes) while a worker pops a job that is too long to
// be stored as a reply. The worker's own node stays up, so each job must reach the worker or stay in the
// queue. A check of linearizability would not notice a lost job, because it accepts an unknown outcome.
func (r *linearRun) playLongReply() {
	database := pickOne(r.rng, ungroupedDB, taggedDB, wholeDB)
	r.putBucket(database, true)
	home, queue := r.owners[0], r.findKey(database, "jobs").Name
	for _, letter := range []string{"a", "b", "c"} {
		job, worker := strings.Repeat(letter, kv.MaxAnswerBytes+1), r.pickOther(home)
		if reply, ok := r.callDirectly(home, database, "RPUSH", queue, job); !ok {
			r.violatef("availability", "job %s cannot be pushed although there is no fault: %q", letter, reply)
			return
		}
		r.wait(r.between(20*time.Millisecond, 100*time.Millisecond))
		r.afterSteps(home, 1+r.rng.IntN(6), func() {
			r.startFault(pickOne(r.rng, plan.Kill, plan.PowerCut, plan.Isolate, plan.CutOneWay), home, worker, healTimeout)
		})
		popped, ok := r.callDirectly(worker, database, "LPOP", queue)
		r.logEventf("LPOP at %s returns %.200q", worker.name, popped)
		r.endFaults()
		r.wait(6 * time.Second) // until the worker's node tries the first replica again
		if !ok {
			popped, _ = r.callDirectly(worker, database, "LPOP", queue)
		}
		if !slices.Equal(popped, []string{job}) {
			r.violatef("queue", "job %s is lost: the worker has received %.20q", letter, popped)
			return
		}
	}
}
