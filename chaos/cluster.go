package chaos

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/chaos/schedule"
	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/rig"
)

// host is a set of addresses and a data directory, on which one node runs at a time. The workloads use the
// fields from name through inFlight. The other fields belong to the goroutine that injects faults.
type host struct {
	name, url string
	admin     string // base URL of the admin routes, including /v1; empty if the chaos run has no access to it
	redis     string // address of the Redis port, on the node's loopback interface
	client    *client.Client
	serving   atomic.Bool   // whether the workloads send requests to the node
	inFlight  chan struct{} // semaphore that limits the concurrent HTTP operations

	member  bool
	mayExit bool          // the node is joining or leaving, so an exit is not a crash
	freedAt time.Duration // when the previous node on this host left the cluster
	index   int
	disk    *rig.Disk
	process *nodeProcess // nil before the first start and after a kill
}

// nodeProcess is one process of a node, from its start to its exit.
type nodeProcess struct {
	*devcluster.Process
	exitExpected atomic.Bool // if set, an exit of the process does not count as a crash
}

// localCluster holds the resources of a cluster that the run has started itself.
type localCluster struct {
	workspace devcluster.Workspace
	network   *rig.Network // nil if the nodes use the loopback interface
	starts    int
	crashes   atomic.Int64
}

// maxCrashes is the number of crashes after which the run stops restarting nodes and fails.
const maxCrashes = 10

// startLocalCluster starts a cluster on this machine. If the given kinds of faults need them, it sets up a
// virtual network, disks on loop devices, or a binary with an adjustable clock.
func (t *tester) startLocalCluster(ctx context.Context, kinds []schedule.Kind) (err error) {
	needs := func(n requirement) bool {
		return slices.ContainsFunc(kinds, func(k schedule.Kind) bool { return slices.Contains(faultTable[k].needs, n) })
	}
	t.local = new(localCluster)
	if t.local.workspace, err = devcluster.OpenWorkspace(filepath.Join(t.Dir, "cluster"), t.portPlan()); err != nil {
		return err
	}
	if needs(needSkewedClock) {
		t.logf("building the binary for clock faults")
		if t.Program, err = rig.BuildSkewed(ctx, t.Source, t.Dir); err != nil {
			return fmt.Errorf("--source: %w", err)
		}
	}
	switch {
	case needs(needNetwork):
		t.local.network, err = rig.NewNetwork(ctx, t.portPlan().Nodes, t.Seed)
		err = errors.Join(err, rig.EnableLoopback())
	case t.IsolationErr == nil:
		err = rig.EnableLoopback()
	default:
		err = devcluster.CheckPorts(ctx, append(t.portPlan().AllNodes(), t.restorePorts()))
	}
	for index := 0; err == nil && index < t.portPlan().Nodes; index++ {
		err = t.addHost(ctx, index, needs(needDisk))
	}
	if err != nil {
		return err
	}
	err = t.startNode(ctx, t.hosts[0], nil, "--bootstrap", "--expect="+strconv.Itoa(t.Nodes))
	return errors.Join(err, t.startNodes(ctx, t.hosts[1:t.Nodes]))
}

func (t *tester) addHost(ctx context.Context, index int, disk bool) (err error) {
	n := t.nodeAddresses(index)
	h := &host{
		name: n.Name, url: "http://" + n.Listen, admin: "http://" + n.Admin + "/v1", redis: n.Redis, index: index, member: index < t.Nodes,
	}
	t.hosts = append(t.hosts, h)
	if disk {
		h.disk, err = rig.NewDisk(ctx, filepath.Dir(t.dataDir(h)), t.Filesystem, t.DiskMB*1e6)
	}
	return errors.Join(err, t.clockOf(h).Set(0), os.WriteFile(t.logPath(h), nil, 0o600))
}

func (t *tester) nodeAddresses(index int) devcluster.Node {
	n := t.portPlan().Node(index + 1)
	if t.local.network != nil {
		return n.OnHost(t.local.network.Address(index))
	}
	return n
}

