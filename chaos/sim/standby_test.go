package sim

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/cryptotest"
	"testing/synctest"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/standby"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/node/transport"
)

// A standby history has two parts, because the primary knows nothing of its standby. First a cluster serves clients under faults,
// and its snapshots are recorded. Then a real follower stores those snapshots while a standby loads them and is promoted.

type recordedState struct {
	records map[kv.Key]backup.Record
	tree    merkle.Tree
	span    *linearBackup
	isTorn  bool
}

// addRecord returns s with another record.
func (s recordedState) addRecord(key kv.Key, r kv.Record) recordedState {
	values := make([][]byte, len(r.Live))
	for i, v := range r.Live {
		values[i] = v.Value.Inline
	}
	raw, _ := backup.AppendRecord(nil, key, 0, r, values)
	s.records = maps.Clone(s.records)
	s.records[key], _ = backup.NewReader(bytes.NewReader(raw)).Next()
	s.tree.Apply(merkle.Added(merkle.ID{}, key.Leaf(), s.records[key].Digest))
	return s
}

func (r *linearRun) recordStates(t *testing.T) (states []recordedState) {
	t.Helper()
	r.start()
	defer r.stop()
	r.addObject(bankObject, wholeDB)
	r.addObject(pickOne(r.rng, hashObject, queueObject, streamObject), pickOne(r.rng, ungroupedDB, taggedDB, wholeDB))
	r.mustCall(t, r.owners[0], wholeDB, "MSET", "large", strings.Repeat("x", 70_000), "doomed", "1")
	r.mustCall(t, r.owners[0], wholeDB, "DEL", "doomed")
	for p := new(restorePoint); len(states) < 6; r.endFaults() {
		r.scheduleFaults(r.rng.IntN(3), 100*time.Millisecond)
		for range 3 {
			r.startClients(3, 4, 10*time.Millisecond, r.objects...) // so that snapshots are taken in the middle of atomic changes
			if r.awaitPoint(p, nil) == nil {
				// Each state has a key of its own, which the next one lacks as if its tombstone had been collected.
				key := r.findKey(switchedDB, fmt.Sprint("state", len(states)))
				state := recordedState{records: p.records, tree: p.tree, span: r.backups[len(r.backups)-1]}
				states = append(states, state.addRecord(key, foreignRecord(key, false).Record))
			}
		}
		r.waitForClients()
	}
	return states
}

// replayedPrimary is both the source and the repository of a follower.
type replayedPrimary struct {
	repository.Dir // only for its name

	partition int
	catalog   backup.Catalog

	mu            sync.Mutex
	state, last   recordedState
	stored        map[int64]recordedState // by the time of the restore point
	files         map[string][]byte
	isUnreachable bool
	every, delay  time.Duration // of the next follower, and of each read
}

func (p *replayedPrimary) lock() (unlock func()) {
	p.mu.Lock()
	return p.mu.Unlock
}

func (p *replayedPrimary) Put(_ context.Context, name string, data []byte) error {
	defer p.lock()()
	p.files[name] = bytes.Clone(data)
	return nil
}

func (p *replayedPrimary) Get(ctx context.Context, name string) ([]byte, error) {
	unlock := p.lock()
	delay := p.delay
	if unlock(); delay > 0 && deadline.Sleep(ctx, delay) != nil {
		return nil, ctx.Err()
	}
	defer p.lock()()
	if p.files[name] == nil {
		return nil, repository.ErrNoFile
	}
	return p.files[name], nil
}

func (p *replayedPrimary) List(_ context.Context, prefix string) (files []repository.File, _ error) {
	defer p.lock()()
	if p.isUnreachable {
		return nil, errors.New("connection refused")
	}
	for _, name := range slices.Sorted(maps.Keys(p.files)) {
		if strings.HasPrefix(name, prefix) {
			files = append(files, repository.File{Name: name})
		}
	}
	return files, nil
}

func (p *replayedPrimary) Remove(_ context.Context, prefix string) error {
	defer p.lock()()
	maps.DeleteFunc(p.files, func(name string, _ []byte) bool { return strings.HasPrefix(name, prefix) })
	return nil
}

func (*replayedPrimary) RemovePartial(time.Time) error            { return nil }
func (*replayedPrimary) GroupPartitions(partitions []int) [][]int { return [][]int{partitions} }

func (p *replayedPrimary) FetchCatalog(context.Context) (backup.Catalog, error) {
	defer p.lock()()
	return p.catalog, nil
}

func (p *replayedPrimary) Summarize(_ context.Context, partitions []int) ([]backup.Summary, error) {
	defer p.lock()()
	all := make([]backup.Summary, len(partitions))
	for i, number := range partitions {
		if all[i].Partition = number; number == p.partition {
			all[i].Tree, all[i].Unsettled = p.state.tree, p.state.isTorn
		}
	}
	return all, nil
}

