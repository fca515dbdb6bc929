package devcluster

import (
	"context"
	"fmt"
	"os/exec"
	"time"
)

// state is what a child is doing.
type state string

const (
	stateDown     state = "down"
	stateStarting state = "starting"
	stateReady    state = "ready"
	stateStopping state = "stopping"
	statePaused   state = "paused" // told of a process that is suspended
)

// child is one node and its process, if it has one. It is owned by the
// goroutine of Run; what other goroutines need of it they are given.
type child struct {
	node   Node
	state  state
	starts int // counted, to tell late news of an earlier process

	process   *Process
	stopProbe context.CancelFunc // ends the probe
	killTimer *time.Timer        // ends the patience of a stop

	restartOnExit bool        // start when the process has ended
	paused        bool        // the process is suspended
	exitExpected  bool        // the end of the process is expected
	removeOnExit  bool        // forget the node when the process has ended
	onReady       []replyChan // told when the node is ready, or cannot be
	onExit        []replyChan // told when the process has ended
}

// replyChan takes the outcome of an order. Its channel has room for it.
type replyChan chan<- error

// processEvent is what other goroutines tell the one of Run about a process.
type processEvent struct {
	child *child
	start int
	// exitStatus is how the process ended; empty says that it is ready.
	exitStatus string
}

// startChild runs the node's command, with a pipe as standard input that nobody
// writes to: it ends with this process, however that ends.
func (s *supervisor) startChild(ctx context.Context, c *child) error {
	cmd := exec.Command(s.Program, s.Args(c.node)...) //nolint:gosec,noctx // our own binary; ended by hand, politely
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

// startProbe asks the node whether it is ready until it is, and tells so.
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

// stopChild asks the process to end, and kills it when it takes too long.
func (s *supervisor) stopChild(c *child) {
	if c.state == stateDown || c.state == stateStopping {
		return
	}
	c.state = stateStopping
	c.stopProbe()
	process := c.process.cmd.Process
	if err := requestExit(process); err != nil {
		_ = process.Kill() // gone, or as good as
	}
	if c.paused {
		_ = Resume(process.Pid) // else it would not hear of its end
		c.paused = false
	}
	c.killTimer = time.AfterFunc(s.StopTimeout, func() { _ = process.Kill() })
}

// markExited updates c after its process has ended.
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
