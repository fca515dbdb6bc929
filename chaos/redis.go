package chaos

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/starling-kv/starling/chaos/history"
	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/kv"
)

// The Redis databases that a run uses. In all of them, one replica of each key orders its writes. They differ
// in which keys can change together atomically: none, those with the same hash tag, or all.
const (
	ungroupedDatabase = iota
	taggedDatabase
	wholeDatabase
)

var redisBuckets = []string{
	ungroupedDatabase: "redis-ungrouped", taggedDatabase: "redis" + kv.GroupTag, wholeDatabase: "redis" + kv.GroupAll,
}

const (
	// redisTimeout limits one Redis command. By default, a fault suspends a node for less time than this, so
	// clients still receive the reply that the node sends after it resumes.
	redisTimeout = 10 * time.Second
	redisTags    = 4 // number of distinct Redis hash tags; few, so that several test objects share a tag
	maxBurst     = 3

	// Limits on the history of one object. The time to check a history grows with its length, and
	// exponentially with the number of commands that may take effect at the same moment. A write with an
	// unknown outcome may take effect at any later point in the history.
	maxAcknowledged  = 100
	maxHistory       = 300 // maximum number of commands in an object's history, including rejected ones
	maxUnknownWrites = 3
	// maxUndecided limits how many commands on one object may be unresolved. That includes commands in flight
	// and writes with an unknown outcome.
	maxUndecided = 6
)

// redisKind describes a type of test object, such as a queue. The report has a separate result for each kind.
type redisKind struct {
	name, checker string
	databases     []int
	workload      func(key string, database int) linear.Workload
}

var redisKinds = []redisKind{
	{"register", "Redis registers", []int{ungroupedDatabase, taggedDatabase, wholeDatabase}, func(key string, _ int) linear.Workload {
		// This workload sets no TTLs, because the checker could model them only with exact clocks.
		return linear.Register{Counter: linear.Counter{Key: key}}
	}},
	{"bank", "Redis bank in a group", []int{taggedDatabase, wholeDatabase}, func(key string, _ int) linear.Workload {
		return linear.GroupBank{Keys: [3]string{key + ":a", key + ":b", key + ":c"}}
	}},
	{"hash", "Redis bank in a hash", []int{ungroupedDatabase, taggedDatabase, wholeDatabase}, func(key string, _ int) linear.Workload {
		return linear.HashBank{Key: key}
	}},
	{"queue", "Redis queue", []int{ungroupedDatabase, taggedDatabase, wholeDatabase}, func(key string, database int) linear.Workload {
		if database == ungroupedDatabase {
			return linear.Queue{Lists: []string{key}}
		}
		return linear.Queue{Lists: []string{key + ":waiting", key + ":active"}}
	}},
	{"stream", "Redis consumer group", []int{ungroupedDatabase, taggedDatabase, wholeDatabase}, func(key string, _ int) linear.Workload {
		return &linear.Stream{Key: key}
	}},
}

// redisWorkload sends Redis commands to all nodes, and checks that the replies are linearizable.
//
// It uses one object of each kind at a time. When the history of an object reaches a limit, the object is
// retired and replaced by one with new keys. A retired object stays untouched through a few more faults, and
// is then read, checked and discarded. Memory use therefore does not grow with the length of the run.
type redisWorkload struct {
	t       *tester
	running sync.WaitGroup

	mu      sync.Mutex // guards the fields below, and the Workload of every object
	rng     *rand.Rand
	lastID  int
	active  []*redisObject // for each kind of test object, the one that currently receives commands
	objects []*redisObject // all objects that have not been checked yet

	// Only the goroutine that checks linearizability uses the following fields.
	budget   int               // maximum number of steps in the linearizability search for one history
	verdicts []history.Verdict // the checker's result for each kind of test object
	unknown  []int             // number of writes with an unknown outcome, for each kind of test object
	backups  backupResults
	saved    int            // number of histories written to the report directory
	savedFor map[string]int // the same, for each checker
}

