package sim

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/vclock"
)

// restorePoint is the latest point of a production follower, which pauses after each pass.
type restorePoint struct {
	passCounts

	records map[kv.Key]backup.Record
	tree    merkle.Tree

	store   *objectStore
	hidden  *machine // the follower cannot reach this node
	resume  chan struct{}
	reports []repository.PointReport // since the follower was last resumed
}

// passCounts describes what the nodes have sent for a restore point.
type passCounts struct {
	source *machine      // the last node that has sent records
	readAt time.Duration // when the last snapshot arrived
	took   time.Duration

	received, removals, wholeLeaves, pages int
}

func (c *passCounts) noteResponse(m *machine, path string, body []byte) {
	switch path {
	case "/v1/backup/look":
		c.readAt = m.w.sched.Now()
		return
	case "/v1/backup/changes":
		page, _ := backup.DecodeChangePage(body) // the follower reports a malformed response
		c.pages, body = c.pages+1, page.Records
		for _, whole := range page.Whole {
			c.wholeLeaves += len(whole.Leaves)
		}
	case "/v1/backup/records":
	default:
		return
	}
	c.source = m
	_ = backup.NewReader(bytes.NewReader(body)).VisitSent(func(r backup.Record) error {
		if c.received++; r.Digest == 0 {
			c.removals++
		}
		return nil
	})
}

func (r *linearRun) startPausingFollower(p *restorePoint) {
	p.store, p.resume = newObjectStore(r.plan.Seed), make(chan struct{}, 1)
	isHidden := func(m *machine) bool { return m == p.hidden }
	network := &adminNetwork{w: r.world, name: "follower", onResponse: p.noteResponse, isHidden: isHidden}
	options := repository.FollowOptions{
		Every: 100 * time.Millisecond, OnBackup: func(*backup.Manifest) {}, OnError: func(error) {},
		CreateBackup: func(ctx context.Context, chain *backup.Link, full bool) (*backup.Manifest, error) {
			return backUp(ctx, network, p.store, time.Now, chain, full)
		},
		OnPoint: func(report repository.PointReport) {
			r.sched.Post("restore point", func(uint64) { p.reports = append(p.reports, report) })
			select {
			case <-p.resume:
			case <-r.lifetime.Done():
			}
		},
	}
	r.requests.Go(func() {
		for deadline.Sleep(r.lifetime, time.Millisecond) == nil { // a follower exits if a fault prevents its first backup
			_ = follow(r.lifetime, network, p.store, options)
			_ = deadline.Sleep(r.lifetime, time.Second)
		}
	})
}

// awaitPoint resumes the follower, which cannot reach the node hidden, until it stores a complete point. auditBackups later checks
// that point against the clients' histories.
func (r *linearRun) awaitPoint(p *restorePoint, hidden *machine) error {
	b, began := &linearBackup{begin: r.sched.Now()}, time.Now()
	if p.passCounts, p.hidden = (passCounts{}), hidden; p.store == nil {
		r.startPausingFollower(p)
	}
	if !r.waitUntil(10*time.Second+100*r.plan.RoundTrip, func() bool {
		if len(p.reports) == 0 {
			return false
		}
		if report := p.reports[0]; report.Oldest.After(began) && len(report.Gaps) == 0 {
			return true
		}
		p.reports = nil
		r.scheduleAfter(time.Millisecond, "resume the follower", func() { p.resume <- struct{}{} })
		return false
	}) {
		return errors.New("the follower stores no complete point")
	}
	b.end, p.took = p.readAt, r.sched.Now()-b.begin
	var records recordSet
	if err := r.runRequest("read the point", func(ctx context.Context) error {
		v := p.store.openRepository("reader")
		point, err := findPoint(ctx, v, repository.EndOfTime)
		if err == nil {
			_, records, err = readPoint(ctx, v, point)
		}
		return err
	}); err != nil {
		r.violatef("backup", "the restore point cannot be read: %v", err)
		return err
	}
	p.records, p.tree = records, merkle.Tree{}
	for _, key := range records.listKeys() {
		p.tree.Apply(merkle.Added(merkle.ID{}, key.Leaf(), records[key].Digest))
		b.records = append(b.records, admin.BackupRecord{Key: key, Record: records[key].Record, Blobs: records[key].Blobs})
	}
	if len(r.objects) > 0 {
		r.backups = append(r.backups, b)
	}
	return nil
}

