package sim

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/vclock"
)

// restorePoint is a continuous backup's copy of the run's partition, and what its last pass transferred.
type restorePoint struct {
	records map[kv.Key]backup.Record
	tree    merkle.Tree
	source  *machine

	received, removals, wholeLeaves, pages int
}

// advancePoint makes the calls of one pass of a continuous backup, beginning at m. If they succeed, it updates the point and checks
// it against the snapshot's tree. auditBackups later checks it against the clients' histories.
func (r *linearRun) advancePoint(p *restorePoint, m *machine) error {
	b := &linearBackup{begin: r.sched.Now()}
	summary, source, err := r.requestSnapshot(m, admin.Backups.SnapshotOrRedirect)
	if err == nil && summary.Home != "" {
		source.Release(summary.Snapshot)
		m = r.machines[slices.IndexFunc(r.machines, func(m *machine) bool { return m.name == summary.Home })]
		summary, source, err = r.requestSnapshot(m, admin.Backups.Snapshot)
	}
	if err != nil {
		return err
	}
	defer source.Release(summary.Snapshot)
	if summary.Unsettled {
		return errUnsettled
	}
	b.end = r.sched.Now()
	r.wait(r.between(0, 20*time.Millisecond)) // later writes must not reach the point
	next := restorePoint{records: make(map[kv.Key]backup.Record), source: m}
	maps.Copy(next.records, p.records)
	want := backup.NewChangeWant(&p.tree, &summary)
	if err := r.runRequest("changes", func(ctx context.Context) error { return next.fetchChanges(ctx, source, want) }); err != nil {
		return err
	}
	for _, key := range slices.SortedFunc(maps.Keys(next.records), kv.Key.Compare) {
		record := next.records[key]
		next.tree.Apply(merkle.Added(merkle.ID{}, key.Leaf(), record.Digest))
		b.records = append(b.records, admin.BackupRecord{Key: key, Record: record.Record, Blobs: record.Blobs})
	}
	if next.tree != summary.Tree {
		r.violatef("backup", "the changes from %s do not lead to its snapshot in the leaves %v", m.name, next.tree.Diff(&summary.Tree))
	}
	if *p = next; len(r.objects) > 0 {
		r.backups = append(r.backups, b)
	}
	return nil
}

func (r *linearRun) requestSnapshot(
	m *machine, take func(admin.Backups, context.Context, []uint16) ([]backup.Summary, error),
) (summary backup.Summary, source admin.Backups, err error) {
	p := m.process
	if p == nil || !p.IsAdmitted() {
		return summary, nil, errors.New("the node is down")
	}
	err = r.runRequest("snapshot", func(ctx context.Context) error {
		summaries, err := take(p.Backups(), ctx, []uint16{r.partition})
		if err == nil {
			summary = summaries[0]
		}
		return err
	})
	if m.process != p {
		err = errors.New("the node was killed")
	}
	return summary, p.Backups(), err
}