// redisObject is one key, or a few keys that change atomically, whose history is checked independently of all
// others.
type redisObject struct {
	linear.Workload

	key            string
	kind, database int
	history        []*linear.Operation
	backupReads    []*linear.Operation // what each restored backup held for this object, recorded as one read operation per backup
	running        []*host             // the nodes that are executing a command on the object
	// setup is a command that must succeed before any other is sent for this object. It is nil if there is
	// none, or once it has succeeded. setupAt is the time of that success.
	setup                       *linear.Command
	setupAt                     time.Duration
	acknowledged, unknownWrites int
	lastUsed                    time.Duration
}

func newRedisWorkload(t *tester) *redisWorkload {
	l := &redisWorkload{t: t, budget: checkBudget, rng: rand.New(rand.NewPCG(t.Seed, 0)), unknown: make([]int, len(redisKinds))}
	l.savedFor = make(map[string]int)
	l.backups.verdict = history.Verdict{Checker: "restored backups", Unit: "objects"}
	for kind := range redisKinds {
		l.active = append(l.active, l.addObject(kind))
		l.verdicts = append(l.verdicts, history.Verdict{Checker: redisKinds[kind].checker, Unit: "commands"})
	}
	return l
}

// createRedisBuckets creates the buckets of the Redis databases before the first fault. A node would create
// them on first use, but with the cluster's default replication factor.
func (t *tester) createRedisBuckets(ctx context.Context) error {
	for _, name := range redisBuckets {
		err := retry(ctx, func() error {
			b, err := t.hosts[0].client.PutBucket(ctx, name, client.Properties{Policy: client.PolicyLWW, N: replicas, Home: true})
			if err == nil && len(b.Unheard) > 0 {
				return fmt.Errorf("%v did not receive the change", b.Unheard)
			}
			return err
		})
		if err != nil {
			return fmt.Errorf("create the bucket %s: %w", name, err)
		}
	}
	return nil
}

func (l *redisWorkload) nextID() int {
	l.lastID++
	return l.lastID
}

func (l *redisWorkload) addObject(kind int) *redisObject {
	k := redisKinds[kind]
	o := &redisObject{key: k.name + strconv.Itoa(l.nextID()), kind: kind, database: k.databases[l.rng.IntN(len(k.databases))]}
	if o.database == taggedDatabase {
		o.key = fmt.Sprintf("{%d}%s", l.rng.IntN(redisTags), o.key)
	}
	o.Workload = k.workload(o.key, o.database)
	if stream, ok := o.Workload.(*linear.Stream); ok {
		o.setup = new(stream.CreateGroup())
	}
	l.objects = append(l.objects, o)
	return o
}

// start starts the load, the checks and the backups. The returned function stops them, and waits for the
// commands and the backup that are in progress.
func (l *redisWorkload) start(ctx context.Context) (stop func()) {
	pacing, cancel := context.WithCancel(ctx)
	l.running.Go(func() { l.sendBursts(pacing) })
	l.running.Go(func() { l.checkContinually(ctx, pacing.Done()) })
	return func() {
		cancel()
		l.running.Wait()
	}
}

// sendBursts sends a few commands for one object to different nodes at the same time, so that they overlap even at a low rate.
func (l *redisWorkload) sendBursts(ctx context.Context) {
	pace := rate.NewLimiter(rate.Limit(l.t.RedisRate), maxBurst+l.t.RedisRate/50)
	inFlight := make([]chan struct{}, len(l.t.hosts))
	for i := range inFlight {
		inFlight[i] = make(chan struct{}, maxInFlight)
	}
	for size := 1; pace.WaitN(ctx, size) == nil; size = 1 + rand.IntN(maxBurst) {
		kind := rand.IntN(len(redisKinds))
		serving := slices.DeleteFunc(rand.Perm(len(l.t.hosts)), func(i int) bool { return !l.t.hosts[i].serving.Load() })
		if l.t.paused.Load() {
			continue
		}
		for _, index := range serving[:min(size, len(serving))] {
			select {
			case inFlight[index] <- struct{}{}:
				l.running.Go(func() {
					l.sendRandom(ctx, l.t.hosts[index], kind)
					<-inFlight[index]
				})
			default: // the node has too many commands in flight, so skip it
			}
		}
	}
}