func (r *linearRun) mustAdvance(t *testing.T, p *restorePoint) {
	t.Helper()
	if err := r.awaitPoint(p, nil); err != nil {
		t.Errorf("no restore point: %v", err)
	}
}

func playWithPoints(
	t *testing.T, seed uint64, cfg LinearConfig, play func(*testing.T, *linearRun, *restorePoint), setUp ...func(*linearRun),
) {
	t.Helper()
	trials.SkipUnlessSlow(t)
	synctest.Test(t, func(t *testing.T) {
		r := newLinearRun(seed, cfg, 3+int(seed%2))
		for _, change := range setUp {
			change(r)
		}
		r.start()
		r.putBucket(wholeDB, true)
		play(t, r, new(restorePoint))
		r.auditAfterRecovery()
		r.stop()
		r.auditBackups()
		if failure := r.findViolation(); failure != "" {
			t.Errorf("seed %d: %s", seed, failure)
		}
	})
}

// Every point shows each group as it was at one moment of its snapshot, whichever replicas the passes use. In between, the backup
// stops for so long that deletes are garbage-collected.
func TestRestorePointsUnderFaults(t *testing.T) {
	trials.SkipUnlessSlow(t)
	var points, removals, wholeLeaves int
	// Few runs read a whole leaf, and which ones do depends on races at the home. So the test goes on until it has seen one.
	const maxSeeds = 100
	seeds, limit := cmp.Or(*seedsFlag, runCount(8, maxSeeds)), cmp.Or(*seedsFlag, maxSeeds)
	for i := uint64(0); i < seeds || (i < limit && wholeLeaves == 0); i++ {
		seed := *fromFlag + i
		playWithPoints(t, seed, LinearConfig{Zones: 3, Regions: *regionsFlag}, func(t *testing.T, r *linearRun, p *restorePoint) {
			t.Helper()
			r.addObject(pickOne(r.rng, bankObject, queueObject), wholeDB)
			r.addObject(pickOne(r.rng, hashObject, queueObject, streamObject), pickOne(r.rng, ungroupedDB, taggedDB, wholeDB))
			if r.oneIn(3) {
				r.preferZoneOf(r.owners[1])
			}
			r.mustCall(t, r.owners[0], wholeDB, "HSET", "doomed", "a", "1", "b", "2")
			runPhase := func(faults int, period time.Duration) {
				r.repairOdds = 8
				r.scheduleFaults(faults, period)
				r.startClients(3, 10, period, r.objects...)
				for range 4 {
					if r.awaitPoint(p, pickOne(r.rng, nil, nil, r.owners[0])) == nil {
						points, removals, wholeLeaves = points+1, removals+p.removals, wholeLeaves+p.wholeLeaves
					}
					r.wait(r.between(0, period/3))
				}
				r.waitForClients()
				r.endFaults()
			}
			runPhase(r.rng.IntN(5), r.between(30*time.Millisecond, 2*time.Second))
			r.wait(5 * time.Second)
			r.mustCall(t, r.owners[0], wholeDB, "DEL", "doomed")
			r.wait(plan.IDMemory + 5*time.Second)
			runPhase(r.rng.IntN(3), r.between(30*time.Millisecond, 300*time.Millisecond))
			r.wait(5 * time.Second)
			r.mustAdvance(t, p)
		})
	}
	if t.Logf("%d points, %d removals, %d whole leaves", points, removals, wholeLeaves); removals == 0 || wholeLeaves == 0 {
		t.Error("the runs must include both removals and whole leaves")
	}
}

