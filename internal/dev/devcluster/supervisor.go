package devcluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcontrol"
)

const (
	// A node that is not ready is probed every probeInterval. In a large cluster the interval is probeGap for
	// each node, so that the probes leave the processors to the nodes.
	probeInterval, probeGap = 50 * time.Millisecond, 10 * time.Millisecond
	// probeTimeout is long enough for a node that competes with many others for the processors.
	probeTimeout = 10 * time.Second
)

// Config configures [Run].
type Config struct {
	Nodes     []Node
	Workspace Workspace
	// Program is the binary that each node runs. Args returns a node's arguments, and Env is its environment.
	Program string
	Args    func(Node) []string
	Env     []string
	// Report is called for each event, on the goroutine that called Run.
	Report func(Event)
	// Prepare, if set, is called when all initial nodes are ready, before they are reported. An error stops the cluster.
	Prepare func(context.Context) error
	// ReadyTimeout limits the initial startup of the cluster. StopTimeout is how long a node may take to shut
	// down before it is killed.
	ReadyTimeout, StopTimeout time.Duration
}

// The values of Event.Kind.
const (
	EventReady   = "ready"
	EventExited  = "ended"
	EventNetwork = "network"
)

// Event reports that a node has become ready or has exited, or that the network faults have changed.
type Event struct {
	Kind       string   `json:"event"`
	Name       string   `json:"name"`
	Cluster    string   `json:"cluster,omitempty"`
	Zone       string   `json:"zone,omitempty"`
	PID        int      `json:"pid"`
	Client     string   `json:"client"`
	Admin      string   `json:"admin"`
	Peer       string   `json:"peer"`
	Gossip     string   `json:"gossip"`
	Redis      string   `json:"redis,omitempty"`
	Data       string   `json:"data"`
	Log        string   `json:"log"`
	ExitStatus string   `json:"how,omitempty"`     // for an exit: its cause, such as "signal: killed" or "exit status 1"
	Expected   bool     `json:"asked,omitempty"`   // for an exit: whether a control request caused or announced it
	Output     []string `json:"output,omitempty"`  // for an exit: the last lines of the log
	Network    string   `json:"network,omitempty"` // for a change of the network: the faults now in force
}

// supervisor holds the state of one call of Run.
type supervisor struct {
	Config

	children []*child
	// starting is true until all initial nodes have become ready.
	starting  bool
	events    chan processEvent
	requests  chan request
	closing   chan struct{} // closed when the supervisor stops accepting requests
	helpers   sync.WaitGroup
	http      *http.Client
	onStopped []replyChan // notified when all nodes have exited

	antiEntropyOff bool
}

// Run starts the nodes of cfg and supervises them until ctx is canceled or a [devcontrol.OpStop] request arrives on
// control. It then stops the nodes and returns nil. If the nodes do not become ready, it stops them and
// returns an error. Run closes control.
func Run(ctx context.Context, cfg Config, control net.Listener) error {
	s := &supervisor{
		Config: cfg, starting: true, events: make(chan processEvent), requests: make(chan request), closing: make(chan struct{}),
		http: &http.Client{Timeout: probeTimeout, Transport: &http.Transport{DisableKeepAlives: true}},
	}
	for _, n := range cfg.Nodes {
		s.children = append(s.children, &child{node: n, state: stateDown})
	}
	closeControl := s.serveControl(ctx, control)
	err := s.run(ctx)
	close(s.closing)
	err = errors.Join(err, s.shutdown())
	notifyAll(&s.onStopped, err)
	closeControl()
	return err
}

func (s *supervisor) run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if err := s.writeFaults(); err != nil { // a kept workspace may list the faults of its last run
		return err
	}
	for _, c := range s.children {
		if err := s.startChild(ctx, c); err != nil {
			return err
		}
	}
	timeout := time.NewTimer(s.ReadyTimeout)
	defer timeout.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-timeout.C:
			if s.starting {
				return s.notReadyError()
			}
		case n := <-s.events:
			if err := s.handleEvent(ctx, n); err != nil {
				return err
			}
		case req := <-s.requests:
			if s.handleRequest(ctx, req) {
				return nil
			}
		}
	}
}

// handleEvent handles the readiness or the exit of a process. It ignores events from a node's earlier
// processes.
func (s *supervisor) handleEvent(ctx context.Context, n processEvent) error {
	switch {
	case n.start != n.child.starts:
		return nil
	case n.exitStatus == "":
		return s.handleReady(ctx, n.child)
	}
	return s.handleExit(ctx, n.child, n.exitStatus)
}

func (s *supervisor) handleReady(ctx context.Context, c *child) error {
	if c.state != stateStarting {
		return nil
	}
	c.state = stateReady
	notifyAll(&c.onReady, nil)
	switch {
	case !s.starting:
		s.Report(s.newEvent(EventReady, c))
	case !slices.ContainsFunc(s.children, func(c *child) bool { return c.state != stateReady }):
		return s.finishStart(ctx)
	}
	return nil
}

func (s *supervisor) finishStart(ctx context.Context) (err error) {
	if s.Prepare != nil {
		err = s.Prepare(ctx)
	}
	select {
	case <-ctx.Done(): // an interruption is not a failure
		return nil
	default:
	}
	if err != nil {
		return err
	}
	s.starting = false
	for _, c := range s.children {
		s.Report(s.newEvent(EventReady, c))
	}
	return nil
}

