package redis

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/internal/redis/roster"
	"github.com/starling-kv/starling/kv"
)

// Mode is the kind of Redis deployment that the port imitates. It is the setting redis-mode.
type Mode string

// The modes of the Redis port.
const (
	StandaloneMode Mode = "standalone" // the default: each new database is one key group, and every node is also a Sentinel
	ClusterMode    Mode = "cluster"    // there is only database 0, whose keys are grouped by hash tag
)

// bucketSuffix returns the suffix in the name of a new database's bucket.
func (m Mode) bucketSuffix() string {
	if m == ClusterMode {
		return kv.GroupSlot
	}
	return kv.GroupAll
}

// describeMode returns the mode that INFO and HELLO report.
func (s *Server) describeMode() string {
	if s.isSentinelPort {
		return sentinelRole
	}
	return string(s.Mode)
}

// checkMode rejects an unknown mode, and other settings that contradict the mode.
func (s Settings) checkMode() error {
	switch {
	case s.Mode != StandaloneMode && s.Mode != ClusterMode:
		return fmt.Errorf("unknown redis-mode %q: use standalone or cluster", s.Mode)
	case strings.ContainsFunc(s.SentinelName, func(r rune) bool { return r <= ' ' || r > '~' }):
		return fmt.Errorf("invalid redis-sentinel-name %q: use ASCII characters without spaces", s.SentinelName)
	case s.Mode == StandaloneMode:
		return nil
	case s.SentinelName != defaultSentinelName:
		return fmt.Errorf("redis-sentinel-name=%s has no effect: set redis-mode=standalone, or remove it", s.SentinelName)
	case len(s.Buckets) > 1:
		return fmt.Errorf("redis-mode=cluster has only database 0, but redis-buckets names %d buckets: name one", len(s.Buckets))
	case !s.grouped && !kv.HasSlots(s.Buckets[0]):
		return fmt.Errorf("redis-mode=cluster cannot use bucket %s: in redis-buckets, name only buckets that end in ~slot", s.Buckets[0])
	}
	return nil
}

// checkBucketMode returns an error if an existing bucket cannot provide what its name or the mode promises. Standalone mode accepts
// any key groups, because it refuses the commands that span them.
func (s Settings) checkBucketMode(name string, e bucket.Entry) error {
	switch {
	case s.Mode == ClusterMode && !kv.HasSlots(name):
		return fmt.Errorf("redis-mode=cluster needs a bucket that ends in ~slot, but the database is stored in %s: remove the setting, "+
			"or move the keys with %s and name that bucket in redis-buckets; if the keys are not needed, run %s",
			name, shell.Command("starling bucket copy %s", name, "NAME~slot"), shell.Command("starling bucket delete %s --with-keys", name))
	case kv.Grouped(name) && !e.HasHomes:
		return fmt.Errorf("redis-mode=%s needs a linearizable database: run %s", s.Mode, s.suggestCommand(name, e.Properties))
	}
	return nil
}

// CheckDatabases returns the first existing database that contradicts the mode, with an error that names the remedy.
func (s Settings) CheckDatabases(t bucket.Table) (db int, err error) {
	for db, name := range s.DatabaseBuckets(t) {
		if e, _ := t.Get(name); t.Has(name) {
			if err := s.checkBucketMode(name, e); err != nil {
				return db, err
			}
		}
	}
	for db := len(s.Buckets); s.grouped && db < defaultDatabases; db++ {
		if name := bucket.RedisBucket(db, t.Has); t.Has(name) {
			return db, fmt.Errorf("redis-mode=cluster has only database 0, so clients cannot reach database %d: remove the setting; "+
				"if the keys are not needed, run %s", db, shell.Command("starling bucket delete %s --with-keys", name))
		}
	}
	return 0, nil
}

// DescribeMismatch returns the message for the operator if another node has a different mode.
func (m Mode) DescribeMismatch(other roster.Node) string {
	if other.Mode == "" {
		return fmt.Sprintf("this node has redis-mode=%s, but %s runs release 0.8 without a mode: finish the upgrade", m, other.Name)
	}
	return fmt.Sprintf("this node has redis-mode=%s, but %s has redis-mode=%s: give all nodes the same mode", m, other.Name, other.Mode)
}

// ConflictsWith reports whether the operator must change the mode of this node or of another. A node of release 0.8 that has no
// mode needs no change, because the upgrade gives it standalone mode.
func (m Mode) ConflictsWith(other roster.Node) bool {
	return m != cmp.Or(Mode(other.Mode), StandaloneMode)
}