func (r *linearRun) setFields(t *testing.T, from, to int, value string) {
	t.Helper()
	args := []string{"HSET", "large"}
	for i := from; i < to; i++ {
		args = append(args, strconv.Itoa(i), value)
	}
	r.mustCall(t, r.owners[0], wholeDB, args...)
	r.wait(time.Second)
}

// A pass transfers only the changed fields of a hash, also across pages, and from a replica that has never served the backup.
func TestRestorePointsReadOnlyChanges(t *testing.T) {
	playWithPoints(t, 0, LinearConfig{}, func(t *testing.T, r *linearRun, p *restorePoint) {
		t.Helper()
		r.setFields(t, 0, 300, "old")
		r.mustAdvance(t, p)
		for i := range 5 {
			r.setFields(t, 10*i, 10*i+10, strings.Repeat("x", 100_000))
		}
		r.startFault(plan.Kill, r.owners[0], nil, time.Hour)
		r.wait(time.Second)
		r.mustAdvance(t, p)
		if p.pages != 2 || p.received > 53 || p.wholeLeaves > 0 {
			t.Errorf("50 changed fields took %d pages, %d records and %d whole leaves", p.pages, p.received, p.wholeLeaves)
		}
	})
}

// putPlain writes a key of a leaderless bucket to the first n replicas, and waits for w of them.
func (r *linearRun) putPlain(t *testing.T, m *machine, key kv.Key, n, w int) {
	t.Helper()
	if err := r.runRequest("put", func(ctx context.Context) error {
		put := coordinator.Put{Key: key, Value: []byte("v"), Options: coordinator.Options{N: n, W: quorum.Exactly(w)}}
		_, err := m.process.Coordinator().Put(ctx, put)
		return err
	}); err != nil {
		t.Errorf("put %v: %v", key, err)
	}
}

// The first replica has listed changes of a leaf, but has missed the latest one.
func TestRestorePointsFetchMissedWrite(t *testing.T) {
	playWithPoints(t, 0, LinearConfig{}, func(t *testing.T, r *linearRun, p *restorePoint) {
		t.Helper()
		first, key := r.owners[0], r.findKey(switchedDB, "missed")
		r.mustAdvance(t, p)
		r.putPlain(t, first, key, 3, 3)
		r.replaceRecord(t, r.owners[1], key, func(old kv.Record) kv.Record { // a real write would leave a hint, which is as fast as the pass
			next, _ := old.Put(old.Live[0].Value, nil, 1, func() vclock.Actor { return 7 }, time.Time{})
			return next
		})
		if r.mustAdvance(t, p); p.records[key].Digest != r.recordDigestsOf(r.owners[1])[key] {
			t.Error("the point lacks the second replica's write")
		}
	})
}

// replaceRecord changes a record in one store, and notifies no other replica.
func (r *linearRun) replaceRecord(t *testing.T, m *machine, key kv.Key, replace func(kv.Record) kv.Record) {
	t.Helper()
	apply := func(old kv.Record, _ uint64) (storage.Change, error) {
		return storage.Change{Record: replace(old)}, nil
	}
	if err := r.runRequest("replace", func(ctx context.Context) error {
		return storage.Wait(ctx, func(done func(error)) error {
			return m.process.Store().Submit(storage.Update{Slot: kv.Slot{Partition: r.partition, Key: key}, Apply: apply, Done: done})
		})
	}); err != nil {
		t.Error(err)
	}
}