func (t *tester) dataDir(h *host) string { return t.local.workspace.Data(h.name) }

func (t *tester) logPath(h *host) string { return filepath.Join(t.Report, h.name+".log") }

func (t *tester) clockOf(h *host) rig.Clock { return rig.Clock(filepath.Join(t.Dir, h.name+".clock")) }

// startNode starts a node's process, in the given memory control group unless that is nil, and does not wait until it is
// ready. The workloads send it requests immediately, since a node that is not ready is expected to reject
// them.
func (t *tester) startNode(ctx context.Context, h *host, memory *rig.Group, flags ...string) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	serve := t.nodeAddresses(h.index).ServeArgs(t.dataDir(h), t.local.workspace.Secret())
	var prefix []string
	if memory != nil {
		// The node must derive its limit from the group, which has less memory than the fixed limit would let it use.
		serve = slices.DeleteFunc(serve, func(arg string) bool { return arg == devcluster.FixedMemoryFlag })
		prefix = memory.CommandPrefix()
	}
	if t.local.network != nil {
		prefix = append(prefix, t.local.network.CommandPrefix(h.index)...)
		serve = append(serve, "--access=open") // the workloads run on another host, without a token
	}
	var redis []string
	if t.RedisRate > 0 {
		redis = redisFlags(h.redis)
	}
	args := slices.Concat(prefix, []string{t.Program}, serve, redis, t.nodeFlags(), flags)
	for _, other := range t.currentMembers() {
		if other != h {
			args = append(args, "--seeds="+t.nodeAddresses(other.index).Gossip)
		}
	}
	cmd := exec.Command(args[0], args[1:]...) //nolint:gosec,noctx // our own program; a frozen disk must thaw before its process is killed
	cmd.Env = append(slices.Clone(t.Env), t.clockOf(h).Variable())
	rig.KillWithParent(cmd)
	l := new(nodeProcess)
	l.exitExpected.Store(h.mayExit)
	h.serving.Store(true)
	var err error
	if l.Process, err = devcluster.StartProcess(cmd, t.logPath(h), func(state *os.ProcessState) { t.recordExit(h, l, state) }); err != nil {
		h.serving.Store(false)
		return err
	}
	h.process = l
	t.local.starts++
	return nil
}

func (t *tester) startNodes(ctx context.Context, hosts []*host) error {
	for _, h := range hosts {
		if err := t.startNode(ctx, h, nil); err != nil {
			return err
		}
	}
	return nil
}

// recordExit stops sending requests to a node that has exited, and records a violation if the exit was not
// expected.
func (t *tester) recordExit(h *host, l *nodeProcess, state *os.ProcessState) {
	h.serving.Store(false)
	if !l.exitExpected.Load() {
		t.local.crashes.Add(1)
		t.addViolationf("%s exited unexpectedly (%v): %s", h.name, state, t.exitReason(h))
	}
}

var exitReasonPattern = regexp.MustCompile(`(?m)^(panic: |fatal error: |SIG[A-Z]+: |starling: ).*`)

// exitReason returns the line in a node's log that best explains why the process exited.
func (t *tester) exitReason(h *host) string {
	log, _ := os.ReadFile(t.logPath(h)) // if the log is unreadable, return only its path
	if all := exitReasonPattern.FindAll(log, -1); len(all) > 0 {
		return string(all[len(all)-1])
	}
	return "see " + t.logPath(h)
}

// killHosts sends SIGKILL to the nodes on all given hosts, and then waits until they have exited.
func killHosts(hosts ...*host) {
	for _, h := range hosts {
		if h.process != nil {
			h.serving.Store(false)
			h.process.exitExpected.Store(true)
			h.process.Signal(os.Kill)
		}
	}
	for _, h := range hosts {
		if h.process != nil {
			h.process.Wait()
			h.process = nil
		}
	}
}

