package sim

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
)

// LinearConfig selects what [RunLinear] does. With the zero value, the seed decides everything.
type LinearConfig struct {
	// Scene names the fault scenario to run, one of [LinearScenes]. If it is empty, consecutive seeds take
	// the scenarios in turn.
	Scene string
	// NoFaults runs the scenario's commands without injecting faults or extra replica repairs.
	NoFaults bool
	// Regions puts the nodes far apart: see [plan.DrawRoundTrip].
	Regions bool
	// Zones, if not 0, is the number of zones that the nodes declare.
	Zones int
	// Upgrades lets one node alternate between this release and the previous one: see [plan.Plan.WithUpgrade].
	Upgrades bool
	// Log, if set, receives every event.
	Log io.Writer
}

// LinearReport is the result of [RunLinear].
type LinearReport struct {
	Scene    string
	Trace    uint64                 // hash of all events; it depends only on the seed and the configuration
	Outcomes map[linear.Outcome]int // how many commands succeeded, failed, or have an unknown outcome
	// Failure describes the first violation, with the faults and the object's history. It is empty if there is none.
	Failure string
}

// RunLinear sends Redis commands to a simulated cluster under faults, and checks that the replies are
// linearizable. It must not be called inside a synctest bubble.
func RunLinear(t *testing.T, seed uint64, cfg LinearConfig) LinearReport {
	t.Helper()
	scene, ok := chooseLinearScene(seed, cfg.Scene)
	if !ok {
		t.Fatalf("unknown scene %q: choose one of %v", cfg.Scene, LinearScenes())
	}
	var r *linearRun
	synctest.Test(t, func(*testing.T) {
		r = newLinearRun(seed, cfg, pickOne(random.NewRand(seed, random.SaltScene), scene.nodes...))
		r.start()
		scene.play(r)
		r.auditAfterRecovery()
		r.stop()
		r.auditBackups()
	})
	report := LinearReport{Scene: scene.name, Trace: r.sched.TraceHash(), Outcomes: make(map[linear.Outcome]int), Failure: r.findViolation()}
	for _, o := range r.objects {
		for _, op := range o.history {
			report.Outcomes[op.Outcome]++
		}
	}
	return report
}

// linearRun is one run of [RunLinear]. Only the scheduler's goroutine uses it. A scene (fault scenario) is
// ordinary sequential code on that goroutine: the cluster, the background clients and scheduled faults
// advance whenever the scene waits.
type linearRun struct {
	injector
	*world

	cfg LinearConfig
	rng *rand.Rand
	// partition is the partition that holds all keys of the run. They therefore share one home (the replica
	// that orders writes), and fail over together.
	partition uint16
	// owners lists all machines in the partition's preference order. While the first is reachable, it is the
	// home: the replica that orders writes.
	owners  []*machine
	objects []*object
	homed   map[int]bool // by Redis database: whether all nodes know that it is linearizable
	lastID  int
	running int // number of commands and background clients that have not finished
	backups []*linearBackup

	logKeyTaken bool // chooseKey has already handed out a key whose record also stores a transaction log
}

// object is a key, or a few keys of one group (keys that can change atomically). Its history is checked on
// its own.
type object struct {
	linear.Workload

	name     string
	database int
	history  []*linear.Operation
}

// The Redis databases of a run. Each is stored in a bucket with different settings.
const (
	ungroupedDB = iota // a linearizable bucket without multi-key atomicity
	taggedDB           // keys with the same {tag} change atomically; in some runs, all keys of a Redis hash slot do
	wholeDB            // any keys of the bucket can change together atomically
	wideDB             // keys with the same {tag} change atomically, and the bucket has n=5
	switchedDB         // the bucket starts eventually consistent, and is made linearizable during the run
)

func newLinearRun(seed uint64, cfg LinearConfig, nodes int) *linearRun {
	rng := random.NewRand(seed, random.SaltLinear)
	r := &linearRun{cfg: cfg, rng: rng, partition: uint16(rng.IntN(plan.Partitions)), homed: make(map[int]bool)}
	roundTrip := plan.DrawRoundTrip(seed, cfg.Regions)
	r.world = newWorld(plan.Plan{Seed: seed, Nodes: nodes, Zones: cfg.Zones, RoundTrip: roundTrip, Repairs: core.RepairOptions{
		Exchange: r.between(time.Second, 20*time.Second), SecondLook: 200 * time.Millisecond, Scrub: time.Hour,
		Chapter: r.between(200*time.Millisecond, 2*time.Second), ReapEvery: r.between(500*time.Millisecond, 3*time.Second),
		Reap: reap.Rules{
			After: r.between(time.Millisecond, 2*time.Second), Skew: 2 * linear.ExpiryTolerance, IDMemory: plan.IDMemory,
			FoldEntries: 1 + rng.IntN(4), FoldTotals: 1, FoldQuiet: time.Second,
		},
	}})
	if cfg.Upgrades {
		r.plan = r.plan.WithUpgrade()
	}
	if cfg.Log != nil {
		r.sched.Log = cfg.Log
	}
	whole := r.findInPartition(func(n string) kv.Key { return kv.Key{Bucket: "whole" + n + kv.GroupAll, Name: "any"} })
	tagged := pickOne(rng, kv.GroupTag, kv.GroupSlot)
	r.databases = []string{"ungrouped", "tagged" + tagged, whole.Bucket, "wide" + kv.GroupTag, "switched"}
	r.owners = r.ownersOf(whole, r.plan.Nodes)
	r.watchSteps()
	return r
}

