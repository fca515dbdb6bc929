package devcluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"
)

const probeInterval = 50 * time.Millisecond

// Config configures [Run].
type Config struct {
	Nodes []Node
	Home  Home
	// Program is the binary that each node runs. Args returns a node's arguments, and Env is its environment.
	Program string
	Args    func(Node) []string
	Env     []string
	// Report is called for each event, on the goroutine that called Run.
	Report func(Event)
	// ReadyTimeout limits the initial startup of the cluster. StopTimeout is how long a node may take to shut
	// down before it is killed.
	ReadyTimeout, StopTimeout time.Duration
}

// The values of Event.Kind.
const (
	EventReady = "ready"
	EventEnded = "ended"
)

// Event reports that a node has become ready or has exited.
type Event struct {
	Kind   string   `json:"event"`
	Name   string   `json:"name"`
	Zone   string   `json:"zone,omitempty"`
	PID    int      `json:"pid"`
	Client string   `json:"client"`
	Admin  string   `json:"admin"`
	Peer   string   `json:"peer"`
	Gossip string   `json:"gossip"`
	Redis  string   `json:"redis,omitempty"`
	Data   string   `json:"data"`
	Log    string   `json:"log"`
	How    string   `json:"how,omitempty"`    // for an exit: its cause, such as "signal: killed" or "exit status 1"
	Asked  bool     `json:"asked,omitempty"`  // for an exit: whether a control request caused or announced it
	Output []string `json:"output,omitempty"` // for an exit: the last lines of the log
}

// Status describes the current state of a node.
type Status struct {
	Name   string `json:"name"`
	State  string `json:"state"` // one of "down", "starting", "ready", "paused" and "stopping"
	PID    int    `json:"pid,omitempty"`
	Client string `json:"client"`
	Admin  string `json:"admin"`
	Redis  string `json:"redis,omitempty"`
	Log    string `json:"log"`
}

// Workspace returns the workspace of the cluster that the node belongs to.
func (s Status) Home() Home { return Home{Path: filepath.Dir(filepath.Dir(s.Log))} }

type supervisor struct {
	Config

	children  []*child
	starting  bool
	events    chan processEvent
	requests  chan request
	closing   chan struct{} // closed when the supervisor stops accepting requests
	helpers   sync.WaitGroup
	http      *http.Client
	onStopped []replyChan // notified when all nodes have exited
}

// Run starts the nodes of cfg and supervises them until ctx is canceled or an [OpStop] request arrives on
// control. It then stops the nodes and returns nil. If the nodes do not become ready, it stops them and
// returns an error. Run closes control.
func Run(ctx context.Context, cfg Config, control net.Listener) error {
	s := &supervisor{
		Config: cfg, starting: true, events: make(chan processEvent), requests: make(chan request), closing: make(chan struct{}),
		http: &http.Client{Timeout: time.Second, Transport: &http.Transport{DisableKeepAlives: true}},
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
		s.handleReady(n.child)
		return nil
	}
	return s.handleExit(ctx, n.child, n.exitStatus)
}

func (s *supervisor) handleReady(c *child) {
	if c.state != stateStarting {
		return
	}
	c.state = stateReady
	notifyAll(&c.onReady, nil)
	switch {
	case !s.starting:
		s.Report(s.newEvent(EventReady, c))
	case !slices.ContainsFunc(s.children, func(c *child) bool { return c.state != stateReady }):
		s.starting = false
		for _, c := range s.children {
			s.Report(s.newEvent(EventReady, c))
		}
	}
}

func (s *supervisor) handleExit(ctx context.Context, c *child, exitStatus string) error {
	e := s.newEvent(EventEnded, c)
	e.How, e.Asked, e.Output = exitStatus, c.state == stateStopping || c.exitExpected, c.process.LogTail(tailLines)
	if c.removeOnExit {
		if err := s.removeChild(c); err != nil {
			notifyAll(&c.onExit, err)
		}
	}
	c.markExited()
	if s.starting && !e.Asked {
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
		s.ReadyTimeout, strings.Join(names, ", "), s.Home.Log(first.node.Name), strings.Join(first.process.LogTail(tailLines), "\n"))
}

// shutdown stops all processes, and waits for them and for the goroutines that monitor them.
func (s *supervisor) shutdown() error {
	for _, c := range s.children {
		c.restartOnExit = false
		s.stopChild(c)
	}
	timeout := time.NewTimer(2 * s.StopTimeout) // stopChild kills a process after one StopTimeout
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
		Kind: kind, Name: n.Name, Zone: n.Zone, PID: c.pid(),
		Client: "http://" + n.Listen, Admin: "http://" + n.Admin, Peer: n.Peer, Gossip: n.Gossip, Redis: n.Redis,
		Data: s.Home.Data(n.Name), Log: s.Home.Log(n.Name),
	}
}