// restartCrashed restarts members that have crashed, as a service manager would, so that their data is still
// checked.
func (t *tester) restartCrashed(ctx context.Context) error {
	for _, h := range t.currentMembers() {
		if h.process == nil || h.isRunning() {
			continue
		}
		if t.local.crashes.Load() >= maxCrashes {
			return fmt.Errorf("%s keeps crashing: %s", h.name, t.exitReason(h))
		}
		if err := t.startNode(ctx, h, nil); err != nil {
			return err
		}
	}
	return nil
}

func (h *host) isRunning() bool { return h.process != nil && h.process.Running() }

func (t *tester) stopLocalCluster(ctx context.Context) (err error) {
	killHosts(t.hosts...)
	for _, h := range t.hosts {
		if h.disk != nil {
			err = errors.Join(err, h.disk.Unmount(ctx))
		}
	}
	if t.local.network != nil {
		err = errors.Join(err, t.local.network.Close())
	}
	return err
}

// Staging describes an existing cluster to test, in place of one that the run starts itself. By default the
// run only writes to new buckets there; the fields below permit more.
type Staging struct {
	// Endpoints are the URLs of the nodes that receive load and faults.
	Endpoints []string
	Transport *http.Transport
	Token     string
	// AllowTokenOverHTTP sends Token to the endpoints even over plain HTTP.
	AllowTokenOverHTTP bool
	// Admin is the URL of one node's admin port, through which the run reads all replicas. If it is empty,
	// the replicas are not checked.
	Admin string
	// Script is the path of a program that injects and heals faults. If it is empty, no faults are injected.
	Script string
	// Homes allows the run to create a linearizable bucket (home=true). After that, no member can be
	// downgraded to release 0.2.
	Homes bool
}

// scriptTimeout limits one call of the operator's fault script.
const scriptTimeout = 2 * time.Minute

func (t *tester) discoverStaging(ctx context.Context) error {
	for _, url := range t.Staging.Endpoints {
		h := &host{url: url, member: true}
		c, _, err := t.fetchView(ctx, h)
		if err != nil {
			return fmt.Errorf("--cluster: %w", err)
		}
		h.name, h.admin = c.Node, t.adminURL(c.Node)
		h.serving.Store(true)
		t.hosts = append(t.hosts, h)
	}
	return nil
}

// adminURL returns the base URL for admin requests to the named member, or "" if the run has none.
func (t *tester) adminURL(name string) string {
	if t.Staging != nil && t.Staging.Admin != "" {
		return t.Staging.Admin + "/v1/node/" + name
	}
	for _, h := range t.hosts {
		if h.name == name {
			return h.admin
		}
	}
	return ""
}

// runScript injects a fault by calling the operator's script. If the call fails, runScript calls the script
// again to heal the fault, which may have been injected in part.
func (t *tester) runScript(ctx context.Context, in injection) (activeFault, error) {
	victim := in.pickVictim()
	in.notef("%s", victim.name)
	call := func(ctx context.Context, verb string) error {
		ctx, cancel := context.WithTimeout(ctx, scriptTimeout)
		defer cancel()
		cmd := exec.CommandContext(ctx, t.Staging.Script, verb, string(in.Kind), victim.name) //nolint:gosec // the operator supplies the script
		cmd.WaitDelay = time.Second
		if out, err := cmd.CombinedOutput(); err != nil && (cmd.ProcessState == nil || !cmd.ProcessState.Success()) {
			return fmt.Errorf("%s: %w: %s", cmd, err, bytes.TrimSpace(out))
		}
		return nil
	}
	heal := func(ctx context.Context) error { return call(context.WithoutCancel(ctx), "heal") }
	if err := call(ctx, "inject"); err != nil {
		if unhealed := heal(ctx); unhealed != nil {
			return activeFault{}, fmt.Errorf("%w; then %w", err, unhealed)
		}
		return activeFault{}, err
	}
	return activeFault{heal: heal}, nil
}
