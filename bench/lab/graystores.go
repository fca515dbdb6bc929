package lab

import (
	"cmp"
	"context"
	"errors"
	"net/url"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/bench/peers"
	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/dev/devcluster"
)

// The values of --stores, and the roles that the faulty node can have in etcd.
const (
	storeStarlingAll = "starling-all" // through the Go client, which is given all nodes
	storeEtcdAll     = "etcd-all"     // through a client that is given all nodes
	storeStarling    = "starling"
	storeClient      = "client"
	storeEtcd        = "etcd"

	// Cassandra's client is always given all nodes.
	storeCassandraAll         = "cassandra-all" // with the batch commit log
	storeCassandraPeriodicAll = "cassandra-periodic-all"

	roleLeader   = "leader"
	roleFollower = "follower"
)

func isEtcd(store string) bool { return store == storeEtcd || store == storeEtcdAll }

func isCassandra(store string) bool {
	return store == storeCassandraAll || store == storeCassandraPeriodicAll
}

// grayPlacement says where the nodes of one cluster of [GrayCompare] keep their data, and what they do.
type grayPlacement struct {
	nodes     int // the last node gets the fault
	dir       string
	victimDir string // if set, the faulty node keeps its data here instead
	role      string // role of the faulty node in etcd
	serving   int    // this many nodes get requests, starting with the first
}

func (at grayPlacement) victim() int { return at.nodes - 1 }

// listDataDirs returns the directory below which each node keeps its data.
func (at grayPlacement) listDataDirs() []string {
	return append(slices.Repeat([]string{at.dir}, at.victim()), cmp.Or(at.victimDir, at.dir))
}

// grayCluster is a running cluster of any store.
type grayCluster struct {
	pids       []int
	dial, fill bench.Dial // open the connections for the load and for the preload
	adminURLs  []string   // where Starling's metrics are; nil for other stores
	stop       func() error
	// openTable, if set, replaces dial and fill. It returns the connections for the run with the given fault.
	openTable func(ctx context.Context, fault string) (bench.Dial, error)
	minWarmUp time.Duration // the load runs at least this long before a fault
}

// startStore starts a cluster, and returns once it is ready.
type startStore func(context.Context, grayPlacement) (*grayCluster, error)

// findStores returns the chosen stores that are installed, by name. It notes their versions, the missing ones and the
// number of nodes in the report.
func (c *GrayCompare) findStores(ctx context.Context, p *Program, r *GrayComparison) (map[string]startStore, error) {
	stores, err := c.findCassandraStores(ctx, p, r)
	if err != nil {
		return nil, err
	}
	if r.Nodes, err = chooseNodes(c.Nodes, len(stores) > 0); err != nil {
		return nil, err
	}
	plan := devcluster.Plan{Nodes: r.Nodes, PortBase: c.PortBase}
	if err := plan.Validate(); err != nil {
		return nil, usageErrorf("%w", err)
	}
	program := *p
	if program.Binary = c.Binary; c.Binary != "" {
		out, err := exec.CommandContext(ctx, c.Binary, "version").Output() //nolint:gosec // the operator names the program
		if err != nil {
			return nil, usageErrorf("--binary %s: cannot get its version: %w: name an executable of Starling", c.Binary, err)
		}
		version, _, _ := strings.Cut(string(out), ",") // the Go version and the platform follow
		r.Version = strings.TrimSpace(strings.TrimPrefix(version, "starling "))
	}
	serve := program.Serve(plan, (&Setup{Site: c.Site}).nodeSettings())
	for _, name := range slices.DeleteFunc(slices.Clone(c.Stores), isCassandra) {
		if !isEtcd(name) {
			stores[name] = func(ctx context.Context, at grayPlacement) (*grayCluster, error) {
				return program.startStarling(ctx, plan, serve, at, name)
			}
			continue
		}
		etcd, version, missing := peers.FindEtcd(ctx)
		if r.EtcdVersion = version; missing != "" {
			r.Skipped = slices.Compact(append(r.Skipped, missing))
			continue
		}
		stores[name] = func(ctx context.Context, at grayPlacement) (*grayCluster, error) {
			return startEtcd(ctx, etcd, c.PortBase+peerPorts, at, name)
		}
	}
	return stores, nil
}

// chooseNodes returns the size of every store's cluster, given the value of --nodes.
func chooseNodes(flag int, withCassandra bool) (int, error) {
	if !withCassandra {
		return cmp.Or(flag, maxGrayNodes), nil
	}
	if flag != 0 && flag != peers.CassandraNodes {
		return 0, usageErrorf("--nodes %d: Cassandra runs only with three nodes: use --nodes 3, or leave it out of --stores", flag)
	}
	return peers.CassandraNodes, nil
}

// startStarling starts a Starling cluster, and connects to it as the given value of --stores says.
func (p *Program) startStarling(
	ctx context.Context, plan devcluster.Plan, serve Args, at grayPlacement, store string,
) (*grayCluster, error) {
	nodes, err := p.Start(ctx, plan, at.dir, func(h devcluster.Workspace, n devcluster.Node) []string {
		args := serve(h, n)
		if n.Number == at.victim()+1 && at.victimDir != "" {
			args[slices.Index(args, "--dir="+h.Data(n.Name))] = "--dir=" + filepath.Join(at.victimDir, n.Name)
		}
		return args
	})
	if err != nil {
		return nil, err
	}
	link := bench.HTTP{Endpoints: nodes.Endpoints()[:at.serving], Bucket: Bucket, Timeout: Timeout}
	filling := link
	// The preload is synced like the load. After unsynced writes, a node syncs in the background for a while, which hides a stall.
	filling.WriteQuery = url.Values{"overwrite": {yes}}
	cluster := &grayCluster{pids: nodes.PIDs(), dial: link.Dial, fill: filling.Dial, stop: nodes.Stop}
	for _, n := range nodes.Nodes {
		cluster.adminURLs = append(cluster.adminURLs, n.Admin)
	}
	given := nodes.Endpoints()
	switch store {
	case storeStarling:
		return cluster, nil
	case storeClient:
		given = given[at.victim():]
	}
	shared, err := client.New(given, client.Config{})
	if err != nil {
		return nil, errors.Join(err, nodes.Stop())
	}
	cluster.dial = dialClient(shared, client.Write{})
	cluster.stop = func() error {
		shared.Close()
		return nodes.Stop()
	}
	return cluster, nil
}

// startEtcd starts an etcd cluster, and gives the faulty node its role.
func startEtcd(ctx context.Context, program string, port int, at grayPlacement, store string) (*grayCluster, error) {
	nodes, err := peers.StartEtcd(ctx, program, peers.Location{Dir: at.dir, Port: port}, at.listDataDirs())
	if err != nil {
		return nil, err
	}
	leader := 0
	if at.role == roleLeader {
		leader = at.victim()
	}
	if store == storeEtcdAll {
		at.serving = at.nodes
	}
	dial, err := nodes.DialFirst(at.serving)
	if err == nil {
		err = nodes.MoveLeader(ctx, leader)
	}
	if err != nil {
		nodes.Kill()
		return nil, err
	}
	return &grayCluster{
		pids: nodes.PIDs(), dial: dial, fill: nodes.Dial(bench.Variant{}, true),
		stop: func() error {
			nodes.Kill() // Stop would be slower, because each leader first hands over to another node
			return nil
		},
	}, nil
}
