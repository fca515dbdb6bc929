package peers

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"time"

	gocql "github.com/apache/cassandra-gocql-driver/v2"

	"github.com/starling-kv/starling/bench"
)

// CassandraNodes is the size of a Cassandra cluster. It equals the replication factor, so every node is a
// replica of every key, and a token-aware client need not hash the keys.
const CassandraNodes = 3

// CommitLog is a value of Cassandra's setting commitlog_sync.
type CommitLog string

// The commit log modes that are measured.
const (
	BatchCommitLog    CommitLog = "batch"    // a replica syncs a write before it acknowledges it
	PeriodicCommitLog CommitLog = "periodic" // a replica syncs every ten seconds
)

// System returns a Cassandra cluster with QUORUM reads and writes, which is warmed up for at most maxWarmUp.
//
// A restart would discard the code that the JVMs have compiled. The cluster is therefore started only once,
// and is suspended whenever other systems would be stopped. Each data set is a table.
func (c Cassandra) System(at Location, mode CommitLog, maxWarmUp time.Duration) bench.System {
	const name = "cassandra"
	var running *CassandraCluster
	s := bench.System{
		Name: name, Version: c.Version, Missing: c.Missing, MaxJITWarmUp: maxWarmUp,
		Setting:  fmt.Sprintf("3 nodes, replication factor 3, QUORUM, %s commit log, heaps of %d MiB, no TLS", mode, c.heapMiB),
		Variants: []bench.Variant{{Name: bench.VariantName(name, mode == BatchCommitLog), Sync: mode == BatchCommitLog}},
		Start: func(ctx context.Context, store string) (_ bench.Instance, err error) {
			if running == nil {
				running, err = c.Start(ctx, at, slices.Repeat([]string{at.Dir}, CassandraNodes), mode)
			} else if err = running.signalNodes(syscall.SIGCONT); err == nil {
				err = running.openSession(ctx, at)
			}
			if err != nil {
				return nil, err
			}
			dial, err := running.OpenTable(ctx, store)
			if err != nil {
				running.Kill() // its background work would disturb the other systems
				return nil, err
			}
			return cassandraInstance{running, dial}, nil
		},
		Close: func() {
			if running != nil {
				running.Kill()
			}
		},
	}
	if mode == PeriodicCommitLog {
		s.Name += " periodic"
	}
	return s
}

// cassandraInstance is one table of a running cluster. It implements [bench.Instance].
type cassandraInstance struct {
	*CassandraCluster

	table bench.Dial
}

func (i cassandraInstance) Dial(bench.Variant, bool) bench.Dial { return i.table }

// Stop suspends the nodes. It fails if one was lost, because the results are then not those of a healthy cluster.
func (i cassandraInstance) Stop() error {
	i.closeClients() // the driver would take suspended nodes for failed ones
	return errors.Join(i.checkProcesses(), i.signalNodes(syscall.SIGSTOP))
}

// CassandraCluster is a running Cassandra cluster, and a client that is connected to all its nodes.
type CassandraCluster struct {
	*cluster

	session *gocql.Session
	tables  map[string]bench.Dial
}

// Start starts a cluster, and waits until its nodes have found each other. Node i keeps its data below
// dirs[i], of which there must be [CassandraNodes].
func (c Cassandra) Start(ctx context.Context, at Location, dirs []string, mode CommitLog) (*CassandraCluster, error) {
	nodes, err := startCluster(ctx, at, CassandraNodes, func(i int) (*process, error) { return c.startNode(ctx, at, i, dirs[i], mode) })
	if err != nil {
		return nil, err
	}
	running := &CassandraCluster{cluster: nodes}
	if err := running.openSession(ctx, at); err != nil {
		return nil, err
	}
	return running, nil
}

// openSession connects a new client once all nodes are ready. If that fails, it stops the nodes.
func (c *CassandraCluster) openSession(ctx context.Context, at Location) error {
	_, err := c.awaitReady(ctx, func(ctx context.Context) (err error) {
		c.session, err = connectCassandra(ctx, at)
		return err
	})
	if err == nil {
		c.tables, c.closers = map[string]bench.Dial{}, append(c.closers, c.session.Close)
	}
	return err
}

// OpenTable creates a table unless it exists, and returns the function that opens connections to it. They
// all share one client, as the threads of an application do. OpenTable fails if a node has been lost.
func (c *CassandraCluster) OpenTable(ctx context.Context, name string) (bench.Dial, error) {
	if err := c.checkProcesses(); err != nil {
		return nil, err
	}
	if c.tables[name] == nil {
		// On a busy machine, a schema change can time out.
		_, err := c.awaitReady(ctx, func(ctx context.Context) error {
			table, err := createTable(ctx, c.session, strings.ReplaceAll(name, "-", "_"))
			if err == nil {
				c.tables[name] = table.dial
			}
			return err
		})
		if err != nil {
			return nil, err
		}
	}
	return c.tables[name], nil
}

func (c *CassandraCluster) signalNodes(signal syscall.Signal) (err error) {
	for _, p := range c.processes {
		err = errors.Join(err, p.cmd.Process.Signal(signal))
	}
	return err
}