// These constants limit how long a command waits for the nodes to agree on the roster. Clients give up quickly on a query
// for addresses, which is then answered from what this node knows.
const (
	discoveryWait = 700 * time.Millisecond
	agreementWait = 2 * time.Second
)

// checkMayCreate refuses to create a database's bucket while another node would create a different one. The database could
// use only one of the two, and the writes to the other would seem to be lost.
func (s *Server) checkMayCreate(ctx context.Context, db int) error {
	if !s.grouped {
		return nil
	}
	for _, other := range s.Roster.AwaitSettled(ctx, agreementWait).Mismatched {
		if name := bucket.NewRedisBucket(db, other.Mode); name != "" && name != bucket.NewRedisBucket(db, string(s.Mode)) {
			return proto.Errorf("database %d cannot be created: %s", db, s.Mode.DescribeMismatch(other))
		}
	}
	return nil
}

// checkModeAllows returns an error if the port's mode forbids the command.
func (c *call) checkModeAllows(cmd *command.Spec) error {
	if cmd.Flags&(command.Reads|command.Writes|command.PubSub|command.NeedsRead) == 0 {
		return nil
	}
	if c.server.Roster.Current().Isolated {
		c.client.closing = true // most clients look for another node only when their connection breaks
		c.server.failures[slices.Index(FailureCodes[:], "NOREPLICAS")].Add(1)
		return c.server.unavailableError(reasonIsolated)
	}
	if c.client.isClusterClient() && cmd.Keys != command.OneKey {
		return c.checkSameSlot(cmd)
	}
	return nil
}

const reasonIsolated = "this node cannot reach a majority of the members: use another node"

// unavailableError returns an error with the prefix that the mode's clients expect when a node cannot serve them.
func (s *Server) unavailableError(reason string) error {
	if s.Mode == ClusterMode {
		return proto.Error("CLUSTERDOWN " + reason)
	}
	return proto.Error("NOREPLICAS " + reason)
}

// withReadyNodes adapts a handler that reports the ready nodes. The roster that it receives has at least one.
func withReadyNodes(handler func(*call, *roster.Roster) error) func(*command.Call) error {
	return onConnection(func(c *call) error {
		r, err := c.awaitReadyNodes()
		if err != nil {
			return err
		}
		return handler(c, r)
	})
}

func (c *call) awaitReadyNodes() (*roster.Roster, error) {
	switch r := c.server.Roster.AwaitSettled(c.Ctx, discoveryWait); {
	case r.Isolated:
		return nil, c.server.unavailableError(reasonIsolated)
	case len(r.Ready) == 0, c.server.Mode == ClusterMode && len(r.Slots) == 0:
		return nil, c.server.unavailableError("no node is ready yet: try again, or see /readyz?verbose")
	default:
		return r, nil
	}
}

// formatNodeID returns a node's ID in the 40 hexadecimal digits that Redis uses.
func formatNodeID(n roster.Node) string { return fmt.Sprintf("%016x%024d", uint64(n.ID), 0) }

// TrackNodes keeps the roster current until ctx is done, and moves clients away from nodes that cannot serve them. A node
// needs one such call.
func (s *Server) TrackNodes(ctx context.Context, cluster roster.Cluster) {
	ports := []*Server{s}
	if s.sentinel != nil {
		ports = append(ports, s.sentinel)
	}
	wasIsolated := false
	var settled roster.Roster
	s.Roster.Run(ctx, cluster, func(r *roster.Roster) {
		if r.Isolated && !wasIsolated { // blocked clients and subscribers would otherwise wait here forever
			s.Log.Warn("disconnecting Redis clients, because this node cannot reach a majority", zap.Int("clients", s.OpenConnections()))
			for _, port := range ports {
				port.disconnectClients()
			}
		}
		wasIsolated = r.Isolated
		if r.Settled {
			s.disconnectMovedSubscribers(settled.Slots, r.Slots, r.Self)
			s.disconnectMovedSubscribers(settled.AddSpareSlots(), r.AddSpareSlots(), r.Self)
			settled = *r
		}
		if r.Settled && s.Mode == StandaloneMode {
			for _, port := range ports {
				port.publishSentinelEvents(r)
			}
		}
	})
}

func (s *Server) disconnectClients() {
	for _, c := range s.conns.All() {
		c.Abort()
	}
}
