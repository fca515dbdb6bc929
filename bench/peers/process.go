package peers

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/starling-kv/starling/bench"
)

const (
	nodes    = 3
	loopback = "127.0.0.1"

	// startTimeout is long because etcd rebuilds its index at every start. Three nodes with three million
	// revisions each take 37 s on two cores, and longer after each round of writes.
	startTimeout = 5 * time.Minute
	stopTimeout  = 10 * time.Second
	pollInterval = 100 * time.Millisecond
	// callTimeout limits the time of one request.
	callTimeout = 10 * time.Second
)

// Location is the directory and the ports that a system may use.
type Location struct {
	Dir  string // data directory, which is kept between starts
	Port int    // first of ten ports on 127.0.0.1
}

// forStore returns the location with a subdirectory for the named data set.
func (p Location) forStore(name string) Location {
	p.Dir = filepath.Join(p.Dir, name)
	return p
}

func (p Location) address(i int) string { return net.JoinHostPort(loopback, strconv.Itoa(p.Port+i)) }

// listAddresses returns the client addresses of the first n nodes.
func (p Location) listAddresses(n int) []string {
	all := make([]string, n)
	for i := range all {
		all[i] = p.address(i)
	}
	return all
}

// checkPorts returns an error if one of the location's first n ports is in use.
func (p Location) checkPorts(ctx context.Context, n int) error {
	for i := range n {
		l, err := new(net.ListenConfig).Listen(ctx, "tcp", p.address(i))
		if err != nil {
			return fmt.Errorf("%w: stop the program that uses the port, or choose another --port-base", err)
		}
		_ = l.Close()
	}
	return nil
}

// process is a running server.
type process struct {
	cmd  *exec.Cmd
	log  string        // path of the file that receives its output
	done chan struct{} // closed when the process has exited
}

// startProcess starts a program that logs to a file in dir. It runs until it is stopped or ctx is done.
func startProcess(ctx context.Context, dir, name, program string, args ...string) (*process, error) {
	return startCommand(dir, name, exec.CommandContext(ctx, program, args...)) //nolint:gosec // a store that the operator installed
}

// startCommand is like startProcess, for a command from [exec.CommandContext].
func startCommand(dir, name string, cmd *exec.Cmd) (*process, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	log, err := os.OpenFile(filepath.Join(dir, name+".log"), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return nil, err
	}
	defer log.Close() //nolint:errcheck // only the child writes to the file
	cmd.Dir, cmd.Stdout, cmd.Stderr = dir, log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	cmd.WaitDelay = stopTimeout
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	p := &process{cmd: cmd, log: log.Name(), done: make(chan struct{})}
	go func() {
		defer close(p.done)
		_ = cmd.Wait() // the exit status does not matter
	}()
	return p, nil
}

func (p *process) stop() error {
	_ = p.cmd.Process.Signal(syscall.SIGTERM) // the process may have exited already
	select {
	case <-p.done:
		return nil
	case <-time.After(stopTimeout):
	}
	_ = p.cmd.Process.Kill()
	<-p.done
	return fmt.Errorf("%s did not exit after SIGTERM, and was killed", p.cmd.Path)
}

// readLogTail returns the end of the process's output. The file itself is removed with the benchmark's data.
func (p *process) readLogTail() string {
	const tailSize = 1500
	text, _ := os.ReadFile(p.log) // the caller is already reporting an error
	return strings.TrimSpace(string(text[max(0, len(text)-tailSize):]))
}

// cluster implements [bench.Instance].
type cluster struct {
	processes []*process
	endpoints []string // addresses for clients
	dial      bench.Dial
	fill      bench.Dial // opens the connections that fill the store; if nil, dial is used
	closers   []func()   // each closes one client
}

func (c *cluster) Dial(_ bench.Variant, preload bool) bench.Dial {
	if preload && c.fill != nil {
		return c.fill
	}
	return c.dial
}

func (c *cluster) Endpoints() []string { return c.endpoints }

func (c *cluster) PIDs() []int {
	pids := make([]int, len(c.processes))
	for i, p := range c.processes {
		pids[i] = p.cmd.Process.Pid
	}
	return pids
}

func (c *cluster) closeClients() {
	for _, closeClient := range c.closers {
		closeClient()
	}
	c.closers = nil
}

func (c *cluster) Stop() error {
	c.closeClients()
	errs := make([]error, len(c.processes))
	for i, p := range c.processes {
		errs[i] = p.stop()
	}
	return errors.Join(errs...)
}

// Kill closes the clients, ends all processes with SIGKILL, even if they are suspended, and waits for them.
func (c *cluster) Kill() {
	c.closeClients()
	for _, p := range c.processes {
		_ = p.cmd.Process.Kill() // the process may have exited already
		<-p.done
	}
}

// awaitReady polls ready until it returns nil. If a process exits or startTimeout passes first, it stops the
// cluster and returns an error.
func (c *cluster) awaitReady(ctx context.Context, ready func(context.Context) error) (*cluster, error) {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for {
		err := ready(ctx)
		if err == nil {
			return c, nil
		}
		select {
		case <-ctx.Done():
			return nil, errors.Join(fmt.Errorf("not ready after %v: %w", startTimeout, err), c.Stop())
		case <-time.After(pollInterval):
		}
		if err := c.checkProcesses(); err != nil {
			return nil, errors.Join(err, c.Stop())
		}
	}
}

// checkProcesses returns an error if a process has exited.
func (c *cluster) checkProcesses() error {
	for _, p := range c.processes {
		select {
		case <-p.done:
			return fmt.Errorf("%s exited, and its log ends with: %s", p.cmd.Path, p.readLogTail())
		default:
		}
	}
	return nil
}

// startCluster starts n processes, which may use the location's first 2n ports. If one fails to start, it stops the others.
func startCluster(ctx context.Context, at Location, n int, one func(i int) (*process, error)) (*cluster, error) {
	if err := at.checkPorts(ctx, 2*n); err != nil { // otherwise, another server on these ports would get the load
		return nil, err
	}
	c := &cluster{endpoints: at.listAddresses(n)}
	for i := range n {
		p, err := one(i)
		if err != nil {
			return nil, errors.Join(err, c.Stop())
		}
		c.processes = append(c.processes, p)
	}
	return c, nil
}

// findProgram returns the path and version of a program. For example, with flag="--version" and word="etcd
// Version", the version is the first line of "etcd --version" that contains "etcd Version". If the program is
// unavailable, the third result explains why.
func findProgram(ctx context.Context, program, flag, word, debian string) (path, version, missing string) {
	path, err := exec.LookPath(program)
	if err != nil {
		return "", "", fmt.Sprintf("%s is not installed: apt-get install %s", program, debian)
	}
	out, err := exec.CommandContext(ctx, path, flag).CombinedOutput() //nolint:gosec // a store that the operator installed
	if err != nil {
		return path, "", fmt.Sprintf("%s %s: %v", path, flag, err)
	}
	for line := range strings.Lines(string(out)) {
		if strings.Contains(line, word) {
			return path, strings.TrimSpace(line), ""
		}
	}
	return path, strings.TrimSpace(string(out)), ""
}