// startSurge starts clients that each send a few commands back to back, and returns once they have begun. A
// fault injected right afterwards is then likely to interrupt commands, which would rarely happen at the
// normal rate.
func (l *redisWorkload) startSurge(ctx context.Context) {
	const commandsPerClient, longestWait = 6, 200 * time.Millisecond
	waiting, underWay := context.WithTimeout(ctx, longestWait)
	defer underWay()
	for client := range maxBurst * len(redisKinds) {
		h := l.t.httpLoad.randomHost()
		l.running.Go(func() {
			for range commandsPerClient {
				if l.sendRandom(ctx, h, client%len(redisKinds)) {
					underWay()
				}
			}
		})
	}
	<-waiting.Done()
}

// sendRandom sends a random command for the current test object of the given kind, and reports whether it
// did. It sends nothing if the node is unreachable, or if too many of the object's commands are running or
// have an unknown outcome.
func (l *redisWorkload) sendRandom(ctx context.Context, h *host, kind int) bool {
	l.mu.Lock()
	o := l.active[kind]
	l.mu.Unlock()
	conn, err := l.t.connectRedis(ctx, h, o.database)
	if err != nil {
		return false
	}
	defer conn.close()
	op := l.beginRandom(o, h)
	if op != nil {
		l.executeCommand(conn, o, h, op)
	}
	return op != nil
}

func (l *redisWorkload) beginRandom(o *redisObject, h *host) *linear.Operation {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	// Allow only one command in flight per node for this object. Otherwise commands stuck on a hung node
	// could reach the limit maxUndecided, and block those for healthy nodes.
	case l.active[o.kind] != o, slices.Contains(o.running, h), len(o.running)+o.unknownWrites >= maxUndecided:
		return nil
	case o.setup == nil:
		return l.beginCommand(o, h, o.Random(l.rng, l.nextID()))
	case len(o.running) == 0:
		return l.beginCommand(o, h, *o.setup)
	}
	return nil
}

// beginCommand adds a command to the history of an object. The caller must hold l.mu, and must pass the
// result to executeCommand.
func (l *redisWorkload) beginCommand(o *redisObject, h *host, c linear.Command) *linear.Operation {
	op := &linear.Operation{Command: c, Node: h.index + 1, Begin: l.t.now()}
	o.history, o.running = append(o.history, op), append(o.running, h)
	return op
}

// executeCommand sends a command and records its result. If the object's history has reached its size limit,
// a new object takes its place.
func (l *redisWorkload) executeCommand(conn *redisConn, o *redisObject, h *host, op *linear.Operation) {
	elements, err := conn.call(op.Args...)
	end := l.t.now()
	l.mu.Lock()
	defer l.mu.Unlock()
	op.End, op.Done, o.lastUsed = end, true, end
	if err != nil {
		op.Outcome, op.Reply = linear.Unknown, err.Error()
	} else {
		op.Outcome, op.Reply = op.Interpret(elements)
	}
	o.running = slices.DeleteFunc(o.running, func(other *host) bool { return other == h })
	switch {
	case op.Outcome == linear.OK:
		if o.acknowledged++; o.setup != nil {
			o.setup, o.setupAt = nil, end
		}
	case op.Outcome == linear.Unknown && op.Access == linear.Write:
		o.unknownWrites++
	}
	full := o.acknowledged >= maxAcknowledged || len(o.history) >= maxHistory || o.unknownWrites >= maxUnknownWrites
	// Switch to a fresh test object if this one's history is full, or if its setup command has an unknown
	// outcome. Setup cannot simply be retried: creating a stream's consumer group fails if the group exists.
	setupUnknown := o.setup != nil && o.unknownWrites > 0
	if l.active[o.kind] == o && (full || setupUnknown) {
		l.active[o.kind] = l.addObject(o.kind)
	}
}

