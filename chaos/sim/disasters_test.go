package sim

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/cryptotest"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/ring"
)

// This file draws the history of a primary cluster, its repository and its operator. disasters_check_test.go has the clients and
// the checkers, and disasters_standby_test.go the promotion with which each history ends.

// TestDisasters runs random histories of a follower, scheduled backups, pruning and a standby. It continues after a failure.
func TestDisasters(t *testing.T) {
	trials.SkipUnlessSlow(t)
	first, count := *fromFlag, cmp.Or(*seedsFlag, runCount(12, 300))
	if *seedFlag >= 0 {
		first, count = uint64(*seedFlag), 1
	}
	sums, failed := make(map[string]int), 0
	for i := range count {
		if !t.Run(strconv.FormatUint(first+i, 10), func(t *testing.T) {
			for name, n := range runDisaster(t, first+i).counts {
				sums[name] += n
			}
		}) {
			failed++
			_, _ = fmt.Fprintf(os.Stdout, "broken: replay it with -test.run='^TestDisasters$' -sim.seed=%d\n", first+i)
		}
		if (i+1)%500 == 0 || i+1 == count {
			_, _ = fmt.Fprintf(os.Stdout, "%d of %d histories of backups failed; the others had %v\n", failed, i+1, sums)
		}
	}
}

// TestDisasterRegressions reruns seeds that have exposed a bug. Package mutants plants each of those bugs again, and so reveals
// when a change to the simulation makes a seed draw another history.
func TestDisasterRegressions(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for _, seed := range []uint64{1, 4, 9, 15, 19, 28, 31, 44, 50, 79, 145, 354, 10119, 10523, 10698, 11254, 12409, 12970} {
		t.Run(strconv.FormatUint(seed, 10), func(t *testing.T) { runDisaster(t, seed) })
	}
}

func TestDisastersRepeat(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for i := range cmp.Or(*seedsFlag, runCount(2, 20)) {
		seed := *fromFlag + i
		if first := runDisaster(t, seed); first.trace != runDisaster(t, seed).trace {
			t.Errorf("seed %d has two different traces", seed)
		}
	}
}

// disasterRun is one history. Only the scheduler's goroutine uses it. Its embedded run is the primary cluster.
type disasterRun struct {
	*linearRun
	pointHistory

	t              *testing.T
	store          *objectStore
	standby        *standbyCluster
	defaultN       int
	hasWrongClocks bool
	// hasLongOutage selects [disasterRun.playLongOutage]. It is set for the even seeds.
	hasLongOutage bool
	// ahead is how far the true time, which the nodes and the store have, is ahead of [time.Now].
	ahead time.Duration

	follower *runningFollower // nil while none runs
	commands int              // number of commands that have been started
	counts   map[string]int
	trace    uint64
}

const (
	followEvery = 2 * time.Second
	// maxPointDelay is how long a follower may take to store a write. It allows for a new chain, whose backup waits for failed nodes.
	maxPointDelay = 30 * time.Second
	// commandTimeout exceeds the time for which a command retries.
	commandTimeout = 3 * cluster.RetryWindow
)

func runDisaster(t *testing.T, seed uint64) (r *disasterRun) {
	t.Helper()
	cryptotest.SetGlobalRandom(t, seed) // for the IDs of the chains
	synctest.Test(t, func(t *testing.T) {
		r = newDisasterRun(t, seed)
		defer r.stopAll()
		r.playHistory()
	})
	return r
}

func newDisasterRun(t *testing.T, seed uint64) *disasterRun {
	t.Helper()
	rng, sched := random.NewRand(seed, random.SaltDisasters), virtual.NewScheduler()
	if *logFlag {
		sched.Log = os.Stdout
	}
	r := &disasterRun{linearRun: &linearRun{rng: rng}, t: t, store: newObjectStore(seed), counts: make(map[string]int)}
	nodes := pickOne(rng, 3, 3, 4, 5, 5)
	r.hasWrongClocks, r.hasLongOutage = r.oneIn(2), seed%2 == 0
	r.defaultN, r.ahead = min(nodes, pickOne(rng, 3, 3, 3, 3, 2, 5)), pickOne(rng, 0, 0, 0, r.drawClockError())
	r.world = r.newCluster(sched, seed, 0, nodes)
	r.store.ahead, r.store.archive = r.ahead, newObjectStore(seed)
	r.store.archive.ahead = r.ahead
	r.logEventf("seed %d: %d nodes, default n=%d, %v ahead of the process's clock", seed, nodes, r.defaultN, r.ahead)
	return r
}

