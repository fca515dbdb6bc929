package node

import (
	"context"
	"net"
	"strconv"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis"
	"github.com/starling-kv/starling/internal/redis/monitor"
	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/node/api/schema"
)

// serveRedis starts the Redis server, if the node has a Redis port.
func (n *Node) serveRedis(sizes usageService) {
	if n.listeners.redis == nil {
		return
	}
	n.redis = redis.New(redis.Options{
		Settings: n.cfg.Redis, Gate: n.gate, Audit: n.audit, TLS: n.tlsPort, Hub: n.hub, Messages: n.RedisMessages(),
		Waits: n.waits, Watcher: watchService{n}, Clock: n.Clock(), KV: coordinator.Sampler{Coordinator: n.Coordinator()},
		Procedures: n.Coordinator(), Scripts: n.RedisScripts(), Roster: n.roster, CheckAgreement: n.agreement.CheckDatabase,
		Properties: n.BucketAdmin(), Enter: n.api.Enter, Leave: n.api.Leave, SlowLog: &n.slowLog, HotKeys: &n.hotKeys,
		MaxValue: n.cfg.MaxValue, Version: Version(), Node: n.cfg.Name, Log: n.log.Named("redis"),
		CheckQuota: n.Coordinator().CheckQuota, FollowKeys: n.FollowKeys,
		CountKeys: sizes.countKeys, ResidentMemory: measureMemory, Tracer: n.Tracer(), Budget: n.budget,
	})
	registerRedisMetrics(n.registry, n.redis)
	n.onClose(func() error {
		ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
		defer cancel()
		return n.redis.Close(ctx)
	})
	n.serving.Go(func() { n.reportListenerError("redis", n.redis.Serve(n.listeners.redis)) })
	if ln := n.listeners.sentinel; ln != nil {
		n.serving.Go(func() { n.reportListenerError("redis-sentinel", n.redis.ServeSentinel(ln)) })
	}
}

// registerRedisMetrics exports the counters of the Redis server. They are read only when Prometheus scrapes
// the node.
func registerRedisMetrics(registry prometheus.Registerer, s *redis.Server) {
	registry.MustRegister(&s.Stats,
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "starling_redis_connections_limit", Help: "Limit on Redis connections, from the setting redis-connections.",
		}, func() float64 { return float64(s.Connections) }),
		prometheus.NewCounterFunc(prometheus.CounterOpts{Name: "starling_redis_commands_total", Help: "Commands from Redis clients."},
			func() float64 { return float64(s.Commands()) }),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "starling_redis_connections", Help: "Open connections of Redis clients."},
			func() float64 { return float64(s.OpenConnections()) }),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "starling_redis_blocked_clients", Help: "Redis clients that are waiting in a blocking command, such as BLPOP.",
		}, func() float64 { return float64(s.BlockedClients()) }))
	for i, code := range redis.FailureCodes {
		registry.MustRegister(prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "starling_redis_failures_total",
			Help: "Redis commands that the cluster could not serve. The code is the first word of the error: LOADING, NOREPLICAS, OOM, " +
				"TIMEOUT or TRYAGAIN. Client errors and rejections by the redis-memory limit are not counted.",
			ConstLabels: prometheus.Labels{"code": code},
		}, func() float64 { return float64(s.Failures(i)) }))
	}
}

// redisSample is a reading of the Redis port's cumulative counters and gauges, for the console's history.
type redisSample struct {
	monitor.Totals

	commands, failures, connections, blocked uint32
}

// sampleRedis returns the current reading, which is zero if the node has no Redis port.
func (n *Node) sampleRedis() (s redisSample) {
	if n.redis == nil {
		return s
	}
	s.Totals, s.commands = n.redis.Stats.Totals(), uint32(n.redis.Commands())
	s.connections, s.blocked = uint32(n.redis.OpenConnections()), uint32(n.redis.BlockedClients())
	for i := range redis.FailureCodes {
		s.failures += uint32(n.redis.Failures(i))
	}
	return s
}

// newRedisHistory returns a history without samples, whose series are empty arrays in JSON rather than null.
func newRedisHistory() *schema.RedisHistory {
	return &schema.RedisHistory{
		Commands: []uint32{}, Reads: []uint32{}, Writes: []uint32{}, Errors: []uint32{}, Failures: []uint32{},
		Latencies: [][]uint32{}, Connections: []uint32{}, Blocked: []uint32{},
	}
}

// appendInterval appends the activity between an earlier reading and this one to h.
func (s *redisSample) appendInterval(h *schema.RedisHistory, before *redisSample) {
	h.Commands = append(h.Commands, s.commands-before.commands)
	h.Reads, h.Writes = append(h.Reads, s.Reads-before.Reads), append(h.Writes, s.Writes-before.Writes)
	h.Errors, h.Failures = append(h.Errors, s.Errors-before.Errors), append(h.Failures, s.failures-before.failures)
	h.Latencies = append(h.Latencies, (*api.Latencies)(&s.Latencies).Since(before.Latencies))
	h.Connections, h.Blocked = append(h.Connections, s.connections), append(h.Blocked, s.blocked)
}

// RedisAddress returns the advertised address of the node's Redis port, or "" if it has none.
func (n *Node) RedisAddress() string {
	if n.listeners.redis == nil {
		return ""
	}
	host, port := n.cfg.chooseRedisAddress(n.cfg.Redis.Listen, n.listeners.redis.Addr())
	return net.JoinHostPort(host, strconv.Itoa(port))
}