// redisConn is a connection to one database of a node.
type redisConn struct {
	socket net.Conn
	client linear.Conn
}

// connectRedis opens a connection and selects a database. Each command gets a new connection: a reused one
// might already be broken, which would needlessly make the command's outcome unknown.
func (t *tester) connectRedis(ctx context.Context, h *host, database int) (_ *redisConn, err error) {
	var socket net.Conn
	dial := func() (err error) {
		socket, err = (&net.Dialer{Timeout: redisTimeout}).DialContext(ctx, "tcp", h.redis)
		return err
	}
	// Dial from inside the node's network namespace, because the Redis port listens on its loopback interface.
	if t.local.network != nil && h.index < len(t.hosts) {
		err = t.local.network.RunOn(h.index, dial)
	} else {
		err = dial()
	}
	if err != nil {
		return nil, err
	}
	conn := &redisConn{socket, linear.NewConn(socket)}
	defer context.AfterFunc(ctx, conn.close)()
	reply, err := conn.call("SELECT", strconv.Itoa(database))
	if err == nil && linear.IsError(reply) {
		err = fmt.Errorf("SELECT: %s", reply[0])
	}
	if err != nil {
		conn.close()
		return nil, err
	}
	return conn, nil
}

func (c *redisConn) call(args ...string) ([]string, error) {
	if err := c.socket.SetDeadline(time.Now().Add(redisTimeout)); err != nil {
		return nil, err
	}
	return c.client.Call(args...)
}

func (c *redisConn) close() { _ = c.socket.Close() } // no reply is pending, so the error does not matter

const (
	// retirementDelay is the time between a test object's last command and its final read, so that several
	// faults and repairs happen in between.
	retirementDelay = 30 * time.Second
	// checkBudget limits the linearizability search for one history, in steps. It amounts to a few seconds
	// and a few hundred megabytes.
	checkBudget       = 2_000_000
	maxSavedHistories = 20 // for each checker, so that a frequent violation does not hide a rare one
)

// checkContinually runs two background jobs until done is closed. It checks and discards the histories of
// test objects that the workload has finished with. It also takes backups, and restores them to verify them.
// One goroutine does both, so that no object is discarded while a restore still needs it.
func (l *redisWorkload) checkContinually(ctx context.Context, done <-chan struct{}) {
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	for nextBackup := firstBackup; ; {
		select {
		case <-done:
			return
		case <-ticker.C:
		}
		for _, o := range l.findObjects(l.isDue) {
			if l.finishObject(ctx, o) != nil {
				break // a fault prevents the read; try again at the next tick
			}
		}
		if start := l.t.now(); start >= nextBackup && !l.t.paused.Load() {
			restoreTime := l.checkBackup(ctx)
			nextBackup = max(start+backupInterval, l.t.now()+restorePauseFactor*restoreTime)
		}
	}
}

func (l *redisWorkload) findObjects(wanted func(*redisObject) bool) []*redisObject {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(l.objects), func(o *redisObject) bool { return !wanted(o) })
}

func (l *redisWorkload) isDue(o *redisObject) bool {
	return l.active[o.kind] != o && len(o.running) == 0 && l.t.now() >= o.lastUsed+retirementDelay
}

// checkRemaining checks all remaining objects after the load has stopped, and returns the verdicts for the
// whole run.
func (l *redisWorkload) checkRemaining(ctx context.Context) []history.Verdict {
	for _, o := range l.findObjects(func(*redisObject) bool { return true }) {
		if err := retry(ctx, func() error { return l.finishObject(ctx, o) }); err != nil {
			l.verdicts[o.kind].AddViolationf("%s cannot be read after the last fault: %v", o.key, err)
			break // give up, because the read of each remaining object might also take minutes to time out
		}
	}
	for _, o := range l.findObjects(func(*redisObject) bool { return true }) {
		l.checkObject(o)
	}
	for kind, n := range l.unknown {
		l.verdicts[kind].Note = "writes with an unknown outcome: " + formatCount(n)
	}
	return append(l.verdicts, l.backups.finalVerdict())
}

