package sim

import (
	"context"
	"fmt"
	"path"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/standby"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/transport"
)

// standbyCluster is the standby of a [disasterRun].
type standbyCluster struct {
	*world

	run      *disasterRun
	clients  map[*machine]*objectClient
	standbys map[*machine]*standby.Standby // of the processes that run as standbys
}

func (r *disasterRun) startStandby() {
	nodes := pickOne(r.rng, len(r.machines), len(r.machines), 6)
	s := &standbyCluster{
		world: r.newCluster(r.sched, r.plan.Seed, 1, nodes), run: r,
		clients: make(map[*machine]*objectClient), standbys: make(map[*machine]*standby.Standby),
	}
	r.standby = s
	r.logEventf("a standby of %d nodes starts", nodes)
	s.wrapHandler = func(c *core.Core, h transport.Handler) transport.Handler { return s.openStandby(c).WrapHandler(h) }
	for _, m := range s.machines {
		s.clients[m] = &objectClient{store: r.store, name: "standby " + m.name}
		r.wait(r.between(0, followEvery/4))
		s.startNode(m)
	}
	// Nodes that have never held the same point cannot agree on one without the repository.
	for limit := r.sched.Now() + 2*time.Minute; !s.holdsOnePoint(); r.wait(followEvery / 8) {
		if r.sched.Now() > limit {
			r.failf("promotion", "the nodes of a new standby do not reach the same point")
		}
	}
}

// checkStandbyReaches checks that one failed node of the primary does not keep the standby from the latest point.
func (r *disasterRun) checkStandbyReaches(latest *backup.Manifest) {
	down := len(slices.DeleteFunc(slices.Clone(r.machines), func(m *machine) bool { return !isDown(m) }))
	if down > 1 || r.defaultN < 3 {
		return
	}
	s := r.standby
	isBehind := func(m *machine) bool {
		p := s.standbys[m].LocalStatus().Point
		return p == nil || p.Ended.Before(latest.Ended)
	}
	for limit := r.sched.Now() + time.Minute; slices.ContainsFunc(s.machines, isBehind); r.wait(followEvery / 4) {
		if r.sched.Now() > limit {
			m := s.machines[slices.IndexFunc(s.machines, isBehind)]
			r.failf("standby", "%s does not reach the latest point: %s", m.name, s.standbys[m].LocalStatus().Problem)
		}
	}
}

func (s *standbyCluster) holdsOnePoint() bool {
	first := s.standbys[s.machines[0]].LocalStatus().Point
	return first != nil && !slices.ContainsFunc(s.machines, func(m *machine) bool {
		p := s.standbys[m].LocalStatus().Point
		return p == nil || p.Link != first.Link
	})
}

func (s *standbyCluster) openStandby(c *core.Core) *standby.Standby {
	ready := make(chan struct{}) // a promoted node serves as soon as it is in sync, which the reads of checkPromoted wait for
	close(ready)
	opened, err := standby.Open(standby.Config{
		Ready: ready,
		Core:  c, Repository: &repository.Repository{Backend: s.clients[s.machines[c.ID()-1]]},
		CheckBuckets: func(bucket.Table) error { return nil }, Random: random.NewStream(s.run.rng.Uint64()).Next, Log: zap.NewNop(),
	})
	s.require(err)
	return opened
}

func (s *standbyCluster) require(err error) {
	if err != nil {
		s.run.failf("promotion", "a node of the standby does not start: %v", err)
	}
}

// startNode starts a node as a standby. Once it is promoted, it restarts as an ordinary node.
func (s *standbyCluster) startNode(m *machine) {
	m.starts++
	pause := m.disk.NewStoreDelay(m.starts)
	c, err := core.Open(m.id, core.World{
		Engine: m.disk.OpenEngine(), Binder: m, Now: m.clock.now, Random: random.NewStream(s.run.rng.Uint64()).Next, Log: zap.NewNop(),
	}, core.Options{
		Standby: true, Defaults: coordinator.Defaults{N: s.run.defaultN}, Storage: storage.Options{BeforeRound: pause, AfterDone: pause},
	})
	s.require(err)
	s.require(c.Views().Learn(s.view))
	opened := s.openStandby(c)
	p := &process{Core: c, endpoint: s.net.Join(m.id, m.name, c.Store().Starts(), opened.WrapHandler(nil))}
	opened.Connect(p.endpoint, m.Alive)
	m.process, s.standbys[m] = p, opened
	restart := func() {
		if m.process == p {
			s.run.logEventf("%s of the standby is promoted", m.name)
			s.crashNode(m)
			s.require(m.start())
		}
	}
	s.requests.Go(func() {
		if opened.Run(p.endpoint.Lifetime) == nil {
			s.sched.Post("promoted "+m.name, func(uint64) { s.run.scheduleAfter(0, "restart", restart) })
		}
	})
}

func (s *standbyCluster) crashNode(m *machine) {
	if p := m.process; s.standbys[m] != nil {
		m.process, s.standbys[m] = nil, nil
		p.endpoint.Kill(true)
		defer s.closing.Go(func() { _ = p.Close() })
	}
	m.crash(loseNothing, true)
}

func (s *standbyCluster) stopNodes() {
	s.sched.Run(func() bool { return true })
	for _, m := range s.machines {
		s.crashNode(m)
	}
	s.stop()
}