// findInPartition returns the first key in a numbered series that belongs to the run's partition.
func (r *linearRun) findInPartition(series func(number string) kv.Key) kv.Key {
	for n := 0; ; n++ {
		if key := series(strconv.Itoa(n)); uint16(r.view.Newest().Partition(key.Hash())) == r.partition {
			return key
		}
	}
}

// findKey returns a key of the run's partition whose name contains label. In a database that groups keys by
// {tag}, all returned keys have the same tag.
func (r *linearRun) findKey(database int, label string) kv.Key {
	name, prefix := r.databases[database], ""
	if kv.Grouped(name) && !kv.IsOneGroup(name) {
		prefix = r.findInPartition(func(n string) kv.Key { return kv.Key{Bucket: name, Name: "{" + n + "}"} }).Name
	}
	return r.findInPartition(func(n string) kv.Key { return kv.Key{Bucket: name, Name: prefix + label + "." + n} })
}

// chooseKey returns the key for a new test object. Keys with the same {tag} share a transaction log, which is
// stored in the record of one particular key. At most once per run, chooseKey returns that key, to test that
// the record can hold a user's value as well as the log.
func (r *linearRun) chooseKey(kind objectKind, database int) kv.Key {
	key := r.findKey(database, fmt.Sprintf("%s%d", kind, len(r.objects)))
	if database != taggedDB || kind == bankObject || kind == queueObject || r.logKeyTaken || r.oneIn(3) {
		return key
	}
	r.logKeyTaken = true
	return key.Log()
}

// between returns a random duration. It has nanosecond precision, so that independent events do not coincide.
func (r *linearRun) between(least, most time.Duration) time.Duration {
	return least + time.Duration(r.rng.Int64N(int64(most-least)))
}

func (r *linearRun) oneIn(n int) bool { return r.rng.IntN(n) == 0 }

func (r *linearRun) nextID() int {
	r.lastID++
	return r.lastID
}

// scheduleAfter schedules do to run after the delay.
func (r *linearRun) scheduleAfter(delay time.Duration, name string, do func()) {
	r.sched.Schedule(r.sched.Now()+delay, name+" "+strconv.Itoa(r.nextID()), do)
}

// waitUntil runs the cluster until the condition holds, or the time limit has passed. It reports whether the condition holds.
func (r *linearRun) waitUntil(limit time.Duration, condition func() bool) bool {
	expired, holds := false, false
	r.scheduleAfter(limit, "time limit", func() { expired = true })
	r.sched.Run(func() bool {
		holds = condition()
		return holds || expired
	})
	return holds
}

// runRequest runs an operator's request on another goroutine, and runs the cluster until it returns.
func (r *linearRun) runRequest(name string, request func(context.Context) error) (err error) {
	done := false
	r.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), operatorTimeout)
		defer cancel()
		err = request(ctx)
		r.sched.Post(name, func(uint64) { done = true })
	})
	r.sched.Run(func() bool { return done })
	return err
}

// putBucket configures the bucket of a Redis database, making it linearizable if homes is true. It retries
// until all nodes know the change.
func (r *linearRun) putBucket(database int, homes bool) {
	change := bucket.Change{Policy: bucket.LWW, Home: homes, AwaitMigration: database != switchedDB}
	if database == wideDB {
		change.N = 5
	}
	for deadline := r.sched.Now() + healTimeout; r.sched.Now() < deadline; r.wait(100 * time.Millisecond) {
		p := pickOne(r.rng, r.machines...).process
		if p == nil {
			continue
		}
		var unreached []string
		err := r.runRequest("bucket change", func(ctx context.Context) (err error) {
			unreached, err = p.PutBucket(ctx, r.databases[database], change)
			return err
		})
		if err == nil && len(unreached) == 0 {
			r.homed[database] = homes
			return
		}
	}
	r.violatef("availability", "bucket %s could not be changed", r.databases[database])
}

