package sim

import (
	"fmt"
	"math/rand/v2"
	"runtime"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// clusterSecret is the secret with which every simulated cluster signs its context tokens.
var clusterSecret = []byte("a secret that all nodes of a simulated cluster share")

// lowWater is the free disk space, in bytes, below which nodes refuse writes. Nodes reserve this space for
// the metadata that they need to keep running.
const lowWater = 4 << 10

// defaultTimeout is the timeout of a request that sets none, between nearby nodes.
const defaultTimeout = 5 * time.Second

// machine is a simulated server. It has a disk and a clock, which survive restarts, and at most one running
// process.
type machine struct {
	w          *world
	index      int
	id         kv.NodeID
	name       string
	disk       *virtual.Disk
	snapshot   *memory.Disk // earlier state of the disk, which a rollback restores
	snapshotAt int          // sequence number in the history at which the snapshot was taken
	syncFailed bool         // a sync may have failed, so a crash may lose the writes that it covered
	bound      ring.ClusterID
	starts     int // number of times that the process has been started
	// reboots counts the restarts of the operating system, each of which may lose unsynced writes.
	reboots int
	clock   clock

	startedAt      time.Duration // virtual time of the latest start
	diskFaultUntil time.Duration // virtual time until which an injected fault may affect the disk

	replaced        *machine // machine that holds this node's previous data directory, or nil
	replacedAt      int      // sequence number in the history at which the data directory was replaced
	newDirectory    bool     // the data directory is new, and the next start must declare that it replaces the old one
	hasParticipated bool     // the node has served as a member from this data directory before its last restart

	process          *process // nil while the node is down
	downFaults       int      // number of active faults that keep the process from starting
	notAdded         bool     // the machine has not been added to the cluster yet, so it must not start
	writtenOff       bool     // the operator does not expect the machine to return
	removalRequested bool     // the operator has requested the node's removal, accepting the loss of its data
}

// process is one run of a node, from a start to the next crash.
type process struct {
	*core.Core
	endpoint  *virtual.Endpoint
	tokens    *vclock.Keyring
	attempts  map[*attempt]bool // client requests in progress at this process
	redis     *redisPort        // nil unless the world has Redis clients
	admin     *httpd.Server     // nil until a command calls the admin port
	idleConns []adminConn
	defaultN  int
}

// isDaysAhead reports whether the node has synchronized its clock with a median that is days ahead. That takes wrong clocks on
// half of the members that it has reached.
func (m *machine) isDaysAhead() bool {
	if m.process == nil || !m.process.Clock().Runs() {
		return false
	}
	return time.Until(m.process.Clock().Day()) > 24*time.Hour
}

// clock is the wall clock of one machine. The scheduler's goroutine adjusts it, and the node may read it at
// any time.
type clock struct {
	start        time.Time
	offset       atomic.Int64 // difference from virtual time, in nanoseconds
	drift        atomic.Int64 // rate error, in nanoseconds per second
	randomYields bool
}

func (c *clock) now() time.Time {
	if c.randomYields && rand.IntN(2) == 0 { // unseeded on purpose: the trace must not depend on when goroutines yield
		runtime.Gosched()
	}
	elapsed := time.Since(c.start)
	drifted := int64(elapsed.Seconds() * float64(c.drift.Load()))
	return c.start.Add(elapsed + time.Duration(c.offset.Load()+drifted))
}

func newMachine(w *world, index int) *machine {
	name := fmt.Sprintf("n%d", index)
	disk := virtual.NewDisk(random.Mix(w.plan.Seed, random.SaltDisk, uint64(index)))
	m := &machine{w: w, index: index, name: name, id: plan.NodeID(index), disk: disk}
	m.notAdded = index >= w.plan.Nodes
	m.clock.start, m.clock.randomYields = w.sched.Start, w.plan.RandomYields
	return m
}

// Cluster implements [membership.Binder].
func (m *machine) Cluster() (ring.ClusterID, bool) { return m.bound, m.bound != ring.ClusterID{} }

// Bind implements [membership.Binder]. It is called on the goroutine that starts the node.
func (m *machine) Bind(id ring.ClusterID) error {
	m.bound = id
	return nil
}

var _ membership.Binder = (*machine)(nil)

// start opens a node on the machine's disk with the production constructor, and connects it to the simulated
// network.
func (m *machine) start() error {
	m.starts++
	pause := m.disk.NewStoreDelay(m.starts)
	stream := random.NewStream(m.w.plan.Seed, random.SaltNode, uint64(m.index), uint64(m.starts))
	start := m.starts
	world := core.World{
		Engine: m.disk.OpenEngine(), Binder: m, Now: m.clock.now, Random: stream.Next,
		OSBoot: fmt.Sprintf("%s boot %d", m.name, m.reboots), Log: zap.NewNop(),
		Quit: func(why error) { m.handleQuit(start, why) },
	}
	if m.w.plan.IsPaced { // the budget sees the calls between nodes, but not the simulated clients
		world.Budget = budget.New(nil, virtual.StaggerByPlace)
	}
	options := core.Options{
		Storage: storage.Options{
			Free: m.disk.Free, LowWater: lowWater, BeforeRound: pause, AfterDone: pause, Cache: m.disk.NewCache(m.starts),
			Segments: m.w.plan.Segments,
		},
		// As docs/zones.md advises, the timeout lets a request outlast a failover between regions.
		Defaults: coordinator.Defaults{N: 3, Timeout: deadline.AddDistance(defaultTimeout, m.w.plan.RoundTrip)}, Sync: true,
		Repairs: m.w.plan.Repairs, Emptied: m.newDirectory, Runner: procedureRunner{}, Turn: virtual.StaggerByPlace,
	}
	if m.w.plan.ForcesHedging {
		options.MaxHedgeDelay = time.Nanosecond
	}
	var redis *redisPort
	if m.w.databases != nil {
		redis = newRedisPort(m.id, &world, &options)
	}
	if m.w.configure != nil {
		m.w.configure(m, &world, &options)
	}
	c, err := core.Open(m.id, world, options)
	if err != nil {
		return err
	}
	m.newDirectory = false
	p := &process{Core: c, attempts: make(map[*attempt]bool), redis: redis, defaultN: options.Defaults.N}
	if err := c.Views().Learn(m.w.view); err != nil {
		return fmt.Errorf("%w, then %w", err, c.Close())
	}
	runs := m.w.plan.ChooseRelease(m.index, m.starts)
	if m.index+1 == m.w.plan.UpgradedNode { // the node's own features then depend on its release too
		c.NoteRelease(transport.Hello{Node: m.id, Release: runs})
	}
	err = c.Connect(m, func(h transport.Handler) (transport.Transport, error) {
		if m.w.wrapHandler != nil {
			h = m.w.wrapHandler(c, h)
		}
		p.endpoint = m.w.net.Join(m.id, m.name, c.Store().Starts(), h)
		p.endpoint.Release = runs
		p.endpoint.Core.Store(c)
		return p.endpoint, nil
	})
	if err != nil {
		return fmt.Errorf("%w, then %w", err, c.Close())
	}
	id := m.w.view.Cluster()
	p.tokens = vclock.NewKeyring(clusterSecret, id[:], m.clock.now)
	if redis != nil {
		redis.serve(c, m.w.databases, options.Defaults)
	}
	m.process, m.startedAt = p, m.w.sched.Now()
	return nil
}

// Alive implements [core.Discovery]. It models gossip, which detects a crash immediately and a network partition
// after [virtual.DetectionTime].
func (m *machine) Alive(id kv.NodeID) bool { return m.w.net.IsUp(id) && !m.w.net.IsKnownCut(m.id, id) }

// KnownNodes implements [core.Discovery].
func (m *machine) KnownNodes(ring.View) []ring.Member { return nil }

// crash ends the machine's process immediately. The argument forgets decides which unsynced writes the disk
// loses. If reset is true, peers see their connections reset, as they do when the operating system survives.
// The goroutines of the process finish on their own, without access to the disk or the network.
func (m *machine) crash(forgets memory.Loss, reset bool) {
	if m.syncFailed {
		m.w.history.RecordLoss(m.name, check.DiskLoss{Unsynced: true})
	}
	m.disk.Crash(forgets)
	p := m.process
	if p == nil {
		return
	}
	m.process, m.hasParticipated = nil, m.hasParticipated || p.IsAdmitted()
	m.w.reaped += p.ReapStats().Reaped
	m.w.narrow += p.ReapStats().Narrow
	p.endpoint.Kill(reset)
	m.w.failAttempts(p)
	m.w.closing.Go(func() {
		_ = p.Close() // Close fails because the disk has crashed
		if p.redis != nil {
			p.redis.close()
		}
	})
}

func loseNothing(int, int) bool { return false }

// isInSync reports whether the node is up and counts toward quorums for all of its data.
func (m *machine) isInSync() bool {
	if m.process == nil {
		return false
	}
	s := m.process.Tracker().Stats()
	return m.process.IsAdmitted() && s.OutOfSync == 0 && s.SuspectLeaves == 0 && !s.QuarantinePending
}

// hasDiskFailure reports whether the process refuses writes because of a disk error.
func (m *machine) hasDiskFailure() bool {
	return m.process != nil && m.process.Store().Stats().State == storage.StateFailed
}