// promoteStandby ends the history with a planned switch, or with the loss of the primary.
func (r *disasterRun) promoteStandby() {
	isPlanned := r.oneIn(2)
	if isPlanned {
		r.prepareSwitch()
	} else {
		r.destroyPrimary()
	}
	s := r.standby
	m := pickOne(r.rng, slices.DeleteFunc(slices.Clone(s.machines), isDown)...)
	r.logEventf("promotion at %s, forced: %v", m.name, !isPlanned)
	var point *standby.Point
	opened, lifetime := s.standbys[m], m.process.endpoint.Lifetime
	if err := r.runCommand(func(context.Context, string) (err error) {
		point, err = opened.Promote(lifetime, !isPlanned)
		return err
	}); err != nil {
		r.failf("promotion", "the promotion is refused: %v", err)
	}
	r.logEventf("the point of %.3f is promoted", r.convertTime(point.Ended).Seconds())
	if !r.waitUntil(time.Minute, func() bool {
		return !slices.ContainsFunc(s.machines, func(m *machine) bool { return s.standbys[m] != nil })
	}) {
		r.failf("promotion", "the promotion does not finish")
	}
	want := r.readArchivedPoint(point.Position)
	if isPlanned {
		now := r.sched.Now()
		r.checkRecords("switch", "the promoted point", want, func(*writtenKey) time.Duration { return now }, now)
	}
	r.checkPromoted(want)
}

// prepareSwitch follows the manual: stop the clients, and then the follower.
func (r *disasterRun) prepareSwitch() {
	r.endOutage()
	if r.oneIn(2) {
		r.createBackup(false)
	}
	r.writeKeys(4)
	if err := r.stopFollower(); err != nil {
		r.failf("switch", "the follower of a healthy cluster stores no last point: %v", err)
	}
	r.crashPrimary()
}

func (r *disasterRun) crashPrimary() {
	r.logEventf("the primary is lost")
	for _, m := range r.machines {
		m.crash(loseNothing, true)
	}
	r.endLifetime()
}

// destroyPrimary may also take the repository away, from one node of the standby after another, and one of those nodes.
func (r *disasterRun) destroyPrimary() {
	s := r.standby
	r.startWrites(8, 2*followEvery)
	if !r.oneIn(3) {
		r.counts["lost repositories"]++
		for _, m := range s.machines {
			r.scheduleAfter(r.between(0, 2*followEvery), "loss of the repository", func() {
				r.logEventf("%s of the standby loses the repository", m.name)
				s.clients[m].isUnreachable.Store(true)
			})
		}
	}
	r.wait(2 * followEvery)
	r.crashPrimary()
	if r.defaultN > 2 && r.oneIn(2) {
		m := pickOne(r.rng, s.machines...)
		r.logEventf("%s of the standby goes down", m.name)
		s.crashNode(m)
	}
}

// readArchivedPoint returns the records of a point, whatever has happened to the repository since it was stored.
func (r *disasterRun) readArchivedPoint(at repository.Position) (records recordSet) {
	if err := r.runRequest("read the archive", func(ctx context.Context) error {
		v := r.store.archive.openRepository("archive")
		history, err := v.LoadHistory(ctx)
		history.Backups = slices.DeleteFunc(history.Backups, func(b repository.ListEntry) bool {
			return path.Base(b.File) != path.Base(at.Link.File) && (b.Chain == nil || b.Chain.Chain != at.Link.Chain)
		})
		p, _ := history.FindPoint(at.Ended)
		if err != nil || !p.Ended.Equal(at.Ended) {
			return fmt.Errorf("it was never stored: %v", err) //nolint:errorlint // err may be nil
		}
		_, records, err = readPoint(ctx, v, p)
		return err
	}); err != nil {
		r.failf("promotion", "the promoted point %+v: %v", at, err)
	}
	return records
}

// checkPromoted reads each key that has a majority of its replicas. A read may fail while the nodes start, but must never be wrong.
func (r *disasterRun) checkPromoted(want recordSet) {
	s, limit := r.standby, r.sched.Now()+time.Minute
	for _, k := range r.keys {
		lacksMajority := func(n int) bool {
			owners := s.ownersOf(k.Key, n)
			return 2*len(slices.DeleteFunc(slices.Clone(owners), isDown)) <= len(owners)
		}
		if lacksMajority(k.n) || lacksMajority(min(k.n, k.bucketN)) {
			continue
		}
		options := k.buildOptions()
		options.SkipsSmallerN = true // the key's n is known, so the replicas of other keys may be down
		got, err := r.readValues(s.world, k, options)
		for ; err != nil && r.sched.Now() < limit; got, err = r.readValues(s.world, k, options) {
			r.wait(time.Second)
		}
		var values []string
		visible, _ := coordinator.VisibleValues(k.policy, want[k.Key].Record, time.Now())
		for _, v := range visible {
			values = append(values, string(v.Value.Inline))
		}
		slices.Sort(values)
		if slices.Sort(got); err != nil || !slices.Equal(got, values) {
			r.failf("promoted", "%v (n=%d) has %v in the promoted point, but a read returns %v, %v", k.Key, k.n, values, got, err)
		}
		r.counts["promoted keys"]++
	}
}