// newCluster returns the cluster with the given number, whose nodes are not started yet.
func (r *disasterRun) newCluster(sched *virtual.Scheduler, seed uint64, number, nodes int) *world {
	const idMemory = 8 * time.Second
	w := newWorldOn(sched, plan.Plan{Seed: random.Mix(seed, uint64(number)), Nodes: nodes, Repairs: core.RepairOptions{
		Exchange: time.Minute, SecondLook: 200 * time.Millisecond, Chapter: 10 * time.Second, Scrub: time.Hour,
		ReapEvery: 7 * time.Second, OldWrites: 2 * time.Second, Patience: 10 * time.Second,
		Reap: reap.Rules{After: time.Second, Skew: time.Second, IDMemory: idMemory, FoldEntries: 2, FoldTotals: 1, FoldQuiet: time.Second},
	}})
	layout, err := ring.Compute(ring.ClusterID{byte(number + 1)}, 1, plan.Members(nodes), plan.Partitions, nil)
	if err == nil {
		w.view, err = ring.View{}.With(layout)
	}
	if err != nil {
		r.t.Fatal(err)
	}
	w.net.Name = string(rune('a'+number)) + "."
	w.configure = func(_ *machine, _ *core.World, o *core.Options) {
		o.Defaults = coordinator.Defaults{N: r.defaultN, Timeout: 1500 * time.Millisecond}
	}
	for _, m := range w.machines {
		m.clock.offset.Store(int64(r.ahead))
	}
	return w
}

func (r *disasterRun) drawClockError() time.Duration {
	if !r.hasWrongClocks {
		return 0
	}
	isSlow := r.rng.IntN(3) == 2
	size := pickOne(r.rng, r.between(5*time.Second, 30*time.Second), 2*time.Minute, time.Hour)
	if isSlow {
		return -size
	}
	return size
}

// drawToolClock returns the clock of the machine on which a command runs.
func (r *disasterRun) drawToolClock() (now func() time.Time, wrongBy time.Duration) {
	wrongBy = pickOne(r.rng, 0, r.drawClockError())
	return func() time.Time { return time.Now().Add(r.ahead + wrongBy) }, wrongBy
}

func (r *disasterRun) failf(checker, format string, args ...any) {
	r.t.Helper()
	r.t.Fatalf("%s: %s\n%s", checker, fmt.Sprintf(format, args...), r.formatEvents())
}

func (r *disasterRun) formatEvents() string {
	var text strings.Builder
	for _, e := range r.timeline {
		fmt.Fprintf(&text, "%9.4f %s\n", e.at.Seconds(), e.text)
	}
	return text.String()
}

func (r *disasterRun) stopAll() {
	r.trace, r.counts["seconds"], r.counts["events"] = r.sched.TraceHash(), int(r.sched.Now().Seconds()), r.sched.Released
	if r.standby != nil {
		r.standby.stopNodes()
	}
	r.stop()
}

func (r *disasterRun) playHistory() {
	r.start()
	r.createKeys()
	r.awaitBuckets()
	r.writeKeys(len(r.keys))
	if r.oneIn(2) {
		r.createBackup(false)
	}
	if r.startFollower(); r.hasLongOutage {
		r.playLongOutage()
	} else {
		r.playSteps()
	}
	r.checkEarlierPoints()
	r.promoteStandby()
}

func (r *disasterRun) playSteps() {
	steps := 3 + r.rng.IntN(2)
	standbyFrom := r.rng.IntN(steps)
	for i := range steps {
		if i == standbyFrom {
			r.startStandby()
		}
		r.startWrites(r.rng.IntN(8), followEvery)
		pickOne(r.rng, r.changeOutage, r.changeOutage, r.changeOutage, r.runScheduledBackup, r.runScheduledBackup, r.runScheduledBackup,
			r.damageRepository, r.damageRepository, r.restartFollower, r.pruneRepository)()
		r.writeKeys(2 + r.rng.IntN(4))
		r.checkLatest()
	}
}