func (s *supervisor) handleExit(ctx context.Context, c *child, exitStatus string) error {
	e := s.newEvent(EventExited, c)
	e.ExitStatus, e.Output = exitStatus, c.process.LogTail(tailLines)
	e.Expected = c.state == stateStopping || c.exitExpected
	if c.removeOnExit {
		if err := s.removeChild(c); err != nil {
			notifyAll(&c.onExit, err)
		}
	}
	c.markExited()
	if s.starting && !e.Expected {
		return fmt.Errorf("node %s exited before the cluster was ready (%s); its log %s ends with:\n%s",
			e.Name, exitStatus, e.Log, strings.Join(e.Output, "\n"))
	}
	s.Report(e)
	if !c.restartOnExit {
		notifyAll(&c.onReady, fmt.Errorf("node %s exited before it was ready (%s); see %s", e.Name, exitStatus, e.Log))
		return nil
	}
	if err := s.startChild(ctx, c); err != nil {
		notifyAll(&c.onReady, err)
	}
	return nil
}

// notReadyError returns an error that names the nodes which are not ready, and quotes the log of the first
// one.
func (s *supervisor) notReadyError() error {
	var names []string
	var first *child
	for _, c := range s.children {
		if c.state == stateReady {
			continue
		}
		names = append(names, c.node.Name)
		if first == nil {
			first = c
		}
	}
	return fmt.Errorf("not ready after %s: %s; the log %s ends with:\n%s",
		s.ReadyTimeout, strings.Join(names, ", "), s.Workspace.Log(first.node.Name), strings.Join(first.process.LogTail(tailLines), "\n"))
}

// shutdown stops all processes, and waits for them and for the goroutines that monitor them.
func (s *supervisor) shutdown() error {
	for _, c := range s.children {
		c.restartOnExit = false
		s.stopChild(c)
	}
	timeout := time.NewTimer(2 * s.StopTimeout) // leave time for stopChild, which kills a process after StopTimeout
	defer timeout.Stop()
	for s.countRunning() > 0 {
		select {
		case n := <-s.events:
			if n.exitStatus != "" && n.start == n.child.starts {
				n.child.markExited()
				notifyAll(&n.child.onReady, errStopping)
			}
		case <-timeout.C:
			return fmt.Errorf("%d nodes have not exited even after SIGKILL", s.countRunning())
		}
	}
	s.helpers.Wait()
	return nil
}

func (s *supervisor) countRunning() int {
	n := 0
	for _, c := range s.children {
		if c.state != stateDown {
			n++
		}
	}
	return n
}

// isReady sends one request to a node's readiness URL, and reports whether it succeeded.
func (s *supervisor) isReady(ctx context.Context, url string) bool {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, http.NoBody)
	if err != nil {
		return false
	}
	resp, err := s.http.Do(req)
	if err != nil {
		return false
	}
	_ = resp.Body.Close()
	return resp.StatusCode == http.StatusOK
}

func (s *supervisor) newEvent(kind string, c *child) Event {
	n := c.node
	return Event{
		Kind: kind, Name: n.Name, Cluster: n.Cluster, Zone: n.Zone, PID: c.pid(),
		Client: "http://" + n.Listen, Admin: "http://" + n.Admin, Peer: n.Peer, Gossip: n.Gossip, Redis: n.Redis,
		Data: s.Workspace.Data(n.Name), Log: s.Workspace.Log(n.Name),
	}
}

// state is the lifecycle state of a child.
type state string

const (
	stateDown     state = "down"
	stateStarting state = "starting"
	stateReady    state = "ready"
	stateStopping state = "stopping"
	// statePaused is used only to report a suspended process in a Status. The supervisor itself tracks
	// suspension in the flag child.paused, and never stores this value in child.state.
	statePaused state = "paused"
)

// child is one node and its current process. Only the goroutine of Run accesses it; other goroutines get
// copies of the values they need.
type child struct {
	node   Node
	state  state
	fault  devcontrol.Fault
	starts int // number of processes started for this node so far; used to recognize late events from earlier processes

	process   *Process
	stopProbe context.CancelFunc // cancels the readiness probe
	killTimer *time.Timer        // kills the process if a graceful stop takes too long

	restartOnExit bool        // start a new process when the current one exits
	wipeOnStart   bool        // delete the data before the next process starts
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
	if c.wipeOnStart {
		if err := os.RemoveAll(s.Workspace.Data(c.node.Name)); err != nil {
			return fmt.Errorf("wipe node %s: %w", c.node.Name, err)
		}
		c.wipeOnStart = false
	}
	cmd := exec.Command(s.Program, s.Args(c.node)...) //nolint:gosec,noctx // our own binary, which stopChild shuts down gracefully
	cmd.Env = s.Env
	detachFromTerminal(cmd)
	process, err := StartProcess(cmd, s.Workspace.Log(c.node.Name), nil)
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
	interval := max(probeInterval, time.Duration(len(s.children))*probeGap)
	s.helpers.Go(func() {
		ticker := time.NewTicker(interval)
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
