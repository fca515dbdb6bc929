//go:build linux

package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
	"github.com/valyala/fasthttp"
	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/rig"
)

// nodeTimeout limits how long a node may take to start or to stop.
const nodeTimeout = 15 * time.Minute

// A cluster is the nodes of one build for one round. Every node stores all values.
type cluster struct {
	options *options
	build   int
	binary  string
	size    int
	values  int64
	dir     string      // contains the nodes' data directories
	groups  []rig.Group // one for each node, if memory is limited
	running []*devcluster.Process
	cleanup []func() error // run in reverse order, after the nodes have stopped

	lastIsEmpty bool // the last node has lost its disk
}

func newCluster(o *options, build, size int) *cluster {
	c := &cluster{options: o, build: build, binary: o.Builds[min(build, len(o.Builds)-1)], size: size, values: o.Values}
	if size > 1 {
		c.values = o.ClusterValues
	}
	writer := "new"
	if build == oldBuild || o.OldData {
		writer = "old"
	}
	c.dir = filepath.Join(cmp.Or(o.Dir, o.scratch), fmt.Sprintf("%s-%dx%d", writer, size, c.values))
	return c
}

// describeNode returns the name and the addresses of a node. The nodes are numbered from 0.
func (c *cluster) describeNode(i int) devcluster.Node {
	return devcluster.Plan{Nodes: c.size, PortBase: c.options.PortBase}.Node(i + 1)
}

func (c *cluster) listEndpoints() []string {
	endpoints := make([]string, c.size)
	for i := range endpoints {
		endpoints[i] = "http://" + c.describeNode(i).Listen
	}
	return endpoints
}

func (c *cluster) listPIDs() []int {
	pids := make([]int, len(c.running))
	for i, p := range c.running {
		pids[i] = p.PID()
	}
	return pids
}