// objectKind selects the workload of an object.
type objectKind string

const (
	counterObject  objectKind = "counter"
	registerObject objectKind = "register"
	bankObject     objectKind = "bank" // uses three keys, and so needs a database with multi-key atomicity
	hashObject     objectKind = "hash"
	queueObject    objectKind = "queue"
	streamObject   objectKind = "stream"
)

// addObject adds a test object (one or a few keys with a workload), and creates its bucket if necessary. Call
// it before the faults begin. If the database supports multi-key atomicity, all its objects share one commit
// log.
func (r *linearRun) addObject(kind objectKind, database int) *object {
	if _, exists := r.homed[database]; !exists {
		r.putBucket(database, database != switchedDB)
	}
	name, key := r.databases[database], r.chooseKey(kind, database).Name
	o := &object{name: key + " in bucket " + name, database: database}
	r.objects = append(r.objects, o)
	switch kind {
	case counterObject:
		o.Workload = linear.Counter{Key: key}
	case registerObject:
		o.Workload = linear.Register{Counter: linear.Counter{Key: key}, MinTTL: plan.MinTTL}
	case bankObject:
		o.Workload = linear.GroupBank{Keys: [3]string{key + ":a", key + ":b", key + ":c"}}
	case hashObject:
		o.Workload = linear.HashBank{Key: key}
	case queueObject:
		o.Workload = linear.Queue{Lists: []string{key}}
		if kv.Grouped(name) {
			o.Workload = linear.Queue{Lists: []string{key + ":waiting", key + ":active"}}
		}
	case streamObject:
		stream := &linear.Stream{Key: key}
		o.Workload = stream
		r.retryCommand(o, r.owners[0], stream.CreateGroup)
	}
	return o
}

// addRandomObject adds an object of any kind to one of the databases.
func (r *linearRun) addRandomObject(databases ...int) *object {
	database := pickOne(r.rng, databases...)
	kinds := []objectKind{registerObject, hashObject, queueObject, streamObject}
	if kv.Grouped(r.databases[database]) {
		kinds = append(kinds, bankObject, bankObject)
	}
	return r.addObject(pickOne(r.rng, kinds...), database)
}

// sendCommand starts a command at a node. It calls the last argument when the command has ended.
func (r *linearRun) sendCommand(o *object, m *machine, c linear.Command, then func()) *linear.Operation {
	op := &linear.Operation{Command: c, Node: m.index}
	name := "command " + strconv.Itoa(r.nextID())
	r.running++
	finish := func(outcome linear.Outcome, reply string) {
		op.End, op.Done, op.Outcome, op.Reply = r.sched.Now(), true, outcome, reply
		r.sched.Tracef("%s: %s", name, op.Describe(r.zero))
		r.running--
		then()
	}
	r.scheduleAfter(r.between(time.Microsecond, 200*time.Microsecond), name, func() {
		p := m.process
		op.Begin, op.AnyReply = r.sched.Now(), !r.homed[o.database]
		if p == nil {
			finish(linear.Failed, "connection refused")
			return
		}
		o.history = append(o.history, op)
		report := func(elements []string, err error) {
			r.sched.Post(name, func(uint64) {
				switch {
				case op.Done:
				case err != nil || m.process != p:
					finish(linear.Unknown, "connection lost")
				default:
					finish(c.Interpret(elements))
				}
			})
		}
		// The goroutines of a killed process keep running, and race with its shutdown. The client must not
		// wait for them.
		stop := context.AfterFunc(p.endpoint.Lifetime, func() { report(nil, net.ErrClosed) })
		r.requests.Go(func() {
			defer stop()
			report(p.redis.call(o.database, c.Args))
		})
	})
	return op
}

// startCommand starts a command without waiting for it.
func (r *linearRun) startCommand(o *object, m *machine, c linear.Command) *linear.Operation {
	return r.sendCommand(o, m, c, func() {})
}

// runCommand runs a command and waits for its outcome.
func (r *linearRun) runCommand(o *object, m *machine, c linear.Command) *linear.Operation {
	op := r.startCommand(o, m, c)
	r.sched.Run(func() bool { return op.Done })
	return op
}

// retryCommand sends commands until one succeeds, and reports whether one did. It gives up after a write with
// an unknown outcome, or after 12 attempts, because each attempt lengthens the history.
func (r *linearRun) retryCommand(o *object, m *machine, next func() linear.Command) bool {
	for attempt := range 12 {
		if op := r.runCommand(o, m, next()); op.Outcome == linear.OK || op.Outcome == linear.Unknown && op.Access == linear.Write {
			return op.Outcome == linear.OK
		}
		r.wait(5 * time.Millisecond << attempt)
	}
	return false
}

