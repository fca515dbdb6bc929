package sim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// pointHistory is what the simulation knows about the writes and the restore points of a [disasterRun]. Its times are those of the
// scheduler, so no wrong clock affects them.
type pointHistory struct {
	keys   []*writtenKey
	points []*storedPoint // in the order in which they were stored

	damagedAt time.Duration // zero before any damage
	// trustedFrom is when the last damage was repaired. Every point that begins later must be intact.
	trustedFrom time.Duration
	prunedAt    time.Duration
	// keptFrom is when the last intact point of a follower began that read every replica. Later points must keep its unread records.
	// If keptMayBeLost is set, there has been damage since, and they may report a gap instead.
	keptFrom      time.Duration
	keptMayBeLost bool
}

// writtenKey is a key that one client overwrites and deletes, with majority quorums.
type writtenKey struct {
	kv.Key

	n, bucketN int // n differs from the bucket's if the requests set it
	policy     bucket.Policy
	writes     []*keyWrite
	isBusy     bool
}

// keyWrite is a write whose value is its position among the writes of its key.
type keyWrite struct {
	isDelete, isAcked bool
	began, ended      time.Duration
}

// storedPoint is a backup or a restore point, as the command that stored it has reported it.
type storedPoint struct {
	name          string
	backupID      string        // empty for a segment
	began, stored time.Duration // the point was read between these times
	oldest, ended time.Time     // the times that it claims
	isComplete    bool
	unreachable   map[string]int
	// allReadAt is when an earlier point of the chain began that read every replica. What this point cannot read is at least as new.
	allReadAt    time.Duration
	mustBeIntact bool // although it began before the last damage was repaired
}

// startWrites starts writes of random keys at random times within the period.
func (r *disasterRun) startWrites(count int, period time.Duration) {
	for _, i := range r.rng.Perm(len(r.keys))[:count] {
		r.running++
		r.scheduleAfter(r.between(0, period), "write", func() { r.startWrite(r.keys[i]) })
	}
}

func (r *disasterRun) writeKeys(count int) {
	r.startWrites(count, 100*time.Millisecond)
	r.waitForClients()
}

func (r *disasterRun) startWrite(k *writtenKey) {
	p := pickOne(r.rng, r.machines...).process
	if p == nil || k.isBusy {
		r.running--
		return
	}
	w := &keyWrite{isDelete: len(k.writes) > 0 && r.oneIn(4), began: r.sched.Now()}
	put := coordinator.Put{
		Key: k.Key, Options: k.buildOptions(), Tombstone: w.isDelete, Overwrite: true, FirstAttempt: true,
		WriteID: kv.NewWriteID(time.Now().Add(r.ahead), r.rng.Uint64),
	}
	if !w.isDelete {
		put.Value = strconv.AppendInt(nil, int64(len(k.writes)), 10)
	}
	k.writes, k.isBusy = append(k.writes, w), true
	finish := func(isAcked bool) {
		r.sched.Post("end of a write of "+k.String(), func(uint64) {
			r.running--
			w.isAcked, w.ended, k.isBusy = isAcked, r.sched.Now(), false
			r.sched.Tracef("write of %v: %+v", k.Key, *w)
		})
	}
	stopWatching := context.AfterFunc(p.endpoint.Lifetime, func() { finish(false) })
	r.requests.Go(func() {
		if _, err := p.Coordinator().Put(p.endpoint.Lifetime, put); !p.endpoint.IsDead() && stopWatching() {
			finish(err == nil)
		}
	})
}

func (k *writtenKey) buildOptions() coordinator.Options {
	if k.n == k.bucketN {
		return coordinator.Options{}
	}
	return coordinator.Options{N: k.n}
}

// checkValues returns an error unless the values reflect every write that was acknowledged before "from", and none that was sent
// after "to". A write with an unknown outcome may appear at any later time.
func (k *writtenKey) checkValues(values []string, from, to time.Duration) error {
	due := -1
	for i, w := range k.writes {
		if w.isAcked && w.ended < from {
			due = i
		}
	}
	isExplained := due < 0 || slices.ContainsFunc(k.writes[due:], func(w *keyWrite) bool { return w.isDelete && w.began < to })
	for _, value := range values {
		i, err := strconv.Atoi(value)
		switch {
		case err != nil || i >= len(k.writes) || k.writes[i].began > to:
			return fmt.Errorf("%v has the value %q, which was not written before %v", k.Key, value, to)
		case i < due && k.writes[i].isAcked:
			return fmt.Errorf("%v (n=%d) has the value %d, which write %d replaced at %v", k.Key, k.n, i, due, k.writes[due].ended)
		}
		isExplained = isExplained || i >= due
	}
	if !isExplained {
		return fmt.Errorf("%v (n=%d) has the values %v, and lacks write %d of %v", k.Key, k.n, values, due, k.writes[due].ended)
	}
	return nil
}

func (s recordSet) listValues(key kv.Key) (values []string) {
	for _, v := range s[key].Record.Live {
		if v.Value.Kind == kv.KindValue {
			values = append(values, string(v.Value.Inline))
		}
	}
	return values
}

