package chaos

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/chaos/rig"
	"github.com/starling-kv/starling/chaos/schedule"
	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/devcluster"
)

// host is the place of one node. The workload uses the fields down to slots; the others belong to
// the goroutine that injects faults.
type host struct {
	name, url string
	admin     string // empty if the run may not use the port for operators
	redis     string // the Redis port, on the loopback interface of the node
	client    *client.Client
	serving   atomic.Bool   // the node gets load
	inFlight  chan struct{} // operations in flight

	member  bool
	mayExit bool          // the node joins or leaves, and its end is no crash
	freedAt time.Duration // when the last node left this place
	index   int
	disk    *rig.Disk
	process *nodeProcess // nil while no process runs
}

// nodeProcess is one process of a node.
type nodeProcess struct {
	*devcluster.Process
	exitExpected atomic.Bool // the end of the process is no crash
}

// localCluster is a cluster that the run has started.
type localCluster struct {
	workspace devcluster.Home
	network   *rig.Network // nil on loopback
	starts    int
	crashes   atomic.Int64
}

// maxCrashes ends a run whose nodes do not stay up.
const maxCrashes = 10

// startLocalCluster starts a cluster, with a network and disks of its own if these kinds of faults need them.
func (t *harness) startLocalCluster(ctx context.Context, kinds []schedule.Kind) (err error) {
	needs := func(n requirement) bool {
		return slices.ContainsFunc(kinds, func(k schedule.Kind) bool { return slices.Contains(faultTable[k].needs, n) })
	}
	t.local = new(localCluster)
	if t.local.workspace, err = devcluster.OpenHome(filepath.Join(t.Dir, "cluster"), t.portPlan()); err != nil {
		return err
	}
	if needs(needSkewedClock) {
		t.logf("building the program for clock faults")
		if t.Program, err = rig.BuildSkewed(ctx, t.Source, t.Dir); err != nil {
			return fmt.Errorf("--source: %w", err)
		}
	}
	switch {
	case needs(needNetwork):
		t.local.network, err = rig.NewNetwork(ctx, t.portPlan().Nodes, t.Seed)
		err = errors.Join(err, rig.EnableLoopback())
	case t.Shared == nil:
		err = rig.EnableLoopback()
	default:
		err = devcluster.CheckPorts(ctx, append(t.portPlan().Layout(), t.restorePorts()))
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

func (t *harness) addHost(ctx context.Context, index int, disk bool) (err error) {
	n := t.nodeAddresses(index)
	h := &host{name: n.Name, url: "http://" + n.Listen, admin: "http://" + n.Admin, redis: n.Redis, index: index, member: index < t.Nodes}
	t.hosts = append(t.hosts, h)
	if disk {
		h.disk, err = rig.NewDisk(ctx, filepath.Dir(t.dataDir(h)), t.Filesystem, t.DiskMB*1e6)
	}
	return errors.Join(err, t.clockOf(h).Set(0), os.WriteFile(t.logPath(h), nil, 0o600))
}

func (t *harness) nodeAddresses(index int) devcluster.Node {
	n := t.portPlan().Node(index + 1)
	if t.local.network != nil {
		return n.OnHost(t.local.network.Address(index))
	}
	return n
}

func (t *harness) dataDir(h *host) string    { return t.local.workspace.Data(h.name) }
func (t *harness) logPath(h *host) string    { return filepath.Join(t.Report, h.name+".log") }
func (t *harness) clockOf(h *host) rig.Clock { return rig.Clock(filepath.Join(t.Dir, h.name+".clock")) }

// startNode starts a node's process behind the words of prefix, and does not wait for it. The node gets
// load at once, because a node that is not ready must refuse requests by itself.
func (t *harness) startNode(ctx context.Context, h *host, prefix []string, flags ...string) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if t.local.network != nil {
		prefix = append(prefix, t.local.network.CommandPrefix(h.index)...)
	}
	var redis []string
	if t.RedisRate > 0 {
		redis = redisFlags(h.redis)
	}
	serve := t.nodeAddresses(h.index).ServeArgs(t.dataDir(h), t.local.workspace.Secret())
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

func (t *harness) startNodes(ctx context.Context, hosts []*host) error {
	for _, h := range hosts {
		if err := t.startNode(ctx, h, nil); err != nil {
			return err
		}
	}
	return nil
}

// recordExit takes an exited node out of the load, and records a violation if the exit was not expected.
func (t *harness) recordExit(h *host, l *nodeProcess, state *os.ProcessState) {
	h.serving.Store(false)
	if !l.exitExpected.Load() {
		t.local.crashes.Add(1)
		t.addViolationf("%s exited unexpectedly (%v): %s", h.name, state, t.exitReason(h))
	}
}

var exitReasonPattern = regexp.MustCompile(`(?m)^(panic: |fatal error: |SIG[A-Z]+: |starling: ).*`)

// exitReason returns the line of the log that best explains the end of a process.
func (t *harness) exitReason(h *host) string {
	log, _ := os.ReadFile(t.logPath(h)) // without a log there are none
	if all := exitReasonPattern.FindAll(log, -1); len(all) > 0 {
		return string(all[len(all)-1])
	}
	return "see " + t.logPath(h)
}

// killHosts sends SIGKILL to all nodes, and then waits for them.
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

// restartCrashed restarts members that have crashed, as a service manager would, so that their data are still checked.
func (t *harness) restartCrashed(ctx context.Context) error {
	for _, h := range t.currentMembers() {
		if h.process == nil || h.isRunning() {
			continue
		}
		if t.local.crashes.Load() >= maxCrashes {
			return fmt.Errorf("%s does not stay up: %s", h.name, t.exitReason(h))
		}
		if err := t.startNode(ctx, h, nil); err != nil {
			return err
		}
	}
	return nil
}

func (h *host) isRunning() bool { return h.process != nil && h.process.Running() }

func (t *harness) stopLocalCluster(ctx context.Context) (err error) {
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