// start starts the nodes with additional flags, and waits until they are ready.
func (c *cluster) start(ctx context.Context, flags ...string) error {
	for i := range c.size {
		if err := c.startNode(i, flags); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	for i, endpoint := range c.listEndpoints() {
		for !isReady(endpoint) {
			if !c.running[i].Running() {
				return errors.New("a node did not start")
			}
			if err := deadline.Sleep(ctx, 50*time.Millisecond); err != nil {
				return fmt.Errorf("waiting for a node to start: %w", err)
			}
		}
	}
	return nil
}

func isReady(endpoint string) bool {
	status, _, err := fasthttp.GetTimeout(nil, endpoint+"/readyz", time.Second)
	return err == nil && status == fasthttp.StatusOK
}

// memoryFlag gives both builds the same memory-limit in a cgroup, whatever their defaults.
func (c *cluster) memoryFlag() string {
	return fmt.Sprintf("--memory-limit=%dMiB", c.options.Memory*6/10)
}

func (c *cluster) startNode(i int, flags []string) error {
	n, size := c.describeNode(i), strconv.Itoa(c.size)
	// Each row chooses the memory-limit or measures its default, and the secret is in the environment.
	serve := slices.DeleteFunc(n.ServeArgs(filepath.Join(c.dir, n.Name), ""), func(arg string) bool {
		return arg == devcluster.FixedMemoryFlag || arg == "--secret-file="
	})
	args := slices.Concat([]string{c.binary}, serve, []string{"--default-n", size}, flags)
	if i == 0 {
		args = append(args, "--bootstrap", "--expect", size)
	} else {
		args = append(args, "--seeds", c.describeNode(0).Gossip)
	}
	if c.lastIsEmpty && i == c.size-1 {
		args = append(args, "--rejoin-empty")
	}
	for _, setting := range c.options.Set {
		args = append(args, "--"+setting)
	}
	if c.groups != nil {
		args = append(c.groups[i].CommandPrefix(), args...)
	}
	cmd := exec.Command(args[0], args[1:]...) //nolint:gosec,noctx // the user names the builds; stop ends the process
	// The secret is fixed, so that a later run can open the directories.
	cmd.Env = append(os.Environ(), "STARLING_DURABILITY=async", "STARLING_SECRET="+strings.Repeat("0123456789abcdef", 4))
	p, err := devcluster.StartProcess(cmd, filepath.Join(c.options.scratch, n.Name+".log"), nil)
	if err == nil {
		c.running = append(c.running, p)
	}
	return err
}

// stop sends the nodes a signal, and waits until they have exited. It reports those that had already exited, or
// that failed to shut down.
func (c *cluster) stop(signal syscall.Signal) (err error) {
	wasRunning := make([]bool, len(c.running))
	for i, p := range c.running {
		wasRunning[i] = p.Running()
		p.Signal(signal)
	}
	for i, p := range c.running {
		timer := time.AfterFunc(nodeTimeout, func() { p.Signal(os.Kill) })
		state := p.Wait()
		timer.Stop()
		if !wasRunning[i] || (signal != syscall.SIGKILL && !state.Success()) {
			err = errors.Join(err, fmt.Errorf("%s: %v: its log ends with:\n%s", c.describeNode(i).Name, state, strings.Join(p.LogTail(10), "\n")))
		}
	}
	c.running = nil
	return err
}

func (c *cluster) close() error {
	err := c.stop(syscall.SIGTERM)
	for _, undo := range slices.Backward(c.cleanup) {
		err = errors.Join(err, undo())
	}
	return err
}

// countIO returns the bytes that the running nodes have read from storage, and written to it.
func (c *cluster) countIO() (sum procfs.ProcIO) {
	for _, pid := range c.listPIDs() {
		if p, err := procfs.NewProc(pid); err == nil {
			counters, _ := p.IO() // zero if the node has just exited
			sum.ReadBytes += counters.ReadBytes
			sum.WriteBytes += counters.WriteBytes
		}
	}
	return sum
}

// limitMemory gives each node a control group. It also evicts the data from the page cache, where it would not
// count against the limit.
func (c *cluster) limitMemory() error {
	for range c.size {
		group, err := rig.NewMemoryGroup(c.options.Memory << 20)
		if err != nil {
			return fmt.Errorf("cannot limit a node's memory: %w: run this command as root", err)
		}
		c.groups, c.cleanup = append(c.groups, group), append(c.cleanup, group.Close)
	}
	return evictFiles(c.dir)
}

// useCopy switches to this build's copy of the filled directory, and creates it on the first call of a run.
func (c *cluster) useCopy(ctx context.Context) error {
	if c.options.InPlace {
		return nil
	}
	filled := c.dir
	c.dir = filepath.Join(c.options.scratch, fmt.Sprint("copy", c.build))
	if _, err := os.Stat(c.dir); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := rig.Copy(ctx, filled, c.dir); err != nil {
		return err
	}
	return evictFiles(c.dir) // otherwise the kernel would write the copy during a measurement
}

// useSlowDisk is like useCopy, but the copy is on a slow disk.
func (c *cluster) useSlowDisk(ctx context.Context) error {
	const spareSpace = 8 << 30 // must exceed the space that the nodes keep free
	f, err := c.readFillCosts()
	if err != nil {
		return err
	}
	size := (int64(f.Stored) + spareSpace) >> 20 << 20 // whole MiB
	disk, err := rig.NewSlowDisk(ctx, filepath.Join(c.options.scratch, fmt.Sprint("slow", c.build)), c.dir, size)
	if err != nil {
		return err
	}
	c.dir, c.cleanup = disk.Dir(), append(c.cleanup, func() error { return disk.Close(ctx) })
	return nil
}

func visitFiles(dir string, visit func(path string, info fs.FileInfo) error) error {
	return filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		if err != nil || !info.Mode().IsRegular() {
			return err
		}
		return visit(path, info)
	})
}

func evictFiles(dir string) error {
	return visitFiles(dir, func(path string, _ fs.FileInfo) error {
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		return errors.Join(f.Sync(), unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED), f.Close())
	})
}

// measureSpace returns the bytes that the files in a directory take on disk.
func measureSpace(dir string) (size float64, err error) {
	err = visitFiles(dir, func(_ string, info fs.FileInfo) error {
		if stat, ok := info.Sys().(*syscall.Stat_t); ok {
			size += float64(stat.Blocks) * 512
		}
		return nil
	})
	return size, err
}
