package devcluster

import (
	"context"
	"fmt"
	"os/exec"
	"time"
)

// state is the lifecycle state of a child.
type state string

const (
	stateDown     state = "down"
	stateStarting state = "starting"
	stateReady    state = "ready"
	stateStopping state = "stopping"
	statePaused   state = "paused" // only reported in a Status; a child tracks suspension in its field paused
)

// child is one node and its current process. Only the goroutine of Run accesses it; other goroutines get
// copies of the values they need.
type child struct {
	node   Node
	state  state
	starts int // number of starts so far, used to ignore late events from an earlier process

	process   *Process
	stopProbe context.CancelFunc // cancels the readiness probe
	killTimer *time.Timer        // kills the process if a graceful stop takes too long

	restartOnExit bool        // start a new process when the current one exits
	paused        bool        // the process is suspended with SIGSTOP
	exitExpected  bool        // the node is leaving the cluster, and will exit by itself
	removeOnExit  bool        // remove the node and its files when the process exits
	onReady       []replyChan // notified when the node is ready, or has failed to start
	onExit        []replyChan // notified when the process has exited
}

// replyChan receives the result of a control request. It is buffered, so sending never blocks.
type replyChan chan<- error

// processEvent notifies the goroutine of Run that a child's process has become ready or has exited.
type processEvent struct {
	child *child
	start int
	// exitStatus describes how the process exited. It is empty if the process has become ready.
	exitStatus string
}

// startChild starts a process for c, and the goroutines that report its readiness and its exit.
func (s *supervisor) startChild(ctx context.Context, c *child) error {
	cmd := exec.Command(s.Program, s.Args(c.node)...) //nolint:gosec,noctx // our own binary, which stopChild shuts down gracefully
	cmd.Env = s.Env
	detachFromTerminal(cmd)
	process, err := StartProcess(cmd, s.Home.Log(c.node.Name), nil)
	if err != nil {
		return fmt.Errorf("start node %s: %w", c.node.Name, err)
	}
	c.process, c.state, c.restartOnExit = process, stateStarting, false
	c.starts++
	probing, stopProbe := context.WithCancel(ctx)
	c.stopProbe = stopProbe
	start := c.starts
	s.helpers.Go(func() { s.events <- processEvent{c, start, process.Wait().String()} })
	s.startProbe(probing, c, start)
	return nil
}

// startProbe starts a goroutine that polls the node's readiness, and sends a processEvent once the node is
// ready.
func (s *supervisor) startProbe(ctx context.Context, c *child, start int) {
	url := "http://" + c.node.Admin + "/readyz"
	s.helpers.Go(func() {
		ticker := time.NewTicker(probeInterval)
		defer ticker.Stop()
		for !s.isReady(ctx, url) {
			select {
			case <-ctx.Done():
				return
			case <-ticker.C:
			}
		}
		select {
		case s.events <- processEvent{c, start, ""}:
		case <-ctx.Done():
		}
	})
}

// stopChild sends SIGTERM to the process of c, and kills it if it has not exited after StopTimeout. It does
// not wait.
func (s *supervisor) stopChild(c *child) {
	if c.state == stateDown || c.state == stateStopping {
		return
	}
	c.state = stateStopping
	c.stopProbe()
	process := c.process.cmd.Process
	if err := requestExit(process); err != nil {
		_ = process.Kill() // fails only if the process has already exited
	}
	if c.paused {
		_ = Resume(process.Pid) // a suspended process cannot handle SIGTERM
		c.paused = false
	}
	c.killTimer = time.AfterFunc(s.StopTimeout, func() { _ = process.Kill() })
}

// markExited updates c after its process has exited, and replies to the requests that wait for the exit.
func (c *child) markExited() {
	c.state, c.paused = stateDown, false
	c.stopProbe()
	if c.killTimer != nil {
		c.killTimer.Stop()
		c.killTimer = nil
	}
	notifyAll(&c.onExit, nil)
}

func (c *child) pid() int {
	if c.state == stateDown {
		return 0
	}
	return c.process.PID()
}

func notifyAll(waiting *[]replyChan, err error) {
	for _, d := range *waiting {
		d <- err
	}
	*waiting = nil
}

// tailLines is the number of log lines that events and errors quote.
const tailLines = 10