// maxUnknownWrites limits the writes with an unknown outcome that background clients add to one
// object. The time to check a history grows exponentially with their number.
const maxUnknownWrites = 4

// startClients starts clients that each send count random commands to random nodes, one at a time, over about the given period.
func (r *linearRun) startClients(clients, count int, period time.Duration, objects ...*object) {
	var next func(left int)
	next = func(left int) {
		if left == 0 {
			r.running--
			return
		}
		pause := r.between(0, time.Millisecond)
		if r.oneIn(4) { // bursts make commands overlap
			pause = r.between(0, 8*period/time.Duration(count))
		}
		r.scheduleAfter(pause, "client", func() {
			o := pickOne(r.rng, objects...)
			c := o.Random(r.rng, r.nextID())
			switch {
			case o.countUnknownWrites() >= maxUnknownWrites:
				c = o.Audit()
			case !r.homed[o.database]:
				c = o.SmallChange(r.rng, r.nextID())
			}
			r.sendCommand(o, pickOne(r.rng, r.machines...), c, func() { next(left - 1) })
		})
	}
	for range clients {
		r.running++
		next(count)
	}
}

func (o *object) countUnknownWrites() (n int) {
	for _, op := range o.history {
		if op.Done && op.Outcome == linear.Unknown && op.Access == linear.Write {
			n++
		}
	}
	return n
}

// waitForClients waits until all commands have ended.
func (r *linearRun) waitForClients() { r.sched.Run(func() bool { return r.running == 0 }) }

// auditAfterRecovery ends all faults, and reads every object three times: immediately, after all records have
// been repaired, and after killing the replica that orders writes. Each of these reads may expose a different
// write that reached only some replicas.
func (r *linearRun) auditAfterRecovery() {
	r.waitForClients()
	r.endFaults()
	auditAll := func(m *machine) {
		for _, o := range r.objects {
			if !r.retryCommand(o, m, o.Audit) {
				r.violatef("availability", "%s cannot be read after the faults have ended: %s", o.name, o.history[len(o.history)-1].Reply)
			}
		}
	}
	auditAll(pickOne(r.rng, r.machines...))
	r.repairAll()
	auditAll(pickOne(r.rng, r.machines...))
	if slices.ContainsFunc(r.machines, (*machine).isSwitchingToHomes) { // requests need all members until then
		r.waitForNewN()
	}
	r.startFault(plan.Kill, r.owners[0], nil, healTimeout)
	auditAll(r.owners[1])
}

// checkBudget is the maximum number of model steps for checking the linearizability of one history, which is
// about a minute of search. Histories are kept short, so a check normally takes milliseconds.
const checkBudget = 100_000_000

// findViolation checks the history of every object. It returns a description of the first violation, or an
// empty string.
func (r *linearRun) findViolation() string {
	for _, o := range r.objects {
		switch linear.Check(o.history, checkBudget) {
		case linear.Illegal:
			culprit := linear.FirstViolation(o.history, checkBudget)
			return "the history of " + o.name + " is not linearizable\n" + r.formatTimeline(o.history, culprit)
		case linear.Undecided:
			return "the check of " + o.name + " used up its budget: make the scene's history shorter\n" + r.formatTimeline(o.history, nil)
		case linear.Legal:
		}
	}
	if len(r.violations) > 0 {
		return fmt.Sprintf("%v\n%s", r.violations[0], r.formatTimeline(nil, nil))
	}
	return ""
}

// formatTimeline lists the faults and the operations in the order in which they began. If culprit is not nil,
// the list marks that operation and omits everything that began after it ended.
func (r *linearRun) formatTimeline(history []*linear.Operation, culprit *linear.Operation) string {
	lines := slices.Clone(r.timeline)
	for _, op := range history {
		line := timelineEntry{op.Begin, op.Describe(r.zero)}
		if op == culprit {
			line.text += "   <== no order of the commands explains this reply"
		}
		lines = append(lines, line)
	}
	slices.SortStableFunc(lines, func(a, b timelineEntry) int { return cmp.Compare(a.at, b.at) })
	var b strings.Builder
	b.WriteString("replicas, the home first:")
	for _, m := range r.owners {
		b.WriteString(" " + m.name)
	}
	b.WriteString("; times in seconds\n")
	for _, line := range lines {
		if culprit == nil || line.at <= culprit.End {
			fmt.Fprintf(&b, "%9.4f %s\n", (line.at - r.zero).Seconds(), line.text)
		}
	}
	return b.String()
}

func pickOne[T any](rng *rand.Rand, choices ...T) T { return choices[rng.IntN(len(choices))] }
