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
	slots     chan struct{} // operations in flight

	member bool
	mayEnd bool          // the node joins or leaves, and its end is no crash
	freed  time.Duration // when the last node left this place
	place  int
	disk   *rig.Disk
	life   *life // nil while no process runs
}

// life is one process of a node.
type life struct {
	*devcluster.Process
	doomed atomic.Bool // the end of the process is no crash
}

// stage is a cluster that the run has started.
type stage struct {
	home    devcluster.Home
	network *rig.Network // nil on loopback
	starts  int
	crashes atomic.Int64
}

// maxCrashes ends a run whose nodes do not stay up.
const maxCrashes = 10

// buildStage starts a cluster, with a network and disks of its own if these kinds of faults need them.
func (t *trial) buildStage(ctx context.Context, kinds []schedule.Kind) (err error) {
	needs := func(n need) bool {
		return slices.ContainsFunc(kinds, func(k schedule.Kind) bool { return slices.Contains(faultTable[k].needs, n) })
	}
	t.stage = new(stage)
	if t.stage.home, err = devcluster.OpenHome(filepath.Join(t.Dir, "cluster"), t.ports()); err != nil {
		return err
	}
	if needs(needSkewed) {
		t.sayf("building the program for clock faults")
		if t.Program, err = rig.BuildSkewed(ctx, t.Source, t.Dir); err != nil {
			return fmt.Errorf("--source: %w", err)
		}
	}
	switch {
	case needs(needNetwork):
		t.stage.network, err = rig.NewNetwork(ctx, t.ports().Nodes, t.Seed)
		err = errors.Join(err, rig.Loopback())
	case t.Shared == nil:
		err = rig.Loopback()
	default:
		err = devcluster.CheckPorts(ctx, append(t.ports().Layout(), t.restorePorts()))
	}
	for place := 0; err == nil && place < t.ports().Nodes; place++ {
		err = t.addHost(ctx, place, needs(needDisk))
	}
	if err != nil {
		return err
	}
	err = t.start(ctx, t.hosts[0], nil, "--bootstrap", "--expect="+strconv.Itoa(t.Nodes))
	return errors.Join(err, t.startAll(ctx, t.hosts[1:t.Nodes]))
}

func (t *trial) addHost(ctx context.Context, place int, disk bool) (err error) {
	n := t.addresses(place)
	h := &host{name: n.Name, url: "http://" + n.Listen, admin: "http://" + n.Admin, redis: n.Redis, place: place, member: place < t.Nodes}
	t.hosts = append(t.hosts, h)
	if disk {
		h.disk, err = rig.NewDisk(ctx, filepath.Dir(t.dataOf(h)), t.Filesystem, t.DiskMB*1e6)
	}
	return errors.Join(err, t.clockOf(h).Set(0), os.WriteFile(t.logOf(h), nil, 0o600))
}

func (t *trial) addresses(place int) devcluster.Node {
	n := t.ports().Node(place + 1)
	if t.stage.network != nil {
		return n.OnHost(t.stage.network.Address(place))
	}
	return n
}

func (t *trial) dataOf(h *host) string     { return t.stage.home.Data(h.name) }
func (t *trial) logOf(h *host) string      { return filepath.Join(t.Report, h.name+".log") }
func (t *trial) clockOf(h *host) rig.Clock { return rig.Clock(filepath.Join(t.Dir, h.name+".clock")) }

// start starts a node's process behind the words of prefix, and does not wait for it. The node gets
// load at once, because a node that is not ready must refuse requests by itself.
func (t *trial) start(ctx context.Context, h *host, prefix []string, flags ...string) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if t.stage.network != nil {
		prefix = append(prefix, t.stage.network.Enter(h.place)...)
	}
	var redis []string
	if t.RedisRate > 0 {
		redis = redisFlags(h.redis)
	}
	serve := t.addresses(h.place).ServeArgs(t.dataOf(h), t.stage.home.Secret())
	args := slices.Concat(prefix, []string{t.Program}, serve, redis, t.settings(), flags)
	for _, other := range t.members() {
		if other != h {
			args = append(args, "--seeds="+t.addresses(other.place).Gossip)
		}
	}
	cmd := exec.Command(args[0], args[1:]...) //nolint:gosec,noctx // our own program; a frozen disk must thaw before its process is killed
	cmd.Env = append(slices.Clone(t.Env), t.clockOf(h).Variable())
	rig.Leash(cmd)
	l := new(life)
	l.doomed.Store(h.mayEnd)
	h.serving.Store(true)
	var err error
	if l.Process, err = devcluster.StartProcess(cmd, t.logOf(h), func(state *os.ProcessState) { t.recordExit(h, l, state) }); err != nil {
		h.serving.Store(false)
		return err
	}
	h.life = l
	t.stage.starts++
	return nil
}

func (t *trial) startAll(ctx context.Context, hosts []*host) error {
	for _, h := range hosts {
		if err := t.start(ctx, h, nil); err != nil {
			return err
		}
	}
	return nil
}

// recordExit takes an exited node out of the load, and records a violation if the exit was not expected.
func (t *trial) recordExit(h *host, l *life, state *os.ProcessState) {
	h.serving.Store(false)
	if !l.doomed.Load() {
		t.stage.crashes.Add(1)
		t.breakf("%s exited unexpectedly (%v): %s", h.name, state, t.lastWords(h))
	}
}

var lastWords = regexp.MustCompile(`(?m)^(panic: |fatal error: |SIG[A-Z]+: |starling: ).*`)

// lastWords returns the line of the log that best explains the end of a process.
func (t *trial) lastWords(h *host) string {
	log, _ := os.ReadFile(t.logOf(h)) // without a log there are none
	if all := lastWords.FindAll(log, -1); len(all) > 0 {
		return string(all[len(all)-1])
	}
	return "see " + t.logOf(h)
}

// kill sends SIGKILL to all nodes, and then waits for them.
func kill(hosts ...*host) {
	for _, h := range hosts {
		if h.life != nil {
			h.serving.Store(false)
			h.life.doomed.Store(true)
			h.life.Signal(os.Kill)
		}
	}
	for _, h := range hosts {
		if h.life != nil {
			h.life.Wait()
			h.life = nil
		}
	}
}

// revive restarts members that have crashed, as a service manager would, so that their data are still checked.
func (t *trial) revive(ctx context.Context) error {
	for _, h := range t.members() {
		if h.life == nil || h.runs() {
			continue
		}
		if t.stage.crashes.Load() >= maxCrashes {
			return fmt.Errorf("%s does not stay up: %s", h.name, t.lastWords(h))
		}
		if err := t.start(ctx, h, nil); err != nil {
			return err
		}
	}
	return nil
}

func (h *host) runs() bool { return h.life != nil && h.life.Running() }

func (t *trial) closeStage(ctx context.Context) (err error) {
	kill(t.hosts...)
	for _, h := range t.hosts {
		if h.disk != nil {
			err = errors.Join(err, h.disk.Unmount(ctx))
		}
	}
	if t.stage.network != nil {
		err = errors.Join(err, t.stage.network.Close())
	}
	return err
}
