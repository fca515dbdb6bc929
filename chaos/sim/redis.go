package sim

import (
	"context"
	"net"
	"strconv"
	"sync"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/base/fairshare"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/redis"
	"github.com/starling-kv/starling/internal/redis/lua"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
)

// redisMaxValue is the setting max-value of the simulated nodes.
const redisMaxValue = 1 << 20

// redisPort runs the production Redis server for one simulated process, on in-memory connections. Ordinary
// commands, pub/sub and EVAL work. Blocking commands and EVALSHA do not, because they need glue code that
// package node does not export.
type redisPort struct {
	clock    *kv.Clock
	scripts  *lua.Cache
	hub      *redis.Hub
	waits    *redis.Waits
	listener *pipeListener
	server   *redis.Server
	serving  sync.WaitGroup
}

// newRedisPort returns a Redis server for a node that is about to start. The server is not serving yet.
// newRedisPort also adds a Redis command runner to the node's settings w and o. The node needs one when it
// leads a key of a linearizable bucket.
func newRedisPort(id kv.NodeID, w *core.World, o *core.Options) *redisPort {
	w.Clock = core.NewClock(w.Now)
	p := &redisPort{
		clock: w.Clock, scripts: lua.NewCache(), hub: redis.NewHub(), waits: redis.NewWaits(id, w.Clock),
		listener: &pipeListener{conns: make(chan net.Conn), closed: make(chan struct{})},
	}
	o.Runner, o.Scripts = redis.NewRunner(p.scripts, &p.waits.WaitQueues, w.Clock, redisMaxValue, w.Log), p.scripts
	o.Hub = p.hub
	return p
}

// serve starts the server. Database i is stored in the bucket databases[i].
func (p *redisPort) serve(core *core.Core, databases []string, defaults coordinator.Defaults) {
	settings, err := redis.Settings{Listen: p.listener.Addr().String(), Buckets: databases}.WithDefaults(defaults)
	if err != nil {
		panic(err) // unreachable: the settings are constants of the simulation
	}
	noAuthentication := access.NewGate(access.Config{
		Table: func() (access.Table, access.SyncState) { return access.Table{}, access.Synced },
		Admin: func(string) bool { return false }, Now: p.clock.Day,
	})
	p.server = redis.New(redis.Options{
		Settings: settings, Gate: noAuthentication, Audit: audit.New(zap.NewNop()), Hub: p.hub, Waits: p.waits, Clock: p.clock,
		KV: coordinator.Sampler{Coordinator: core.Coordinator()}, Procedures: core.Coordinator(), Scripts: localScripts{cache: p.scripts},
		Properties: coreBuckets{core}, Enter: func(fairshare.User) error { return nil }, Leave: func(fairshare.User) {},
		MaxValue: redisMaxValue, Log: zap.NewNop(),
		Messages: core.RedisMessages(), FollowKeys: core.FollowKeys,
	})
	p.serving.Go(func() { _ = p.server.Serve(p.listener) }) // the listener fails only when it is closed
}

// close stops the server and waits for the commands that are still running.
func (p *redisPort) close() {
	_ = p.server.Close(context.Background()) // Close fails only if its context ends
	_ = p.listener.Close()
	p.serving.Wait()
}

// call sends one command on a new connection.
func (p *redisPort) call(database int, args []string) ([]string, error) {
	conn, err := p.listener.dial()
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }()
	client := linear.NewConn(conn)
	if elements, err := client.Call("SELECT", strconv.Itoa(database)); err != nil || linear.IsError(elements) {
		return elements, err
	}
	return client.Call(args...)
}

// coreBuckets implements [redis.Buckets].
type coreBuckets struct{ core *core.Core }

// Table implements [redis.Buckets].
func (b coreBuckets) Table() bucket.Table { return b.core.Buckets() }

// Put implements [redis.Buckets], but does nothing: the simulation creates all buckets itself. If Put created
// them, a node that has lost its disk could recreate a bucket before learning of it from the others, and so
// overwrite its n and linearizability settings.
func (coreBuckets) Put(context.Context, string, bucket.Change) ([]string, error) {
	return nil, &kv.Error{Code: kv.CodeNotReady, Outcome: kv.NotApplied, Message: "this node does not know the bucket yet"}
}

// localScripts is the part of [redis.Scripts] that EVAL needs.
type localScripts struct {
	redis.Scripts

	cache *lua.Cache
}

// Keep implements [redis.Scripts].
func (s localScripts) Keep(source string) (*lua.Script, error) { return s.cache.Load(source) }

// pipeListener is a [net.Listener] for in-memory connections.
type pipeListener struct {
	conns   chan net.Conn
	closed  chan struct{}
	closing sync.Once
}

func (l *pipeListener) dial() (net.Conn, error) {
	near, far := net.Pipe()
	select {
	case l.conns <- loopbackConn{far}:
		return near, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

// Accept implements [net.Listener].
func (l *pipeListener) Accept() (net.Conn, error) {
	select {
	case conn := <-l.conns:
		return conn, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

// Close implements [net.Listener].
func (l *pipeListener) Close() error {
	l.closing.Do(func() { close(l.closed) })
	return nil
}

// Addr implements [net.Listener].
func (*pipeListener) Addr() net.Addr { return loopbackConn{}.RemoteAddr() }

// loopbackConn reports a loopback address, because all other clients need a token.
type loopbackConn struct{ net.Conn }

// RemoteAddr implements [net.Conn].
func (loopbackConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1} }