func (p *replayedPrimary) Snapshot(ctx context.Context, partitions []int) ([]backup.Summary, func(), error) {
	all, err := p.Summarize(ctx, partitions)
	return all, func() {}, err
}

func (p *replayedPrimary) TrySnapshot(ctx context.Context, partitions []int) ([]backup.Summary, func(), error) {
	return p.Snapshot(ctx, partitions)
}

func (p *replayedPrimary) Read(_ context.Context, wants []backup.Want, fn func(backup.Record) error) (err error) {
	for _, key := range slices.SortedFunc(maps.Keys(p.state.records), kv.Key.Compare) {
		if len(wants) > 0 && slices.Contains(wants[0].Leaves, key.Leaf()) {
			err = cmp.Or(err, fn(p.state.records[key]))
		}
	}
	return err
}

func (p *replayedPrimary) ReadChanges(
	ctx context.Context, wants []backup.ChangeWant, fn func(backup.Record) error,
) (whole []backup.Want, err error) {
	if whole = []backup.Want{wants[0].Want}; wants[0].Diffs[0]%3 == 0 {
		return whole, nil
	}
	for _, key := range slices.SortedFunc(maps.Keys(p.last.records), kv.Key.Compare) {
		if p.state.records[key].Digest == 0 {
			err = cmp.Or(err, fn(backup.Record{Key: key}))
		}
	}
	return nil, cmp.Or(err, p.Read(ctx, whole, fn))
}

func (p *replayedPrimary) notePoint(ended time.Time) {
	defer p.lock()()
	p.last, p.stored[ended.UnixMilli()] = p.state, p.state
}

func (p *replayedPrimary) createBackup(ctx context.Context, chain *backup.Link, full bool) (*backup.Manifest, error) {
	defer p.notePoint(time.Now())
	return (&repository.Repository{Backend: p}).Create(ctx, p, repository.CreateOptions{
		Manifest: backup.Manifest{Cluster: "primary", Time: time.Now(), Chain: chain, Buckets: p.catalog.Buckets, Access: p.catalog.Access},
		Space:    plan.Partitions, Full: full, Done: func(int) {},
	})
}

func (p *replayedPrimary) startFollower() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		_ = (&repository.Repository{Backend: p}).Follow(ctx, repository.FollowOptions{
			Source: p, Cluster: "primary", Every: cmp.Or(p.every, time.Second), CreateBackup: p.createBackup,
			OnBackup: func(*backup.Manifest) {}, OnError: func(error) {}, OnPoint: func(r repository.PointReport) { p.notePoint(r.Time) },
		})
	})
	return func() { cancel(); running.Wait() }
}

type standbyRun struct {
	*linearRun

	t        *testing.T
	primary  *replayedPrimary
	standbys map[*machine]*standby.Standby // of the processes that run as standbys
	promoted map[*machine]bool
	decided  *standby.Point
	counts   map[string]int
}

func newStandbyRun(t *testing.T, seed uint64, counts map[string]int) *standbyRun {
	t.Helper()
	r := &standbyRun{
		linearRun: newLinearRun(seed, LinearConfig{}, 3+int(seed%3)), t: t, counts: counts,
		standbys: make(map[*machine]*standby.Standby), promoted: make(map[*machine]bool),
		primary: &replayedPrimary{
			Dir: "memory", stored: make(map[int64]recordedState), files: make(map[string][]byte),
		},
	}
	r.plan.Repairs.Patience = 10 * time.Second // as in a real node, which starts although a member is down
	r.logEventf("seed %d", seed)
	for _, name := range r.databases[:wideDB] {
		r.primary.catalog.Buckets = append(r.primary.catalog.Buckets, json.RawMessage(`{"bucket":"`+name+`","policy":"lww","home":true}`))
	}
	r.wrapHandler = func(c *core.Core, h transport.Handler) transport.Handler { return r.openStandby(c).WrapHandler(h) }
	r.primary.partition = int(r.partition)
	return r
}

func (r *standbyRun) stopAll() {
	r.sched.Run(func() bool { return true })
	for _, m := range r.machines {
		r.crashNode(m)
	}
	r.stop()
}

func (r *standbyRun) check(err error) {
	if r.t.Helper(); err != nil {
		r.t.Errorf("%v\n%s", err, r.formatTimeline(nil, nil))
	}
}

func (r *standbyRun) openStandby(c *core.Core) *standby.Standby {
	ready := make(chan struct{})
	close(ready)
	s, err := standby.Open(standby.Config{
		Core: c, Repository: &repository.Repository{Backend: r.primary}, CheckBuckets: func(bucket.Table) error { return nil },
		Random: random.NewStream(r.rng.Uint64()).Next, Log: zap.NewNop(), Ready: ready,
	})
	r.check(err)
	return s
}

