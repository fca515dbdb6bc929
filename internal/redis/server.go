package redis

import (
	"cmp"
	"context"
	"errors"
	"hash/crc32"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/fairshare"
	"github.com/starling-kv/starling/internal/base/workerpool"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/diagnostics/hotkeys"
	"github.com/starling-kv/starling/internal/diagnostics/slowlog"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/internal/netio/listener"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/coroutine"
	"github.com/starling-kv/starling/internal/redis/keyspace"
	"github.com/starling-kv/starling/internal/redis/monitor"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/internal/redis/roster"
	"github.com/starling-kv/starling/internal/redis/tracking"
	"github.com/starling-kv/starling/kv"
)

// Server serves the Redis clients of one node. It is safe for concurrent use.
type Server struct {
	Options

	// Stats holds the latencies and errors of the commands.
	Stats monitor.Stats

	sentinel       *Server         // serves the Sentinel port; nil if there is none
	isSentinelPort bool            // this server is the sentinel of another
	history        sentinelHistory // used only by TrackNodes

	commandStats monitor.CommandStats
	keyCounter   monitor.KeyCounter

	table      *command.Table
	env        command.Env
	ids        atomic.Int64 // last client ID that was assigned
	commands   atomic.Int64 // number of commands processed
	failures   [len(FailureCodes)]atomic.Uint64
	started    time.Time
	creating   chan struct{} // semaphore held while the bucket of a database is being created
	keyLimiter keyLimiter
	coroutines coroutine.Pool
	notifier   keyspace.Notifier

	trackedKeys tracking.Table

	memory      fairshare.Pool  // bytes in use, limited by Settings.HeldBytes
	messages    fairshare.Share // the memory of pub/sub messages, which their receivers share
	blockedKeys fairshare.Pool  // keys for which blocked clients wait
	userLimiter keyLimiter      // the commands of each user that wait for a permit of keyLimiter

	base    context.Context //nolint:containedctx // the parent of all commands
	conns   *listener.Conns[*client]
	port    listener.Port
	workers *workerpool.Pool // runs background work for the clients
}

// New returns a server that has no listeners yet. The caller must call [Server.Close].
func New(o Options) *Server {
	s := newServer(o, newCommandTable(o.Mode))
	if o.SentinelListen != "" {
		s.sentinel = newSentinelServer(o)
	}
	return s
}

func newServer(o Options, table *command.Table) *Server {
	o.SlowLog, o.HotKeys = cmp.Or(o.SlowLog, new(slowlog.Log)), cmp.Or(o.HotKeys, new(hotkeys.Tracker))
	o.Tracer, o.Roster = cmp.Or(o.Tracer, new(trace.Tracer)), cmp.Or(o.Roster, roster.NewTracker(roster.Node{}, 0))
	s := &Server{
		Options: o, table: table, started: time.Now(), creating: make(chan struct{}, 1),
		conns: listener.New[*client](o.Log), port: listener.Port{MaxConns: o.Connections, PreAuth: o.TLS.NewPool(o.Connections)},
		workers: workerpool.New(),
	}
	s.base = s.conns.Base
	s.memory.Protected = max(2*o.MaxValue, o.HeldBytes/8) // input buffers grow by doubling
	s.commandStats = monitor.NewCommandStats(s.table)
	s.keyCounter = monitor.KeyCounter{Go: s.workers.Do, Estimate: func() (map[string]monitor.KeyCount, error) { return o.CountKeys(s.base) }}
	s.env = command.Env{
		Table: s.table, Clock: o.Clock, Log: o.Log, MaxValue: o.MaxValue,
		Cursors: o.KV, EnsureBucket: s.ensureBucket,
	}
	s.coroutines = coroutine.Pool{Go: s.workers.Do, Batch: func(ctx context.Context, all []*coordinator.Request) { s.KV.Batch(ctx, all) }}
	s.trackedKeys = tracking.Table{Ctx: s.base, Follow: o.FollowKeys, MaxBytes: o.HeldBytes / 2}
	// Nodes number their clients from different points. Behind a load balancer, CLIENT TRACKING could otherwise take the ID of
	// another node's client for a local one, and redirect invalidations to the wrong connection.
	s.ids.Store(int64(crc32.ChecksumIEEE([]byte(o.Node)) >> 2))
	s.notifier = keyspace.Notifier{
		Ctx: s.base, Watcher: o.Watcher, Clock: o.Clock, Databases: len(o.Buckets),
		Deliver: o.Hub.deliverMatching, HasSubscribers: o.Hub.hasKeyspaceSubscribers,
		Bucket: func(db int) string { return s.bucketOf(s.Properties.Table(), db) },
	}
	return s
}

// Serve accepts clients on ln, and closes ln when it returns. It returns nil after [Server.Close], or the
// error if ln fails.
func (s *Server) Serve(ln net.Listener) error { return s.conns.Serve(ln, s.acceptClient) }