// playLongOutage stores writes that only the follower's segments have, and then keeps nodes down while the operator's work goes on.
func (r *disasterRun) playLongOutage() {
	r.startStandby()
	r.writeKeys(len(r.keys))
	r.awaitFollower()
	r.changeOutage()
	for range 2 + r.rng.IntN(2) {
		r.startWrites(r.rng.IntN(8), followEvery)
		pickOne(r.rng, r.runScheduledBackup, r.runScheduledBackup, r.crashFollower, r.crashFollower, r.damageRepository, r.damageRepository,
			r.changeOutage)()
		r.writeKeys(2 + r.rng.IntN(4))
		r.checkStandbyReaches(r.checkLatest())
	}
}

// crashFollower replaces the follower without a last point, perhaps after a scheduled backup.
func (r *disasterRun) crashFollower() {
	r.logEventf("%s crashes", r.follower.name)
	r.store.crashed.Store(r.follower.name, nil)
	r.follower.stop()
	r.follower = nil
	if r.writeKeys(r.rng.IntN(4)); !r.oneIn(4) {
		r.createBackup(false)
		r.checkLatest()
	}
	r.startFollower()
}

// runCommand runs an operator's command, and the clusters until it returns.
func (r *disasterRun) runCommand(command func(ctx context.Context, name string) error) (err error) {
	r.commands++
	name := "command " + strconv.Itoa(r.commands)
	r.runAndWait(name, func() {
		ctx, cancel := context.WithTimeout(context.Background(), commandTimeout)
		defer cancel()
		err = command(ctx, name)
	})
	return err
}

// changeOutage restarts the nodes that are down, and may kill others. At most half are down at any time.
func (r *disasterRun) changeOutage() {
	wasHealthy := r.allInSync()
	r.endOutage()
	count := pickOne(r.rng, 1, 1, len(r.machines)/2, len(r.machines)/2)
	if !wasHealthy && r.oneIn(2) {
		count = 0
	}
	r.wait(r.between(0, followEvery))
	for _, i := range r.rng.Perm(len(r.machines))[:count] {
		r.logEventf("%s goes down", r.machines[i].name)
		r.machines[i].crash(loseNothing, true)
	}
}

func (r *disasterRun) endOutage() {
	for _, m := range r.machines {
		if m.process == nil {
			r.logEventf("%s restarts", m.name)
			r.restartMachine(m)
		}
	}
	if !r.waitUntil(healTimeout, r.allInSync) {
		r.failf("availability", "the restarted nodes do not get in sync")
	}
}

func (r *disasterRun) createBackup(full bool) {
	var m *backup.Manifest
	now, wrongBy := r.drawToolClock()
	began := r.sched.Now()
	r.logEventf("backup create, full: %v, with a clock that is wrong by %v", full, wrongBy)
	if err := r.runCommand(func(ctx context.Context, name string) (err error) {
		m, err = backUp(ctx, &adminNetwork{w: r.world, name: name}, r.store, now, nil, full)
		return err
	}); err != nil {
		r.failf("availability", "the backup failed: %v", err)
	}
	r.notePoint(&storedPoint{
		name: "backup " + m.ID, backupID: m.ID, began: began, oldest: m.Time, ended: m.Ended,
		isComplete: m.IsComplete(), unreachable: m.Unreachable,
	})
}

func (r *disasterRun) runScheduledBackup() {
	r.wait(r.between(0, followEvery))
	r.createBackup(r.oneIn(6))
	if r.checkPoint(r.points[r.findLastBackup()]); r.oneIn(3) {
		r.pruneRepository()
	}
}

func (r *disasterRun) pruneRepository() {
	retention := pickOne(r.rng, repository.Retention{Keep: 1}, repository.Retention{Keep: 2},
		repository.Retention{Window: r.between(time.Second, 20*time.Second), Keep: r.rng.IntN(2)})
	now, wrongBy := r.drawToolClock()
	var removed repository.PruneResult
	err := r.runCommand(func(ctx context.Context, name string) (err error) {
		removed, err = r.store.openRepository(name).Prune(ctx, retention, now())
		return err
	})
	r.logEventf("prune %+v, with a clock that is wrong by %v, removes %v: %v", retention, wrongBy, removed.Backups, err)
	if err != nil && r.damagedAt == 0 {
		r.failf("availability", "prune failed: %v", err)
	}
	r.prunedAt = r.sched.Now()
}

// runningFollower is one run of starling backup follow.
type runningFollower struct {
	name   string
	stop   context.CancelFunc
	isDone bool
	err    error
	last   time.Duration // when it started, or stored its latest point
	// allReadAt is when the latest point of its chain began that read every replica.
	allReadAt time.Duration
}

