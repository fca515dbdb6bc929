package node

import (
	"context"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/node/resp"
)

// serveRedis starts the Redis server, if the node has a Redis port.
func (n *Node) serveRedis() {
	if n.listeners.redis == nil {
		return
	}
	n.redis = resp.New(resp.Options{
		Settings: n.cfg.Redis, Gate: n.gate, Audit: n.audit, TLS: n.tlsPort, Hub: n.hub, Messages: n.RedisMessages(),
		Waits: n.waits, Watcher: watchService{n}, Clock: n.Clock(), KV: coordinator.Sampler{Coordinator: n.Coordinator()},
		Procedures: n.Coordinator(), Scripts: n.RedisScripts(), HasOldMember: n.HasOldMember,
		Properties: n.BucketAdmin(), Enter: n.api.Enter, Leave: n.api.Leave,
		MaxValue: n.cfg.MaxValue, Version: Version(), Node: n.cfg.Name, Log: n.log.Named("redis"),
	})
	registerRedisMetrics(n.registry, n.redis)
	n.onClose(func() error {
		ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
		defer cancel()
		return n.redis.Close(ctx)
	})
	n.serving.Go(func() { n.LearnReleases(n.running) })
	n.serving.Go(func() { n.reportListenerError("redis", n.redis.Serve(n.listeners.redis)) })
}

// registerRedisMetrics exports the counters of the Redis server. They are read only when Prometheus scrapes
// the node.
func registerRedisMetrics(registry prometheus.Registerer, s *resp.Server) {
	registry.MustRegister(
		prometheus.NewCounterFunc(prometheus.CounterOpts{Name: "starling_redis_commands_total", Help: "Commands from Redis clients."},
			func() float64 { return float64(s.Commands()) }),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "starling_redis_connections", Help: "Open connections of Redis clients."},
			func() float64 { return float64(s.OpenConnections()) }),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "starling_redis_blocked_clients", Help: "Redis clients in a blocking command."},
			func() float64 { return float64(s.BlockedClients()) }))
	for i, code := range resp.FailureCodes {
		registry.MustRegister(prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "starling_redis_failures_total", Help: "Redis commands that the cluster could not serve, by the first word of the error.",
			ConstLabels: prometheus.Labels{"code": code},
		}, func() float64 { return float64(s.Failures(i)) }))
	}
}

// RedisAddress returns the advertised address of the node's Redis port, or "" if it has none.
func (n *Node) RedisAddress() string {
	if n.listeners.redis == nil {
		return ""
	}
	return n.cfg.advertisedAddress(n.cfg.AdvertiseHost, n.listeners.redis.Addr().String())
}