// isReadable reports whether the replicas that are not missed include one of each majority of a key's first n replicas.
func (w *world) isReadable(key kv.Key, n int, isMissed func(*machine) bool) bool {
	owners := w.ownersOf(key, n)
	return 2*len(slices.DeleteFunc(slices.Clone(owners), func(m *machine) bool { return !isMissed(m) })) <= len(owners)
}

func isDown(m *machine) bool { return m.process == nil }

// findDueTime returns the time before which a point must have every acknowledged write of a key. A point is complete even if it
// misses the replicas of a key with a request's own n, because only they know that the key exists.
func (r *disasterRun) findDueTime(p *storedPoint, k *writtenKey) time.Duration {
	isMissed := func(m *machine) bool { return p.unreachable[m.name] > 0 }
	if !p.isComplete || (k.n != k.bucketN && !r.isReadable(k.Key, k.n, isMissed)) {
		return p.allReadAt
	}
	return max(p.began, r.convertTime(p.oldest)-clockTolerance)
}

// clockTolerance is the precision with which a command reads the cluster's clock.
const clockTolerance = time.Second

func (r *disasterRun) convertTime(claimed time.Time) time.Duration {
	return claimed.Sub(r.sched.Start) - r.ahead
}

func (r *disasterRun) notePoint(p *storedPoint) {
	p.stored = r.sched.Now()
	r.points = append(r.points, p)
	r.counts[fmt.Sprint("points, complete: ", p.isComplete)]++
	r.logEventf("%s is stored, from %.3f to %.3f by its own times; complete: %v, unreachable: %v",
		p.name, r.convertTime(p.oldest).Seconds(), r.convertTime(p.ended).Seconds(), p.isComplete, p.unreachable)
}

// noteChain notes the first backup of a chain. It may be a fold of an earlier point, so only its own times say what it must have.
func (r *disasterRun) noteChain(f *runningFollower, m *backup.Manifest) {
	f.allReadAt = 0
	r.notePoint(&storedPoint{
		name: "backup " + m.ID + " of a new chain", backupID: m.ID, oldest: m.Time, ended: m.Ended,
		isComplete: m.IsComplete(), unreachable: m.Unreachable,
	})
}

func (r *disasterRun) noteSegment(f *runningFollower, report repository.PointReport) {
	p := &storedPoint{
		name: "a restore point", began: f.last, oldest: report.Oldest, ended: report.Time, allReadAt: f.allReadAt,
		isComplete: len(report.Gaps) == 0 && report.Lagging == 0, unreachable: report.Unreachable,
	}
	if f.last = r.sched.Now(); p.isComplete && len(p.unreachable) == 0 {
		if f.allReadAt = p.began; p.began >= r.trustedFrom {
			r.keptFrom, r.keptMayBeLost = p.began, false
		}
	}
	r.notePoint(p)
}

// findLastBackup returns the position of the point that starling backup create has stored last.
func (r *disasterRun) findLastBackup() int {
	for i, p := range slices.Backward(r.points) {
		if p.backupID != "" && p.began > 0 {
			return i
		}
	}
	return -1
}

// findPoint selects a restore point as --at does. With an error from [repository.History.CheckPoint], it still returns the point,
// as --allow-older does.
func findPoint(ctx context.Context, v *repository.Repository, at time.Time) (repository.Point, error) {
	history, err := v.LoadHistory(ctx)
	if err != nil {
		return repository.Point{}, err
	}
	p, _, err := v.SelectPoint(ctx, history, at)
	if errors.Is(err, repository.ErrNoBackup) {
		return p, fmt.Errorf("%w: %w", err, repository.ErrNoFile)
	} else if err != nil {
		return p, err
	}
	return p, history.CheckPoint(p, at)
}

// checkRecords checks each key of a restore point, given the time before which it must have that key's writes.
func (r *disasterRun) checkRecords(checker, name string, got recordSet, findDue func(*writtenKey) time.Duration, to time.Duration) {
	r.t.Helper()
	r.counts["checked points"]++
	for _, k := range r.keys {
		if err := k.checkValues(got.listValues(k.Key), findDue(k), to); err != nil {
			r.failf(checker, "%s: %v", name, err)
		}
	}
}

var errOtherPoint = errors.New("its time selects another point")

// checkPoint restores a point by its ID or its exact time. It may be gone if it precedes damage or pruning, but must never be wrong.
func (r *disasterRun) checkPoint(p *storedPoint) {
	target := &collectingTarget{records: make(recordSet)}
	err := r.runCommand(func(ctx context.Context, name string) error {
		return r.restorePoint(ctx, name, p, func(*backup.Manifest) repository.Target { return target })
	})
	switch isTrusted := (p.mustBeIntact && p.began >= r.damagedAt) || p.began >= r.trustedFrom; {
	case err == nil:
		r.checkRecords("exact", p.name, target.records, func(k *writtenKey) time.Duration { return r.findDueTime(p, k) }, p.stored)
	case isTrusted && p.stored > r.prunedAt:
		r.failf("intact", "%s of %v cannot be restored: %v", p.name, p.stored, err)
	}
}