func (r *disasterRun) startFollower() {
	r.commands++
	name := "follower " + strconv.Itoa(r.commands)
	now, wrongBy := r.drawToolClock()
	r.logEventf("%s starts, with a clock that is wrong by %v", name, wrongBy)
	ctx, stop := context.WithCancel(r.lifetime)
	f := &runningFollower{name: name, stop: stop, last: r.sched.Now()}
	r.follower = f
	network := &adminNetwork{w: r.world, name: name}
	post := func(event string, do func()) { r.sched.Post(name+" "+event, func(uint64) { do() }) }
	options := repository.FollowOptions{
		Every: followEvery, Now: now,
		CreateBackup: func(ctx context.Context, chain *backup.Link, full bool) (*backup.Manifest, error) {
			return backUp(ctx, network, r.store, now, chain, full)
		},
		OnBackup: func(m *backup.Manifest) { post("backup", func() { r.noteChain(f, m) }) },
		OnPoint:  func(p repository.PointReport) { post("point", func() { r.noteSegment(f, p) }) },
		OnError:  func(err error) { post("warning", func() { r.noteWarning(err) }) },
	}
	r.requests.Go(func() {
		err := follow(ctx, network, r.store, options)
		post("ends", func() { f.isDone, f.err = true, err })
	})
	began := f.last
	if !r.waitUntil(commandTimeout, func() bool { return f.isDone || f.last > began }) || f.isDone {
		r.failf("availability", "the follower stores no point: %v", f.err)
	}
}

// noteWarning adds a follower's warning to the failure report, but not to the trace, because its text may name a temporary file.
func (r *disasterRun) noteWarning(err error) {
	r.timeline = append(r.timeline, timelineEntry{r.sched.Now(), "warning: " + err.Error()})
}

// awaitFollower waits for a restore point whose pass has begun after the call. Unless that point has read every replica, it waits
// for the next one, because a follower notices only between two passes that a node has returned.
func (r *disasterRun) awaitFollower() {
	called := r.sched.Now()
	if !r.waitUntil(maxPointDelay, func() bool {
		p := r.points[len(r.points)-1]
		isFresh := p.stored-max(p.ended.Sub(p.oldest), followEvery/4) > called
		return p.backupID == "" && (p.began > called || (isFresh && p.isComplete && len(p.unreachable) == 0))
	}) {
		r.logEventf("the follower has stored no new point") // a violation only if the latest point lacks a readable write
	}
}

// stopFollower returns the error of starling backup follow.
func (r *disasterRun) stopFollower() error {
	f := r.follower
	f.stop()
	r.sched.Run(func() bool { return f.isDone })
	r.logEventf("the follower has stopped: %v", f.err)
	r.follower = nil
	return f.err
}

func (r *disasterRun) restartFollower() {
	if !r.points[len(r.points)-1].isComplete || r.oneIn(2) { // waiting in vain for a last point would cost a hundred passes
		r.endOutage()
	}
	_ = r.stopFollower() // only a planned switch needs the last point
	if r.writeKeys(r.rng.IntN(4)); r.oneIn(2) {
		r.createBackup(false)
		r.checkLatest()
	}
	r.startFollower()
}

// damageRepository loses or corrupts files, and then does what starling backup verify advises.
func (r *disasterRun) damageRepository() {
	dir, isMissing := pickOne(r.rng, "packs/", "packs/", "packs/", "index/", "segments/", "backups/", ""), r.oneIn(2)
	files := r.store.listObjects(dir)
	slices.SortStableFunc(files, func(a, b repository.File) int { return a.Time.Compare(b.Time) })
	if dir != "" && len(files) > 0 {
		i := pickOne(r.rng, 0, len(files)-1, r.rng.IntN(len(files)))
		files = files[i : i+1]
	}
	for _, f := range files {
		if isMissing = isMissing || dir == ""; isMissing {
			r.store.removeObject(f.Name)
		} else {
			r.store.corruptObject(f.Name)
		}
	}
	r.logEventf("DAMAGE to %d files in %q, missing: %v", len(files), dir, isMissing)
	r.damagedAt, r.trustedFrom = r.sched.Now(), math.MaxInt64
	if r.keptMayBeLost = true; dir != "packs/" && dir != "index/" {
		r.keptFrom = 0 // nothing shows the loss of the last segments or of the last backup
	}
	if r.counts["damage"]++; dir == "packs/" && isMissing && r.oneIn(2) {
		r.createBackup(false) // a listing shows the loss, so the backup must be whole without any repair
		p := r.points[r.findLastBackup()]
		p.mustBeIntact = true
		r.checkPoint(p)
	}
	r.awaitFollower()
	if err := r.runCommand(r.verifyRepository); err != nil {
		r.logEventf("verify fails")
		r.counts["repairs"]++
		r.repairRepository(dir)
	}
	r.trustedFrom = r.sched.Now()
	switch r.rng.IntN(3) {
	case 0:
		r.restartFollower()
	case 1:
		r.runScheduledBackup()
	}
}