func (r *standbyRun) startNode(m *machine) {
	if m.process != nil || r.stopped {
		return
	}
	if r.logEventf("start of %s", m.name); r.promoted[m] {
		r.check(m.start())
		return
	}
	m.starts++
	pause := m.disk.NewStoreDelay(m.starts)
	c, err := core.Open(m.id, core.World{
		Engine: m.disk.OpenEngine(), Binder: m, Now: m.clock.now, Random: random.NewStream(r.rng.Uint64()).Next, Log: zap.NewNop(),
	}, core.Options{Standby: true, Defaults: coordinator.Defaults{N: 3}, Storage: storage.Options{BeforeRound: pause, BatchLen: 3}})
	r.check(err)
	r.check(c.Views().Learn(r.view))
	s := r.openStandby(c)
	p := &process{Core: c, endpoint: r.net.Join(m.id, m.name, c.Store().Starts(), s.WrapHandler(nil))}
	s.Connect(p.endpoint, m.Alive)
	m.process, r.standbys[m] = p, s
	r.requests.Go(func() {
		if s.Run(p.endpoint.Lifetime) == nil {
			r.sched.Post("promoted "+m.name, func(uint64) { r.scheduleAfter(0, "restart", func() { r.restartPromoted(m, p) }) })
		}
	})
}

func (r *standbyRun) crashNode(m *machine) {
	r.logEventf("crash of %s", m.name)
	if p := m.process; r.standbys[m] != nil {
		m.process, r.standbys[m] = nil, nil
		p.endpoint.Kill(true)
		defer r.closing.Go(func() { _ = p.Close() })
	}
	m.crash(memory.LoseFrom(r.rng.IntN(4)), true)
}

func (r *standbyRun) scheduleCrash(m *machine) {
	r.afterSteps(m, 1+r.rng.IntN(25), func() {
		if r.standbys[m] != nil {
			r.counts["crashes"]++
			r.crashNode(m)
			r.scheduleAfter(r.between(time.Millisecond, 3*time.Second), "restart", func() { r.startNode(m) })
		}
	})
}

func (r *standbyRun) noteDecision(p *standby.Point) {
	if r.decided = cmp.Or(r.decided, p); p == nil || r.decided.Link != p.Link {
		r.check(fmt.Errorf("both %v and %v were promoted", r.decided, p))
	}
}

// restartPromoted checks that a node has exactly its share of the point, before repairs can hide a difference.
func (r *standbyRun) restartPromoted(m *machine, p *process) {
	if m.process != p {
		return
	}
	if !p.AccessTable().AuthRequired() {
		r.check(errors.New("authentication is off"))
	}
	if p.Tracker().Stats().QuarantinePending {
		r.counts["quarantines"]++
	} else if r.noteDecision(r.standbys[m].LocalStatus().Point); r.decided != nil {
		want := make(map[kv.Key]uint64)
		for key, record := range r.findPromotedState().records {
			if slices.Contains(r.ownersOf(key, min(int(record.Record.NMax), len(r.machines))), m) {
				want[key] = record.Digest
			}
			if r.counts["pending writes"] += len(record.Record.Pending()); p.Replica().HomeEpoch(r.partition) < record.Record.HomeNumber() {
				r.check(fmt.Errorf("%s would accept a home whose writes lose against %v", m.name, key))
			}
		}
		if got := r.recordDigestsOf(m); !maps.Equal(got, want) {
			r.check(fmt.Errorf("%s has %v, but its restore point has %v", m.name, got, want))
		}
	}
	r.crashNode(m)
	r.promoted[m] = true
	r.startNode(m)
}

func (r *standbyRun) findPromotedState() recordedState {
	defer r.primary.lock()()
	return r.primary.stored[r.decided.Ended.UnixMilli()]
}

func (r *standbyRun) startPromotion(m *machine, isForced bool) {
	s, p := r.standbys[m], m.process
	if s == nil {
		return
	}
	r.running++
	r.requests.Go(func() {
		point, err := s.Promote(p.endpoint.Lifetime, isForced)
		r.sched.Post("promotion at "+m.name, func(uint64) {
			r.logEventf("promotion at %s: %v, %v", m.name, point, err)
			if r.running--; err == nil {
				r.noteDecision(point)
			}
		})
	})
}

// showState may go back to an earlier state, as after a failover that discards a write.
func (r *standbyRun) showState(s recordedState, d time.Duration) {
	unlock := r.primary.lock()
	r.primary.state = s
	unlock()
	r.wait(d)
}