func (r *disasterRun) restorePoint(ctx context.Context, name string, p *storedPoint, into func(*backup.Manifest) repository.Target) error {
	v := r.store.openRepository(name)
	defer v.ClosePoints()
	var m *backup.Manifest
	var err error
	if p.backupID != "" {
		m, err = v.Choose(ctx, p.backupID)
	} else if point, failure := findPoint(ctx, v, p.ended); point.Ended.Equal(p.ended) {
		m, err = v.OpenPoint(ctx, point)
	} else {
		err = errors.Join(errOtherPoint, failure)
	}
	if err == nil && !m.Ended.Equal(p.ended) { // the ID of a lost backup is used again
		err = repository.ErrNoBackup
	}
	if err != nil {
		return err
	}
	return restoreInto(ctx, v, m, into(m))
}

// checkLatest checks --at latest while no client writes. It must have the writes of all points that are stored and intact. If a
// follower runs, it must also have every write to a key whose own replicas, and whose bucket's, are readable. An unread
// key must keep the state that the repository had.
func (r *disasterRun) checkLatest() *backup.Manifest {
	quietFrom := r.sched.Now()
	if r.follower != nil {
		r.awaitFollower()
	}
	earlier := slices.DeleteFunc(slices.Clone(r.points), func(p *storedPoint) bool { return p.began < r.trustedFrom && !p.mustBeIntact })
	var m *backup.Manifest
	var got recordSet
	if err := r.runCommand(func(ctx context.Context, name string) error {
		v := r.store.openRepository(name)
		p, err := findPoint(ctx, v, repository.EndOfTime)
		if !repository.IsLost(err) {
			m, got, err = readPoint(ctx, v, p)
		}
		return err
	}); err != nil {
		r.failf("intact", "the latest point cannot be restored: %v", err)
	}
	name := fmt.Sprintf("the latest point, of %.3f", r.convertTime(m.Ended).Seconds())
	isReadable := func(k *writtenKey) bool {
		return r.isReadable(k.Key, k.n, isDown) && r.isReadable(k.Key, k.bucketN, isDown)
	}
	r.checkRecords("latest", name, got, func(k *writtenKey) (due time.Duration) {
		for _, p := range earlier {
			if isReadable(k) || (m.IsComplete() && k.n == k.bucketN) {
				due = max(due, r.findDueTime(p, k))
			}
		}
		return due
	}, r.sched.Now())
	r.checkRecords("readable", name, got, func(k *writtenKey) time.Duration {
		if r.follower != nil && isReadable(k) {
			return quietFrom
		}
		return 0
	}, r.sched.Now())
	r.checkRecords("kept", name, got, func(k *writtenKey) time.Duration {
		// With more replicas, a backup takes the version of the minority that it reaches.
		if k.n > 2 || (r.keptMayBeLost && !m.IsComplete()) {
			return 0
		}
		return r.keptFrom
	}, r.sched.Now())
	return m
}

// checkEarlierPoints checks some of the stored points. It may also restore the last complete one into a new cluster.
func (r *disasterRun) checkEarlierPoints() {
	for range 2 {
		r.checkPoint(pickOne(r.rng, r.points...))
	}
	p := r.points[len(r.points)-1]
	if !r.oneIn(4) || !p.isComplete || p.began < r.trustedFrom {
		return
	}
	fresh := r.newCluster(r.sched, r.plan.Seed, 2, len(r.machines))
	defer fresh.stop()
	fresh.start()
	if err := r.runCommand(func(ctx context.Context, name string) error {
		client, err := cluster.Connect(ctx, &adminNetwork{w: fresh, name: name})
		if err != nil {
			return err
		}
		return r.restorePoint(ctx, name, p, func(m *backup.Manifest) repository.Target { return &cluster.Target{Client: client, Manifest: m} })
	}); err != nil {
		r.failf("intact", "%s of %v cannot be restored into a new cluster: %v", p.name, p.stored, err)
	}
	r.counts["restores"]++
	for _, k := range r.keys {
		values, err := r.readValues(fresh, k, coordinator.Options{N: k.n})
		if err = cmp.Or(err, k.checkValues(values, r.findDueTime(p, k), p.stored)); err != nil {
			r.failf("exact", "a new cluster with %s of %v: %v", p.name, p.stored, err)
		}
	}
}

// readValues reads a key at a random running node of a cluster.
func (r *disasterRun) readValues(w *world, k *writtenKey, options coordinator.Options) (values []string, err error) {
	p := pickOne(r.rng, slices.DeleteFunc(slices.Clone(w.machines), isDown)...).process
	err = r.runRequest("read", func(ctx context.Context) error {
		got, err := p.Coordinator().Get(ctx, coordinator.Get{Key: k.Key, Options: options})
		for _, v := range got.Values {
			values = append(values, string(v.Data))
		}
		return err
	})
	return values, err
}