// repairRepository takes a full backup, or only records the damage, so that the follower starts over.
func (r *disasterRun) repairRepository(damagedDir string) {
	if !r.hasLongOutage || damagedDir != "packs/" || r.oneIn(2) {
		r.createBackup(true)
		r.points[r.findLastBackup()].mustBeIntact = true
		return
	}
	if err := r.runCommand(func(ctx context.Context, name string) error {
		v := r.store.openRepository(name)
		last, err := v.Choose(ctx, "")
		if err != nil {
			return err
		}
		return v.NoteDamage(ctx, last)
	}); err != nil {
		r.failf("availability", "the damage cannot be recorded: %v", err)
	}
	r.wait(followEvery)
	r.awaitFollower()
}

// verifyRepository does the work of starling backup verify, both for the latest backup and with --at latest.
func (r *disasterRun) verifyRepository(ctx context.Context, name string) error {
	v := r.store.openRepository(name)
	defer v.ClosePoints()
	last, err := v.Choose(ctx, "")
	if err != nil {
		return err
	}
	p, err := findPoint(ctx, v, repository.EndOfTime)
	if repository.IsLost(err) {
		return err
	}
	latest, err := v.OpenPoint(ctx, p)
	if err != nil {
		return err
	}
	for _, m := range []*backup.Manifest{last, latest} {
		lost, err := v.Verify(ctx, m, func(int) {})
		if err != nil || len(lost) > 0 {
			return cmp.Or(err, backup.ErrDamaged)
		}
	}
	return nil
}

// createKeys draws the buckets, and the keys that clients write.
func (r *disasterRun) createKeys() {
	factors := []int{0, pickOne(r.rng, 1, 1, 2, 3, 5), pickOne(r.rng, 0, 1, 3, 5)}[:1+r.rng.IntN(3)]
	for i, n := range factors {
		name, count := "b"+strconv.Itoa(i), pickOne(r.rng, 0, 6, 6)
		if i == 0 {
			count = 12
		}
		change := bucket.Change{Properties: bucket.Properties{N: min(n, len(r.machines))}, Policy: pickOne(r.rng, bucket.LWW, bucket.Siblings)}
		if change.Home = i > 0 && r.oneIn(4); i > 0 || change.Policy == bucket.LWW {
			r.createBucket(name, change)
		}
		hasOwnN := i == 0 && r.oneIn(3)
		for j := range count {
			k := &writtenKey{Key: kv.Key{Bucket: name, Name: "k" + strconv.Itoa(j)}, bucketN: cmp.Or(change.N, r.defaultN), policy: change.Policy}
			if k.n = k.bucketN; hasOwnN && j%3 == 0 {
				k.n = pickOne(r.rng, 1, 1, 2, len(r.machines))
			}
			r.keys = append(r.keys, k)
		}
	}
}

func (r *disasterRun) createBucket(name string, change bucket.Change) {
	r.logEventf("bucket %s has n=%d, policy %v, homes: %v", name, change.N, change.Policy, change.Home)
	if err := r.runRequest("bucket", func(ctx context.Context) error {
		_, err := r.machines[0].process.PutBucket(ctx, name, change)
		return err
	}); err != nil {
		r.failf("availability", "bucket %s: %v", name, err)
	}
}

// awaitBuckets waits until each bucket uses only its own n. At first, its reads also need a quorum of the default n.
func (r *disasterRun) awaitBuckets() {
	isChanging := func(m *machine) bool {
		for _, e := range m.process.Buckets().All() {
			if len(e.Factors.All()) > 1 {
				return true
			}
		}
		return false
	}
	for limit := r.sched.Now() + healTimeout; slices.ContainsFunc(r.machines, isChanging); r.wait(followEvery / 4) {
		if r.sched.Now() > limit {
			r.failf("availability", "the buckets do not reach their n")
		}
	}
}