// acceptClient starts serving a connection, or refuses it if there are too many.
func (s *Server) acceptClient(conn net.Conn) {
	c := newClient(s, conn)
	if s.Mode == ClusterMode {
		c.rosterEpoch = s.Roster.Current().Epoch
	}
	if c.guest = s.conns.Add(c, conn, &s.port, false); c.guest != nil {
		c.joinPools()
		go c.serve()
		return
	}
	s.Stats.Rejected.Add(1)
	_ = conn.SetDeadline(time.Now().Add(10 * time.Millisecond))
	_, _ = conn.Write([]byte("-" + errTooManyClients + "\r\n"))
	_ = conn.Close()
}

// removeClient unregisters a client whose connection has ended.
func (s *Server) removeClient(c *client) {
	c.leavePools()
	c.guest.Leave()
	s.conns.Remove(c)
}

// sortedClients returns the connected clients, sorted by ID.
func (s *Server) sortedClients() []*client {
	return slices.SortedFunc(slices.Values(s.conns.All()), func(a, b *client) int { return int(a.id - b.id) })
}

// Close stops listening, waits for the replies to commands that have already arrived, and closes the
// connections. If ctx ends first, it closes them immediately and returns the context's error.
func (s *Server) Close(ctx context.Context) error {
	ended, err := s.conns.Close(ctx)
	s.notifier.Wait()
	if ended { // all clients have ended, so no new work can be submitted
		s.trackedKeys.Wait()
		s.workers.Close()
		s.coroutines.Close()
	}
	if s.sentinel != nil {
		return cmp.Or(err, s.sentinel.Close(ctx))
	}
	return err
}

// reserveMemory adds n bytes of the redis-memory budget to a share. If necessary, it disconnects clients of a larger user, or else
// slow subscribers.
func (s *Server) reserveMemory(share *fairshare.Share, n int) error {
	for !s.memory.Acquire(share, n, s.HeldBytes) {
		if s.memory.Used()+n <= s.HeldBytes || !s.dropSlowestSubscriber(n) {
			return proto.ErrOutOfMemory
		}
	}
	return nil
}

// checkBucket reports whether a bucket exists, and returns an error if it cannot serve as a Redis database.
func (s *Server) checkBucket(name string) (exists bool, err error) {
	e, exists := s.Properties.Table().Get(name)
	if e.IsLinked() {
		return true, e.LinkMode().CheckFeatures(name, bucket.RedisPort)
	}
	if !exists || e.Deleted {
		return false, nil
	}
	if e.Policy() != bucket.LWW {
		return true, s.newPolicyError(name, e.Properties)
	}
	return true, s.checkBucketMode(name, e)
}

// newPolicyError returns the error for a database whose bucket keeps siblings.
func (s Settings) newPolicyError(name string, p bucket.Properties) error {
	return proto.Errorf("bucket %s keeps concurrent writes as siblings: switch it to last write wins with %s, "+
		"or name another bucket in redis-buckets", name, s.suggestCommand(name, p))
}

// admissionTimeout is how long commands wait for an overloaded node to admit them before they are refused. It
// is long because Redis clients do not retry on their own. Waiting commands cannot pile up, because each
// connection has only one batch in progress.
const admissionTimeout = time.Minute

// awaitAdmission waits until the node admits another request. After a success the caller must call
// [Options.Leave].
func (s *Server) awaitAdmission(ctx context.Context, user fairshare.User) (err error) {
	for start := time.Now(); ; {
		if err = s.Enter(user); err == nil || time.Since(start) > admissionTimeout || s.base.Err() != nil {
			trace.From(ctx).EndWait(trace.StageAdmission, 0, start)
			return err
		}
	}
}

// FailureCodes are the error prefixes which mean that the cluster could not serve a valid command. They
// correspond to the HTTP statuses 503, 504 and 507.
var FailureCodes = [...]string{"LOADING", "NOREPLICAS", "OOM", "TIMEOUT", "TRYAGAIN"}

// countFailure counts a command's error if the cluster caused it, and ignores the client's own mistakes.
func (s *Server) countFailure(err error) {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok {
		return
	}
	code, _, _ := strings.Cut(proto.ErrorPrefix(e), " ")
	if i := slices.Index(FailureCodes[:], code); i >= 0 {
		s.failures[i].Add(1)
	}
}

// Commands returns the number of commands that the server has processed.
func (s *Server) Commands() int64 { return s.commands.Load() }

// Failures returns the number of commands that failed with FailureCodes[i].
func (s *Server) Failures(i int) uint64 { return s.failures[i].Load() }

// OpenConnections returns the number of connected clients.
func (s *Server) OpenConnections() int { return len(s.conns.All()) }

// BlockedClients returns the number of clients that are waiting in a blocking command, such as BLPOP.
func (s *Server) BlockedClients() int { return s.Waits.countBlocked() }