func (r *standbyRun) playHistory(seed uint64, states []recordedState) {
	primary, late := r.primary, pickOne(r.rng, r.owners[:3]...)
	r.showState(states[0], 0)
	stopFollower := primary.startFollower()
	defer func() { stopFollower() }()
	for _, m := range r.machines {
		r.wait(r.between(0, time.Second))
		r.startNode(m)
	}
	for range 8 {
		r.scheduleCrash(pickOne(r.rng, r.machines...))
		if r.showState(pickOne(r.rng, states[1:]...), r.between(time.Second, 3*time.Second)); r.oneIn(4) {
			stopFollower()
			r.check(primary.Remove(r.t.Context(), pickOne(r.rng, "nothing", "segments/", "")))
			primary.last = recordedState{records: make(map[kv.Key]backup.Record)} // the next chain may begin at any state
			for _, s := range states {
				maps.Copy(primary.last.records, s.records)
			}
			stopFollower = primary.startFollower()
			r.wait(time.Second)
		}
	}
	r.triggers = nil
	r.wait(20 * time.Second)
	r.startPromotion(late, false)
	if r.waitForClients(); r.decided != nil {
		r.check(errors.New("a standby was promoted without force while its primary was running"))
	}
	isRunning, isTorn, isLost := seed%4 == 0, seed%4 == 1, seed%4 == 2
	if !isRunning {
		r.crashNode(late)
		r.showState(states[0], 0)
		stopFollower()
	}
	if isTorn || isLost {
		r.wait(50 * time.Second)
	}
	if isTorn {
		r.showState(recordedState{isTorn: true}, 0)
		_, err := primary.createBackup(r.t.Context(), nil, false)
		r.check(err)
	}
	unlock := primary.lock()
	primary.isUnreachable = isLost
	unlock()
	for try := 0; try < 20 && r.decided == nil; try++ {
		for range 3 {
			m := pickOne(r.rng, r.machines...)
			if r.startPromotion(m, isRunning || isTorn || isLost); try < 5 && r.oneIn(2) {
				r.scheduleCrash(m)
			}
			if try < 5 && r.oneIn(2) {
				r.startFault(plan.CutOneWay, m, r.pickOther(m), r.between(time.Second, 5*time.Second))
			}
			r.showState(pickOne(r.rng, states...), pickOne(r.rng, time.Microsecond, time.Second))
		}
		r.waitForClients()
	}
	r.wait(r.between(0, 15*time.Second))
	r.startNode(late)
	if !r.waitUntil(time.Minute, func() bool { return len(r.promoted) == len(r.machines) }) {
		r.check(errors.New("the promotion does not finish"))
	} else if !isRunning && r.findPromotedState().tree != states[0].tree {
		r.check(errors.New("the promoted point is not the last consistent one"))
	}
}

// auditPromoted adds reads of the promoted cluster to the primary's histories, as auditBackups does.
func (r *standbyRun) auditPromoted(primary *linearRun) {
	r.endFaults()
	r.wait(10 * time.Second)
	state := r.findPromotedState()
	for _, m := range r.machines {
		for key := range r.recordDigestsOf(m) {
			if key.Bucket == r.databases[switchedDB] && state.records[key].Digest == 0 {
				r.check(fmt.Errorf("the deleted key %v is back on %s", key, m.name))
			}
		}
	}
	for _, o := range primary.objects {
		r.homed[o.database] = true
		audit := r.runCommand(&object{database: o.database}, pickOne(r.rng, r.machines...), o.Audit())
		audit.Begin, audit.End, audit.Outcome, audit.Weak = state.span.begin, state.span.end, linear.OK, true
		o.history = append(o.history, audit)
	}
	r.mustCall(r.t, r.owners[0], wholeDB, "APPEND", "large", "y")
	if got := fmt.Sprint(r.mustCall(r.t, r.owners[1], wholeDB, "GETRANGE", "large", "-2", "-1")); !strings.Contains(got, "xy") {
		r.check(fmt.Errorf("a write after the promotion is lost: %s", got))
	}
	if failure := cmp.Or(primary.findViolation(), r.findViolation()); failure != "" {
		r.t.Error(failure)
	}
}

func TestStandbyHistories(t *testing.T) {
	trials.SkipUnlessSlow(t)
	counts := make(map[string]int)
	for i := range cmp.Or(*seedsFlag, max(8, runCount(8, 100))) { // fewer histories include no pending write
		seed := *fromFlag + i
		cryptotest.SetGlobalRandom(t, seed) // for the IDs of the chains
		synctest.Test(t, func(t *testing.T) {
			primary := newLinearRun(seed, LinearConfig{}, 3)
			states := primary.recordStates(t)
			r := newStandbyRun(t, seed, counts)
			defer r.stopAll()
			if r.playHistory(seed, states); !t.Failed() {
				r.auditPromoted(primary)
			}
		})
	}
	if t.Log(counts); *seedsFlag == 0 && min(counts["crashes"], counts["quarantines"], counts["pending writes"]) == 0 {
		t.Error("the histories must include crashes, quarantines and pending writes")
	}
}