// finishObject reads the final state of an object that is not in use, and then checks its history. If the
// read fails, it returns the error and leaves the object unchanged.
func (l *redisWorkload) finishObject(ctx context.Context, o *redisObject) error {
	if o.setup == nil {
		op, err := l.readObject(ctx, l.t.httpLoad.randomHost(), o)
		if err != nil {
			return err
		}
		o.history = append(o.history, op)
	}
	l.checkObject(o)
	return nil
}

// readObject reads the complete state of an object with one script. It returns an error if a fault prevented
// the read. An error reply that no fault can explain is returned as the operation's result, for the checker
// to reject.
func (l *redisWorkload) readObject(ctx context.Context, h *host, o *redisObject) (*linear.Operation, error) {
	conn, err := l.t.connectRedis(ctx, h, o.database)
	if err != nil {
		return nil, err
	}
	defer conn.close()
	op := &linear.Operation{Command: o.Audit(), Node: h.index + 1, Begin: l.t.now(), Done: true}
	elements, err := conn.call(op.Args...)
	if op.End = l.t.now(); err != nil {
		return nil, err
	}
	if op.Outcome, op.Reply = op.Interpret(elements); op.Outcome != linear.OK {
		return nil, errors.New(op.Reply)
	}
	return op, nil
}

// checkObject checks the history of an object and discards the object. It checks the object's backups only if
// the history itself is linearizable.
func (l *redisWorkload) checkObject(o *redisObject) {
	l.mu.Lock()
	l.objects = slices.DeleteFunc(l.objects, func(other *redisObject) bool { return other == o })
	l.mu.Unlock()
	l.verdicts[o.kind].Checked += o.acknowledged
	l.unknown[o.kind] += o.unknownWrites
	if !l.checkHistory(&l.verdicts[o.kind], o, o.history) {
		return
	}
	for _, read := range o.backupReads {
		l.backups.verdict.Checked++
		l.checkHistory(&l.backups.verdict, o, append(slices.Clip(o.history), read))
	}
}

// checkHistory reports whether a history is linearizable. If it is not, or if the search runs out of budget,
// checkHistory records a violation in v.
func (l *redisWorkload) checkHistory(v *history.Verdict, o *redisObject, ops []*linear.Operation) bool {
	result := linear.Check(ops, l.budget)
	if result == linear.Legal {
		return true
	}
	problem := fmt.Sprintf("%s in %s is not linearizable", o.key, redisBuckets[o.database])
	if result == linear.Undecided {
		problem = fmt.Sprintf("%s in %s may not be linearizable: the search gave up without a valid order", o.key, redisBuckets[o.database])
	}
	if l.savedFor[v.Checker] < maxSavedHistories {
		l.savedFor[v.Checker]++
		l.saved++
		path := filepath.Join(l.t.Report, fmt.Sprintf("history-%d.txt", l.saved))
		if err := os.WriteFile(path, l.describeHistory(problem, ops), 0o600); err != nil {
			problem += fmt.Sprintf("; its history could not be saved: %v", err)
		} else {
			problem += "; see " + path
		}
	}
	l.t.logf("%6.1fs    broken: %s: %s", l.t.now().Seconds(), v.Checker, problem)
	v.AddViolationf("%s", problem)
	return false
}

// describeHistory lists the operations in the order in which they began, and marks the first reply that no
// linearization explains.
func (l *redisWorkload) describeHistory(problem string, ops []*linear.Operation) []byte {
	culprit := linear.FirstViolation(ops, l.budget)
	var text strings.Builder
	text.WriteString(problem + "\ntimes in seconds since the start of the run, as in the timeline\n")
	for _, op := range slices.SortedStableFunc(slices.Values(ops), func(a, b *linear.Operation) int { return cmp.Compare(a.Begin, b.Begin) }) {
		fmt.Fprintf(&text, "%9.4f %s", op.Begin.Seconds(), op.Describe(0))
		if op == culprit {
			text.WriteString("   <== no order of the commands explains this reply")
		}
		text.WriteString("\n")
	}
	return []byte(text.String())
}
