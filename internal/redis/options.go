package redis

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/base/fairshare"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/diagnostics/hotkeys"
	"github.com/starling-kv/starling/internal/diagnostics/slowlog"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/internal/netio/tlsport"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/executor"
	"github.com/starling-kv/starling/internal/redis/keyspace"
	"github.com/starling-kv/starling/internal/redis/monitor"
	"github.com/starling-kv/starling/internal/redis/roster"
	"github.com/starling-kv/starling/internal/setting"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
)

// Settings is the operator's configuration of the Redis port.
type Settings struct {
	// Listen is the address to listen on, as host:port. If it is empty, the node has no Redis port.
	Listen string
	// Mode is the kind of Redis deployment that the port imitates. The default is [StandaloneMode].
	Mode Mode
	// SentinelName is the master's name for Sentinel clients. The default is mymaster.
	SentinelName string
	// SentinelListen is the address of the Sentinel port. If it is empty, only the Redis port serves Sentinel clients.
	SentinelListen string
	// AdvertiseHost overrides the host that Sentinel and cluster clients are given for this node.
	AdvertiseHost string
	// Buckets names the bucket of each database, starting with database 0. By default, a new database N gets the bucket
	// redis-N~one, or redis-0~slot in cluster mode. The suffix determines which keys can change together atomically.
	Buckets []string
	// Durability applies to all commands. It defaults to the cluster's setting.
	Durability coordinator.Durability
	// Connections is the maximum number of connections. The default is 10000.
	Connections int
	// HeldBytes limits the memory for incoming commands and unsent replies, apart from a small fixed buffer
	// per connection. It is the flag redis-memory. The default is 64 MiB.
	HeldBytes int
	// ReapAfter is the reap_after property of the buckets that the port creates. Zero leaves it unset.
	ReapAfter time.Duration

	grouped  bool                 // the operator named no buckets, so the server creates buckets that allow atomic multi-key changes
	defaults coordinator.Defaults // the cluster's default quorum settings
}

// defaultDatabases is the number of databases if the operator names no buckets.
const defaultDatabases = setting.DefaultDatabases

// WithDefaults fills in missing settings, using the cluster's defaults where needed, and validates the
// result.
func (s Settings) WithDefaults(defaults coordinator.Defaults) (Settings, error) {
	s.Mode = cmp.Or(s.Mode, StandaloneMode)
	if len(s.Buckets) == 0 {
		s.grouped = true
		for i := range defaultDatabases {
			s.Buckets = append(s.Buckets, bucket.RedisBaseName(i))
		}
		if s.Mode == ClusterMode {
			s.Buckets = s.Buckets[:1]
		}
	}
	for i, name := range s.Buckets {
		if err := (kv.Key{Bucket: name, Name: "-"}).Validate(); err != nil { // validates only the bucket name; "-" is a dummy key
			return s, fmt.Errorf("redis-buckets: %w", err)
		}
		if slices.Contains(s.Buckets[:i], name) {
			return s, fmt.Errorf("redis-buckets: %s is named twice: each database needs its own bucket", name)
		}
	}
	s.defaults, s.SentinelName = defaults, cmp.Or(s.SentinelName, defaultSentinelName)
	s.Connections, s.HeldBytes = cmp.Or(s.Connections, 10000), cmp.Or(s.HeldBytes, 64<<20)
	if s.Connections < 0 || s.HeldBytes < 0 {
		return s, errors.New("redis-connections, redis-memory: a limit cannot be negative")
	}
	if _, _, err := net.SplitHostPort(s.Listen); err != nil {
		return s, fmt.Errorf("redis address %q: give a host and a port, such as 127.0.0.1:6379", s.Listen)
	}
	s.AdvertiseHost = strings.Trim(s.AdvertiseHost, "[]")
	return s, cmp.Or(s.checkMode(), s.checkDiscovery())
}