// A replica that is merely behind in a leaf does not have to read it.
func TestRestorePointsSkipOutdatedLeaf(t *testing.T) {
	playWithPoints(t, 0, LinearConfig{}, func(t *testing.T, r *linearRun, p *restorePoint) {
		t.Helper()
		first, key := r.owners[0], kv.Key{Bucket: r.databases[wholeDB], Name: "large"}
		r.setFields(t, 0, 300, "old")
		r.wait(20 * time.Second) // until the work after the start and the bucket's creation is done
		r.mustAdvance(t, p)
		ahead := kv.Key{Bucket: "b"}
		for i := 0; ahead.Leaf() != key.Leaf() || r.view.Partition(ahead.Hash()) != r.view.Partition(key.Hash()); i++ {
			ahead.Name = strconv.Itoa(i)
		}
		r.replaceRecord(t, first, ahead, func(kv.Record) kv.Record { return foreignRecord(ahead, false).Record })
		countReads := func() uint64 {
			return first.process.Store().Stats().EntriesRead + r.owners[1].process.Store().Stats().EntriesRead
		}
		before := countReads()
		if r.mustAdvance(t, p); countReads()-before > 30 || p.received != 1 {
			t.Errorf("the pass read %d entries to send %d records", countReads()-before, p.received)
		}
	}, func(r *linearRun) { r.plan.Repairs.ReapEvery, r.plan.Repairs.Exchange = time.Hour, time.Hour }) // their reads would count too
}

// The other replicas have a hash that the first one once had, but they are not behind it.
func TestRestorePointsFetchRemovedRecord(t *testing.T) {
	playWithPoints(t, 0, LinearConfig{}, func(t *testing.T, r *linearRun, p *restorePoint) {
		t.Helper()
		first, key := r.owners[0], r.findKey(switchedDB, "removed")
		r.setFields(t, 0, 1, "keeps the partition from being empty")
		r.mustAdvance(t, p)
		r.putPlain(t, first, key, 3, 3)
		r.replaceRecord(t, first, key, func(kv.Record) kv.Record { return kv.Record{} })
		if r.mustAdvance(t, p); p.records[key].Record.Absent() {
			t.Error("the point lacks an acknowledged write")
		}
	})
}

// Repeated passes leave a busy home in its zone, until the partition has a record that the home does not store.
func TestRestorePointsKeepHomeZone(t *testing.T) {
	playWithHomeZone(t, func(t *testing.T, r *linearRun, o *object) {
		t.Helper()
		first, home, p, done := r.owners[0], r.owners[2], new(restorePoint), false
		r.runWrite(o, home)
		var write func()
		write = func() {
			if !done {
				r.sendCommand(o, home, o.SmallChange(r.rng, r.nextID()), write)
			}
		}
		write()
		r.mustAdvance(t, p) // the chain begins with a backup
		for range 3 {
			r.mustAdvance(t, p)
			// Each of the two merges takes at most eight round trips, and the disks add a little.
			if p.source != home || p.took > 20*r.plan.RoundTrip {
				t.Errorf("the pass took %v; read at the home: %v", p.took, p.source == home)
			}
		}
		if terms := first.process.Coordinator().Stats().Homes; terms > 0 {
			t.Errorf("the first replica became the home %d times", terms)
		}
		key := r.findKey(switchedDB, "single")
		r.putPlain(t, first, key, 1, 1)
		r.mustAdvance(t, p)
		if done = true; p.records[key].Record.Absent() {
			t.Error("the point lacks a write with n=1")
		}
		if first.process.Coordinator().Stats().Homes == 0 {
			t.Error("a snapshot counts as consistent although another home kept writing")
		}
	})
}

func TestSnapshotEndsWithItsLease(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		const lease = 3 * time.Second
		source := s.owners[0].process.Backups()
		var summaries []backup.Summary
		if err := s.runRequest("snapshot", func(ctx context.Context) (err error) {
			summaries, err = source.Snapshot(ctx, []uint16{s.partition})
			return err
		}); err != nil {
			s.t.Fatal(err)
		}
		want := backup.Want{Partition: summaries[0].Partition, Snapshot: summaries[0].Snapshot, Leaves: []uint8{0}}
		source.SetLease(want.Snapshot, lease)
		for _, idle := range []time.Duration{2 * time.Second, 2 * time.Second, 4 * time.Second} {
			s.wait(idle)
			err := s.runRequest("read", func(ctx context.Context) error { return source.Read(ctx, want, func([]byte) error { return nil }) })
			if (err == nil) != (idle < lease) {
				s.t.Errorf("a read after %v without use returned %v", idle, err)
			}
		}
	})
}
