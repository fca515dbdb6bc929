package sim

import (
	"fmt"
	"math/rand/v2"
	"runtime"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/sim/check"
	"github.com/starling-kv/starling/internal/sim/plan"
	"github.com/starling-kv/starling/internal/sim/random"
	"github.com/starling-kv/starling/internal/sim/virtual"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// clusterSecret seals the tokens of every simulated cluster.
var clusterSecret = []byte("a secret that all nodes of a simulated cluster share")

// lowWater is the free space under which the nodes refuse writes. It leaves the
// margin in which a node can still store what it needs to go on.
const lowWater = 4 << 10

// machine is one node over all its starts: its disk, its clock, and the process
// that runs on them, if any.
type machine struct {
	w          *world
	index      int
	id         kv.NodeID
	name       string
	disk       *virtual.Disk
	snapshot   *memory.Disk // an earlier state of the disk
	snapshotAt int          // the moment of it
	syncFailed bool         // a sync may have failed: a crash takes what it was for
	bound      ring.ClusterID
	starts     int // of the process
	// reboots counts those of the operating system, which forgets what it had
	// not written to the disk.
	reboots int
	clock   clock

	replaced        *machine // with the directory that was replaced, if one was
	newDirectory    bool     // the disk takes the place of another, and has not started yet
	hasParticipated bool     // the present directory has taken part

	process          *process // nil while the node is down
	downFaults       int      // faults that keep it from starting
	notAdded         bool     // no order has brought the machine yet
	writtenOff       bool     // an operator counts on it no more
	removalRequested bool     // an operator ordered its removal: what it alone has is given up
}

// process is one start of a node.
type process struct {
	*core.Core
	endpoint *virtual.Endpoint
	tokens   *vclock.Keyring
	attempts map[*attempt]bool // of clients, under way
	redis    *redisPort        // nil unless the world has Redis clients
}

// clock is the wall clock of one node. It is set by the gate and read by the
// node at any time.
type clock struct {
	start        time.Time
	offset       atomic.Int64 // nanoseconds
	drift        atomic.Int64 // nanoseconds a second
	randomYields bool
}

func (c *clock) now() time.Time {
	if c.randomYields && rand.IntN(2) == 0 { // chance on purpose, not of the seed
		runtime.Gosched()
	}
	elapsed := time.Since(c.start)
	drifted := int64(elapsed.Seconds() * float64(c.drift.Load()))
	return c.start.Add(elapsed + time.Duration(c.offset.Load()+drifted))
}

func newMachine(w *world, index int) *machine {
	name := fmt.Sprintf("n%d", index)
	m := &machine{w: w, index: index, name: name, id: plan.NodeID(index), disk: virtual.NewDisk(random.Mix(w.plan.Seed, random.SaltDisk, uint64(index)))}
	m.notAdded = index >= w.plan.Nodes
	m.clock.start, m.clock.randomYields = w.sched.Start, w.plan.RandomYields
	return m
}

// Cluster and Bind implement [membership.Binder].
func (m *machine) Cluster() (ring.ClusterID, bool) { return m.bound, m.bound != ring.ClusterID{} }

// Bind is called on the goroutine that starts the node.
func (m *machine) Bind(id ring.ClusterID) error {
	m.bound = id
	return nil
}

var _ membership.Binder = (*machine)(nil)

// start runs the production constructor on the machine's disk.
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
	options := core.Options{
		Storage: storage.Options{
			Free: m.disk.Free, LowWater: lowWater, Gather: pause, Answered: pause, Cache: m.disk.NewCache(m.starts),
		},
		Defaults: coordinator.Defaults{N: 3, Timeout: 5 * time.Second}, Sync: true,
		Repairs: m.w.plan.Repairs, Emptied: m.newDirectory, Runner: procedureRunner{}, Turn: virtual.StaggerByPlace,
	}
	var redis *redisPort
	if m.w.databases != nil {
		redis = newRedisPort(m.id, &world, &options)
	}
	c, err := core.Open(m.id, world, options)
	if err != nil {
		return err
	}
	m.newDirectory = false
	p := &process{Core: c, attempts: make(map[*attempt]bool), redis: redis}
	if err := c.Views().Learn(m.w.view); err != nil {
		return fmt.Errorf("%w, then %w", err, c.Close())
	}
	err = c.Connect(m, func(h transport.Handler) (transport.Transport, error) {
		p.endpoint = m.w.net.Join(m.id, m.name, c.Store().Starts(), h)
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
	m.process = p
	return nil
}

// Alive implements [core.Discovery]. It stands for what gossip would say: right, after a
// while.
func (m *machine) Alive(id kv.NodeID) bool { return m.w.net.IsUp(id) && !m.w.net.IsKnownCut(m.id, id) }

// Met implements [core.Discovery].
func (m *machine) Met(ring.View) []ring.Member { return nil }

// crash ends the process at this very moment. Of what was not synced forgets
// says what the disk forgets; reset says whether others are told by the operating
// system. The goroutines of the process end by themselves, out of reach of disk
// and network.
func (m *machine) crash(forgets memory.Loss, reset bool) {
	if m.syncFailed {
		m.w.history.RecordLoss(m.name, check.DiskLoss{Unsynced: true})
	}
	m.disk.Crash(forgets)
	p := m.process
	if p == nil {
		return
	}
	m.process, m.hasParticipated = nil, m.hasParticipated || p.TakesPart()
	m.w.reaped += p.Reaping().Reaped
	p.endpoint.Kill(reset)
	m.w.failAttempts(p)
	m.w.closing.Go(func() {
		_ = p.Close() // its disk is gone, as it will say
		if p.redis != nil {
			p.redis.close()
		}
	})
}

func loseNothing(int, int) bool { return false }

// isInSync reports whether the node counts for all that it owns.
func (m *machine) isInSync() bool {
	if m.process == nil {
		return false
	}
	s := m.process.Standing().Stats()
	return m.process.TakesPart() && s.Fallen == 0 && s.Doubted == 0 && !s.Pending
}

// hasDiskFailure reports whether the process refuses writes because its disk erred.
func (m *machine) hasDiskFailure() bool {
	return m.process != nil && m.process.Store().Stats().State == storage.StateFailed
}
