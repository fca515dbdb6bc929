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
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/valyala/fasthttp"
	"golang.org/x/sys/unix"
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
	dir     string   // contains the nodes' data directories
	cgroups []string // one for each node, if memory is limited
	running []*process
	cleanup []func() error // run in reverse order, after the nodes have stopped

	lastIsEmpty bool // the last node has lost its disk
}

type process struct {
	cmd    *exec.Cmd
	exited chan struct{}
	err    error // set before exited is closed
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

// address returns the address of a node's client, admin, peer or gossip port, which are numbered from 0.
func (c *cluster) address(node, port int) string {
	return fmt.Sprintf("127.0.0.1:%d", c.options.PortBase+100*port+node+1)
}

func (c *cluster) listEndpoints() []string {
	endpoints := make([]string, c.size)
	for i := range endpoints {
		endpoints[i] = "http://" + c.address(i, 0)
	}
	return endpoints
}

func (c *cluster) listPIDs() []int {
	pids := make([]int, len(c.running))
	for i, p := range c.running {
		pids[i] = p.cmd.Process.Pid
	}
	return pids
}

// start starts the nodes with additional flags, and waits until they are ready.
func (c *cluster) start(ctx context.Context, flags ...string) error {
	for i := range c.size {
		if err := c.startNode(ctx, i, flags); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	for i, endpoint := range c.listEndpoints() {
		for !isReady(endpoint) {
			select {
			case <-c.running[i].exited:
				return errors.New("a node did not start")
			case <-ctx.Done():
				return fmt.Errorf("waiting for a node to start: %w", ctx.Err())
			case <-time.After(50 * time.Millisecond):
			}
		}
	}
	return nil
}

func isReady(endpoint string) bool {
	status, _, err := fasthttp.GetTimeout(nil, endpoint+"/readyz", time.Second)
	return err == nil && status == fasthttp.StatusOK
}

func nodeName(i int) string { return fmt.Sprint("n", i+1) }

// memoryFlag gives both builds the same memory-limit in a cgroup, whatever their defaults.
func (c *cluster) memoryFlag() string {
	return fmt.Sprintf("--memory-limit=%dMiB", c.options.Memory*6/10)
}

func (c *cluster) startNode(ctx context.Context, i int, flags []string) error {
	name, size := nodeName(i), strconv.Itoa(c.size)
	args := append([]string{c.binary, "serve", "--name", name, "--dir", filepath.Join(c.dir, name), "--default-n", size}, flags...)
	for port, flag := range []string{"--listen", "--admin", "--peer", "--gossip"} {
		args = append(args, flag, c.address(i, port))
	}
	if i == 0 {
		args = append(args, "--bootstrap", "--expect", size)
	} else {
		args = append(args, "--seeds", c.address(0, 3))
	}
	if c.lastIsEmpty && i == c.size-1 {
		args = append(args, "--rejoin-empty")
	}
	for _, setting := range c.options.Set {
		args = append(args, "--"+setting)
	}
	if c.cgroups != nil {
		args = append([]string{"sh", "-c", `echo $$ > "$0/cgroup.procs" && exec "$@"`, c.cgroups[i]}, args...)
	}
	output, err := os.Create(filepath.Join(c.options.scratch, name+".log"))
	if err != nil {
		return err
	}
	cmd := newCommand(context.WithoutCancel(ctx), args...)
	// The secret is fixed, so that a later run can open the directories.
	cmd.Env = append(os.Environ(), "STARLING_DURABILITY=async", "STARLING_SECRET="+strings.Repeat("0123456789abcdef", 4))
	cmd.Stdout, cmd.Stderr = output, output
	if err := cmd.Start(); err != nil {
		return errors.Join(err, output.Close())
	}
	p := &process{cmd: cmd, exited: make(chan struct{})}
	c.running = append(c.running, p)
	go func() {
		defer close(p.exited)
		if err := cmd.Wait(); err != nil {
			text, _ := os.ReadFile(output.Name())
			p.err = fmt.Errorf("%s: %w: its log ends with:\n%s", name, err, text[max(0, len(text)-2000):])
		}
	}()
	return output.Close()
}

// stop sends the nodes a signal, and waits until they have exited.
func (c *cluster) stop(signal syscall.Signal) (err error) {
	for _, p := range c.running {
		err = errors.Join(err, p.cmd.Process.Signal(signal))
	}
	for _, p := range c.running {
		timer := time.AfterFunc(nodeTimeout, func() { _ = p.cmd.Process.Kill() })
		<-p.exited
		timer.Stop()
		if signal != syscall.SIGKILL {
			err = errors.Join(err, p.err)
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

// countIO returns the sum of a counter in /proc/PID/io over the nodes that are still running.
func (c *cluster) countIO(counter string) (sum float64) {
	for _, pid := range c.listPIDs() {
		n, _ := strconv.ParseFloat(findInFile(fmt.Sprintf("/proc/%d/io", pid), counter+`: (\d+)`), 64)
		sum += n
	}
	return sum
}

// findInFile returns the first group of the first line that matches a pattern, or "" if there is none.
func findInFile(path, pattern string) string {
	text, _ := os.ReadFile(path)
	if match := regexp.MustCompile("(?m)^" + pattern).FindSubmatch(text); match != nil {
		return string(match[1])
	}
	return ""
}

// limitMemory gives each node a cgroup, of version 1 or 2. It also evicts the data from the page cache, where
// it would not count against the limit.
func (c *cluster) limitMemory() error {
	parent, file := "/sys/fs/cgroup", "memory.max"
	if own := findInFile("/proc/self/cgroup", `\d+:memory:(.*)`); own != "" {
		parent, file = "/sys/fs/cgroup/memory"+own, "memory.limit_in_bytes"
	}
	for range c.size {
		group, err := os.MkdirTemp(parent, "starling-large-")
		if err != nil {
			return fmt.Errorf("cannot create a cgroup: %w: run this command as root", err)
		}
		c.cgroups, c.cleanup = append(c.cgroups, group), append(c.cleanup, func() error { return os.Remove(group) })
		if err := os.WriteFile(filepath.Join(group, file), strconv.AppendInt(nil, c.options.Memory<<20, 10), 0o600); err != nil {
			return err
		}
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
	if _, err := runCommand(ctx, "cp", "-a", filled, c.dir); err != nil {
		return err
	}
	return evictFiles(c.dir) // otherwise the kernel would write the copy during a measurement
}

func newCommand(ctx context.Context, args ...string) *exec.Cmd {
	return exec.CommandContext(ctx, args[0], args[1:]...) //nolint:gosec // the user names the builds and directories
}

// runCommand runs a program, and returns its output.
func runCommand(ctx context.Context, args ...string) (string, error) {
	output, err := newCommand(ctx, args...).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s", args[0], err, output)
	}
	return strings.TrimSpace(string(output)), nil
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
