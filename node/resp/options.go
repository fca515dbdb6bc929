package resp

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/netio/tlsport"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/command"
	"github.com/starling-kv/starling/node/resp/executor"
	"github.com/starling-kv/starling/node/resp/keyspace"
)

// Settings are what the operator chooses.
type Settings struct {
	// Listen is the address of the port, host:port. Empty: there is none.
	Listen string
	// Buckets hold the databases, the first that of number 0. Default: redis-0 to redis-15, as far as
	// they exist, and else those with groups of keys.
	Buckets []string
	// N, R, W and Durability apply to all commands. Default: those of the cluster.
	N          int
	R, W       coordinator.Count
	Durability coordinator.Durability
	// Connections is how many there are at most. Default 10000.
	Connections int
	// HeldBytes bounds the memory of commands that are being received and of answers,
	// beside what each connection always has. Default 64 MiB.
	HeldBytes int

	grouped  bool                 // nobody has named the buckets
	defaults coordinator.Defaults // what the cluster does
}

// defaultDatabases is how many there are unless the operator names them.
const defaultDatabases = 16

// WithDefaults returns complete settings, or says what is wrong with them. otherwise is
// what the cluster does.
func (s Settings) WithDefaults(otherwise coordinator.Defaults) (Settings, error) {
	if len(s.Buckets) == 0 {
		s.grouped = true
		for i := range defaultDatabases {
			s.Buckets = append(s.Buckets, fmt.Sprintf("redis-%d", i))
		}
	}
	for i, name := range s.Buckets {
		if err := (kv.Key{Bucket: name, Name: "-"}).Validate(); err != nil { // any name will do
			return s, fmt.Errorf("redis-buckets: %w", err)
		}
		if slices.Contains(s.Buckets[:i], name) {
			return s, fmt.Errorf("redis-buckets: %s is named twice: each database has one of its own", name)
		}
	}
	s.defaults = otherwise
	s.Connections, s.HeldBytes = cmp.Or(s.Connections, 10000), cmp.Or(s.HeldBytes, 64<<20)
	if s.Connections < 0 || s.HeldBytes < 0 {
		return s, errors.New("redis-connections, redis-memory: a limit cannot be negative")
	}
	if _, _, err := net.SplitHostPort(s.Listen); err != nil {
		return s, fmt.Errorf("redis address %q: write a host and a port, such as 127.0.0.1:6379", s.Listen)
	}
	return s, s.checkQuorums()
}

// checkQuorums refuses counts with which a read could miss a write.
func (s Settings) checkQuorums() error {
	otherwise := s.defaults
	n, r, w := cmp.Or(s.N, otherwise.N), cmp.Or(s.R, otherwise.R, coordinator.Quorum), cmp.Or(s.W, otherwise.W, coordinator.Quorum)
	p := bucket.Properties{N: n, R: r.String(), W: w.String()}
	strict, err := otherwise.CheckBucket(p)
	if e, ok := errors.AsType[*kv.Error](err); ok {
		return fmt.Errorf("redis-n, redis-r, redis-w: %s", e.Message)
	}
	if err == nil && !strict {
		err = fmt.Errorf("redis-r=%v and redis-w=%v with n=%d: a read could miss what was written before, which clients of Redis do not expect: "+
			"choose r + w > n, such as quorum for both", r, w, n)
	}
	return err
}

// Buckets are the properties that all nodes know. Their methods return at once, but for
// Put.
type Buckets interface {
	Table() bucket.Table
	Put(ctx context.Context, name string, c bucket.Change) (unheard []string, err error)
}

// Options say what a [Server] works with. All fields are needed.
type Options struct {
	Settings // complete: see [Settings.WithDefaults]

	Gate     *access.Gate
	Audit    *audit.Log
	TLS      *tlsport.Port
	Hub      *Hub
	Messages Messages
	Waits    *Waits
	Watcher  keyspace.Watcher // nil: there are no keyspace notifications
	Programs executor.Programs
	// HasOldMember reports whether a member runs release 0.3. Nil means that none does.
	HasOldMember func(context.Context) bool
	Scripts      Scripts
	KV           Cluster
	Clock        *kv.Clock // gives and judges the ends of keys
	Properties   Buckets
	// Enter waits until there is room for a request, and returns how long, or why there is
	// none. Leave gives the room back.
	Enter func() error
	Leave func()
	// MaxValue is the largest value, in bytes.
	MaxValue int
	Version  string // of the program
	Node     string // its name
	Log      *zap.Logger
}

// Limits of a command before the client has said who it is.
const (
	unauthenticatedMaxArgs     = 10
	unauthenticatedMaxArgBytes = 16 << 10
)

// Times that a client has to send the rest of a command, or to take answers: some seconds
// and what the bytes take at a slow rate.
const (
	transferGrace   = 10 * time.Second
	minTransferRate = 64 << 10 // bytes a second
)

func transferTimeout(n int) time.Duration {
	return transferGrace + time.Duration(n)*time.Second/minTransferRate
}

// Work that is done at once runs in coroutines. Each stops at its first look or edit, the cluster gets all of these as one
// batch, and each goes on with its answer. A coroutine that has more to wait for goes on in a goroutine. With a goroutine
// for each from the beginning, a pipelined GET costs 1.7 times as much.

// Cluster is the KV of connections.
type Cluster interface {
	command.Store
	Batch(ctx context.Context, all []*coordinator.Request)
}