func (p *restorePoint) fetchChanges(ctx context.Context, source admin.Backups, want backup.ChangeWant) error {
	for rest := []backup.ChangeWant{want}; len(rest) > 0; p.pages++ {
		page, err := source.ReadChanges(ctx, rest)
		if err != nil {
			return err
		}
		page, err = backup.DecodeChangePage(page.Append(nil))
		rest, err = page.Rest, errors.Join(err, p.applyRecords(page.Records))
		for _, whole := range page.Whole {
			p.wholeLeaves += len(whole.Leaves)
			maps.DeleteFunc(p.records, func(key kv.Key, _ backup.Record) bool { return slices.Contains(whole.Leaves, key.Leaf()) })
			err = errors.Join(err, source.Read(ctx, whole, p.applyRecords))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (p *restorePoint) applyRecords(sent []byte) error {
	for in := backup.NewReader(bytes.NewReader(sent)); ; p.received++ {
		framed, err := in.NextSent()
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		case framed.Digest == 0:
			delete(p.records, framed.Key)
			p.removals++
		default:
			if p.records[framed.Key], err = backup.NewReader(bytes.NewReader(framed.Raw)).Next(); err != nil {
				return err
			}
		}
	}
}

func (r *linearRun) mustAdvance(t *testing.T, p *restorePoint, m *machine) {
	t.Helper()
	if err := r.advancePoint(p, m); err != nil {
		t.Errorf("no restore point at %s: %v", m.name, err)
	}
}

func playWithPoints(t *testing.T, seed uint64, cfg LinearConfig, play func(*testing.T, *linearRun, *restorePoint)) {
	t.Helper()
	trials.SkipUnlessSlow(t)
	synctest.Test(t, func(t *testing.T) {
		r := newLinearRun(seed, cfg, 3+int(seed%2))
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
	for i := range cmp.Or(*seedsFlag, runCount(8, 100)) {
		seed := *fromFlag + i
		playWithPoints(t, seed, LinearConfig{Zones: 3, Regions: *regionsFlag}, func(t *testing.T, r *linearRun, p *restorePoint) {
			t.Helper()
			r.addObject(pickOne(r.rng, bankObject, queueObject), wholeDB)
			r.addObject(pickOne(r.rng, hashObject, queueObject, streamObject), pickOne(r.rng, ungroupedDB, taggedDB, wholeDB))
			if r.oneIn(3) {
				r.preferZoneOf(r.owners[1])
			}
			r.mustCall(t, r.owners[0], wholeDB, "HSET", "doomed", "a", "1", "b", "2")
			follow := func(faults int, period time.Duration) {
				r.repairOdds = 8
				r.scheduleFaults(faults, period)
				r.startClients(3, 10, period, r.objects...)
				for range 4 {
					if r.advancePoint(p, pickOne(r.rng, r.owners[0], pickOne(r.rng, r.owners[:3]...))) == nil {
						points, removals, wholeLeaves = points+1, removals+p.removals, wholeLeaves+p.wholeLeaves
					}
					r.wait(r.between(0, period/3))
				}
				r.waitForClients()
				r.endFaults()
			}
			follow(r.rng.IntN(5), r.between(30*time.Millisecond, 2*time.Second))
			r.wait(5 * time.Second)
			r.mustCall(t, r.owners[0], wholeDB, "DEL", "doomed")
			r.wait(plan.IDMemory + 5*time.Second)
			follow(r.rng.IntN(3), r.between(30*time.Millisecond, 300*time.Millisecond))
			r.wait(5 * time.Second)
			r.mustAdvance(t, p, r.owners[0])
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
		r.mustAdvance(t, p, r.owners[0])
		for i := range 5 {
			r.setFields(t, 10*i, 10*i+10, strings.Repeat("x", 100_000))
		}
		r.startFault(plan.Kill, r.owners[0], nil, time.Hour)
		r.wait(time.Second)
		r.mustAdvance(t, p, r.owners[1])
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
		r.mustAdvance(t, p, first)
		r.putPlain(t, first, key, 3, 3)
		r.replaceRecord(t, r.owners[1], key, func(old kv.Record) kv.Record { // a real write would leave a hint, which is as fast as the pass
			next, _ := old.Put(old.Live[0].Value, nil, 1, func() vclock.Actor { return 7 }, time.Time{})
			return next
		})
		if r.mustAdvance(t, p, first); p.records[key].Digest != r.recordDigestsOf(r.owners[1])[key] {
			t.Error("the point lacks the second replica's write")
		}
	})
}

// replaceRecord changes a record in one store, and notifies no other replica.
func (r *linearRun) replaceRecord(t *testing.T, m *machine, key kv.Key, replace func(kv.Record) kv.Record) {
	t.Helper()
	apply := func(old kv.Record, _ uint64) (storage.Change, error) { //nolint:unparam // the caller sets the signature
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
		r.mustAdvance(t, p, first)
		ahead := kv.Key{Bucket: "b"}
		for i := 0; ahead.Leaf() != key.Leaf() || r.view.Partition(ahead.Hash()) != r.view.Partition(key.Hash()); i++ {
			ahead.Name = strconv.Itoa(i)
		}
		r.replaceRecord(t, first, ahead, func(kv.Record) kv.Record { return foreignRecord(ahead, false).Record })
		countReads := func() uint64 {
			return first.process.Store().Stats().EntriesRead + r.owners[1].process.Store().Stats().EntriesRead
		}
		before := countReads()
		if r.mustAdvance(t, p, first); countReads()-before > 30 || p.received != 1 {
			t.Errorf("the pass read %d entries to send %d records", countReads()-before, p.received)
		}
	})
}

// The other replicas have a hash that the first one once had, but they are not behind it.
func TestRestorePointsFetchRemovedRecord(t *testing.T) {
	playWithPoints(t, 0, LinearConfig{}, func(t *testing.T, r *linearRun, p *restorePoint) {
		t.Helper()
		first, key := r.owners[0], r.findKey(switchedDB, "removed")
		r.setFields(t, 0, 1, "keeps the partition from being empty")
		r.mustAdvance(t, p, first)
		r.putPlain(t, first, key, 3, 3)
		r.replaceRecord(t, first, key, func(kv.Record) kv.Record { return kv.Record{} })
		if r.mustAdvance(t, p, first); p.records[key].Record.Absent() {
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
		for range 3 {
			began := r.sched.Now()
			r.mustAdvance(t, p, first)
			// Each of the two merges takes at most eight round trips, and the disks add a little.
			if took := r.sched.Now() - began; p.source != home || took > 20*r.plan.RoundTrip {
				t.Errorf("the pass took %v; read at the home: %v", took, p.source == home)
			}
		}
		if terms := first.process.Coordinator().Stats().Homes; terms > 0 {
			t.Errorf("the first replica became the home %d times", terms)
		}
		key := r.findKey(switchedDB, "single")
		r.putPlain(t, first, key, 1, 1)
		if r.advancePoint(p, first) != nil { // the home may need another pass to move
			r.mustAdvance(t, p, first)
		}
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
		summary, source, err := s.requestSnapshot(s.owners[0], admin.Backups.Snapshot)
		if err != nil {
			s.t.Fatal(err)
		}
		want := backup.Want{Partition: summary.Partition, Snapshot: summary.Snapshot, Leaves: []uint8{0}}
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