// checkDiscovery validates the addresses by which Sentinel and cluster clients find the node.
func (s Settings) checkDiscovery() error {
	const maxHostLength = 253
	ip := net.ParseIP(s.AdvertiseHost)
	if ip.IsUnspecified() || (ip == nil && strings.ContainsAny(s.AdvertiseHost, ":/, \t\r\n")) || len(s.AdvertiseHost) > maxHostLength {
		return fmt.Errorf("invalid redis-advertise-host %q: use a host that clients can reach, without a port", s.AdvertiseHost)
	}
	switch _, _, err := net.SplitHostPort(s.SentinelListen); {
	case s.SentinelListen == "":
	case err != nil:
		return fmt.Errorf("redis-sentinel address %q: give a host and a port, such as 127.0.0.1:26379", s.SentinelListen)
	case s.Mode != StandaloneMode:
		return errors.New("redis-sentinel needs redis-mode=standalone: set that mode, or remove redis-sentinel")
	}
	return nil
}

// overlapsFor reports whether the cluster's default r and w make every read see earlier writes in a bucket with n replicas.
func (s Settings) overlapsFor(n int) bool {
	return cmp.Or(s.defaults.R, coordinator.Quorum).Overlaps(cmp.Or(s.defaults.W, coordinator.Quorum), n)
}

// Buckets gives access to the cluster's bucket properties. Table does not block, but Put may.
type Buckets interface {
	Table() bucket.Table
	Put(ctx context.Context, name string, c bucket.Change) (unheard []string, err error)
}

// Options holds the configuration and dependencies of a [Server]. Fields are required unless noted otherwise.
type Options struct {
	Settings // must be the result of [Settings.WithDefaults]

	// CheckQuota returns an error if a bucket has reached its quota. It must not block, and may be nil.
	CheckQuota func(bucket string) error

	Gate       *access.Gate
	Audit      *audit.Log
	TLS        *tlsport.Port
	Hub        *Hub
	Messages   Messages
	Waits      *Waits
	Watcher    keyspace.Watcher // nil disables keyspace notifications
	Procedures executor.Procedures
	Scripts    Scripts
	KV         Cluster
	Clock      *kv.Clock // sets and checks the expiry of keys
	Properties Buckets
	// FollowKeys is [watch.Hub.FollowKeys]. Only CLIENT TRACKING uses it.
	FollowKeys func(ctx context.Context, bucket string, observer watch.KeyObserver)
	// CheckAgreement returns an error while other nodes may keep a database elsewhere. It must not block, and may be nil.
	CheckAgreement func(db int) error
	// Roster tracks the other nodes. If it is nil, the server knows of none, and so directs no Sentinel or cluster clients.
	Roster *roster.Tracker
	// SlowLog, HotKeys and Tracer are shared with the node's HTTP server. If they are nil, the server creates its own.
	SlowLog *slowlog.Log
	HotKeys *hotkeys.Tracker
	Tracer  *trace.Tracer
	// Budget receives the latency of the commands that use data. It may be nil.
	Budget *budget.Budget
	// Enter waits until the node can admit another request, and returns an error if it stays overloaded.
	// Leave must be called when an admitted request ends.
	Enter func(fairshare.User) error
	Leave func(fairshare.User)
	// CountKeys estimates the keys of all buckets, and ResidentMemory returns the process's memory in bytes. Only INFO uses them.
	CountKeys      func(context.Context) (map[string]monitor.KeyCount, error)
	ResidentMemory func() uint64
	// MaxValue is the size limit of a value, in bytes.
	MaxValue int
	Version  string // Starling version, for INFO
	Node     string // name of this node, for INFO
	Log      *zap.Logger
}

// Limits on the commands of a client that has not authenticated.
const (
	unauthenticatedMaxArgs     = 10
	unauthenticatedMaxArgBytes = 16 << 10
)

// These constants set the timeout for a slow client to finish sending a command or to read its replies. The
// timeout for n bytes is transferGrace plus n/minTransferRate seconds.
const (
	transferGrace   = 10 * time.Second
	minTransferRate = 64 << 10 // bytes per second
)

func transferTimeout(n int) time.Duration {
	return transferGrace + time.Duration(n)*time.Second/minTransferRate
}

// Cluster is the store that commands on client connections read and write. In addition to single requests it
// accepts batches.
type Cluster interface {
	command.Store
	command.CursorStore
	CountKeys(ctx context.Context, o coordinator.Options, bucket string) (n uint64, ok bool, err error)
	IsLinearizableRead(key kv.Key, o coordinator.Options) bool
	ReadValues(ctx context.Context, o coordinator.Options, bucket string, reads []coordinator.ValueRead)
	Batch(ctx context.Context, all []*coordinator.Request)
}
