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

	process *Process
	quiet   context.CancelFunc // ends the probe
	kill    *time.Timer        // ends the patience of a stop

	again   bool   // start when the process has ended
	paused  bool   // the process is suspended
	leaves  bool   // the end of the process is expected
	drop    bool   // forget the node when the process has ended
	onReady []done // told when the node is ready, or cannot be
	onExit  []done // told when the process has ended
}

// done takes the outcome of an order. Its channel has room for it.
type done chan<- error

// news is what other goroutines tell the one of Run about a process.
type news struct {
	c     *child
	start int
	// ended is how the process ended; empty says that it is ready.
	ended string
}

// start runs the node's command, with a pipe as standard input that nobody
// writes to: it ends with this process, however that ends.
func (s *supervisor) start(ctx context.Context, c *child) error {
	cmd := exec.Command(s.Program, s.Args(c.node)...) //nolint:gosec,noctx // our own binary; ended by hand, politely
	cmd.Env = s.Env
	detach(cmd)
	process, err := StartProcess(cmd, s.Home.Log(c.node.Name), nil)
	if err != nil {
		return fmt.Errorf("start node %s: %w", c.node.Name, err)
	}
	c.process, c.state, c.again = process, stateStarting, false
	c.starts++
	probing, quiet := context.WithCancel(ctx)
	c.quiet = quiet
	start := c.starts
	s.helpers.Go(func() { s.news <- news{c, start, process.Wait().String()} })
	s.probe(probing, c, start)
	return nil
}

// probe asks the node whether it is ready until it is, and tells so.
func (s *supervisor) probe(ctx context.Context, c *child, start int) {
	url := "http://" + c.node.Admin + "/readyz"
	s.helpers.Go(func() {
		ticker := time.NewTicker(probeInterval)
		defer ticker.Stop()
		for !s.ready(ctx, url) {
			select {
			case <-ctx.Done():
				return
			case <-ticker.C:
			}
		}
		select {
		case s.news <- news{c, start, ""}:
		case <-ctx.Done():
		}
	})
}

// stop asks the process to end, and kills it when it takes too long.
func (s *supervisor) stop(c *child) {
	if c.state == stateDown || c.state == stateStopping {
		return
	}
	c.state = stateStopping
	c.quiet()
	process := c.process.cmd.Process
	if err := terminate(process); err != nil {
		_ = process.Kill() // gone, or as good as
	}
	if c.paused {
		_ = Resume(process.Pid) // else it would not hear of its end
		c.paused = false
	}
	c.kill = time.AfterFunc(s.StopTimeout, func() { _ = process.Kill() })
}

// ended updates c after its process has ended.
func (c *child) ended() {
	c.state, c.paused = stateDown, false
	c.quiet()
	if c.kill != nil {
		c.kill.Stop()
		c.kill = nil
	}
	tell(&c.onExit, nil)
}

func (c *child) pid() int {
	if c.state == stateDown {
		return 0
	}
	return c.process.PID()
}

func tell(waiting *[]done, err error) {
	for _, d := range *waiting {
		d <- err
	}
	*waiting = nil
}

// tailLines is the number of log lines that events and errors quote.
const tailLines = 10
