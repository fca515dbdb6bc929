package devcluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcontrol"
)

var (
	errStopping = errors.New("the cluster is shutting down")
	errStarting = errors.New("the cluster is not ready yet: wait until starling dev reports all nodes as ready")
)

// request is a control request that is passed to the goroutine of Run. That goroutine stores any node
// statuses in the field list, and then sends the result on the channel reply, which has a buffer of one.
type request struct {
	op    devcontrol.Op
	name  string
	delay string // for devcontrol.OpSlow
	reply chan error
	list  *[]devcontrol.Status
}

// handleRequest performs or starts the requested operation, and reports whether the cluster must stop.
func (s *supervisor) handleRequest(ctx context.Context, req request) bool {
	switch req.op {
	case devcontrol.OpStatus:
		*req.list = s.listStatuses()
		req.reply <- nil
		return false
	case devcontrol.OpStop:
		s.onStopped = append(s.onStopped, req.reply)
		return true
	case devcontrol.OpAdd:
		s.addNode(ctx, req)
		return false
	case devcontrol.OpPartition, devcontrol.OpSlow, devcontrol.OpHeal:
		req.reply <- s.changeNetwork(req)
		return false
	case devcontrol.OpAntiEntropyOff, devcontrol.OpAntiEntropyOn:
		s.antiEntropyOff = req.op == devcontrol.OpAntiEntropyOff
		req.reply <- s.writeFaults()
		return false
	default:
		s.handleNodeRequest(ctx, req)
		return false
	}
}

// handleNodeRequest performs or starts an operation on one named node.
func (s *supervisor) handleNodeRequest(ctx context.Context, req request) {
	c, err := s.findChild(req.name)
	switch {
	case err != nil:
		req.reply <- err
	case s.starting:
		req.reply <- errStarting
	case req.op == devcontrol.OpRestart:
		s.restartChild(ctx, c, req.reply)
	case req.op == devcontrol.OpWipe:
		s.wipeChild(ctx, c, req.reply)
	case req.op == devcontrol.OpLeave:
		c.exitExpected = true
		req.reply <- nil
	case req.op == devcontrol.OpPause, req.op == devcontrol.OpResume:
		req.reply <- c.setPaused(req.op == devcontrol.OpPause)
	case req.op == devcontrol.OpForget:
		s.forgetNode(c, req.reply)
	case req.op == devcontrol.OpKill:
		s.killChild(c, req.reply)
	default:
		req.reply <- fmt.Errorf("unknown operation %q: start starling dev from the same binary as this command", req.op)
	}
}

func (s *supervisor) findChild(name string) (*child, error) {
	i := slices.IndexFunc(s.children, func(c *child) bool { return c.node.Name == name })
	if i < 0 {
		return nil, fmt.Errorf("there is no node %q: name one of %s", name, s.nodeNames())
	}
	return s.children[i], nil
}

func (s *supervisor) listChildren(cluster string) []*child {
	return slices.DeleteFunc(slices.Clone(s.children), func(c *child) bool { return c.node.Cluster != cluster })
}

func (s *supervisor) addNode(ctx context.Context, req request) {
	if s.starting {
		req.reply <- errStarting
		return
	}
	n, err := s.Workspace.addNode(req.name, func(n Node) error { return CheckPorts(ctx, []Node{n}) })
	if err != nil {
		req.reply <- err
		return
	}
	c := &child{node: n, state: stateDown, fault: devcontrol.Fault{Side: s.findCommonSide(n.Cluster)}}
	s.children = append(s.children, c)
	slices.SortFunc(s.children, func(a, b *child) int { return a.node.Number - b.node.Number })
	if c.fault.Side != 0 {
		if err := s.writeFaults(); err != nil {
			req.reply <- err
			return
		}
	}
	*req.list = []devcontrol.Status{s.childStatus(c)}
	s.restartChild(ctx, c, req.reply)
}

func (s *supervisor) forgetNode(c *child, d replyChan) {
	if c.state == stateDown {
		d <- s.removeChild(c)
		return
	}
	c.removeOnExit, c.restartOnExit = true, false
	c.onExit = append(c.onExit, d)
	s.stopChild(c)
}

// removeChild removes a node whose process has exited, together with its files.
func (s *supervisor) removeChild(c *child) error {
	s.children = slices.DeleteFunc(s.children, func(other *child) bool { return other == c })
	return s.Workspace.removeNode(c.node)
}

func (s *supervisor) restartChild(ctx context.Context, c *child, d replyChan) {
	if s.isInMinority(c) { // waiting for readiness would only time out
		d <- fmt.Errorf("node %s is starting, but its side of the network partition has no majority: "+
			"it will be ready after starling dev heal", c.node.Name)
	} else {
		c.onReady = append(c.onReady, d)
	}
	if c.state != stateDown {
		c.restartOnExit = true
		s.stopChild(c)
		return
	}
	if err := s.startChild(ctx, c); err != nil {
		notifyAll(&c.onReady, err)
	}
}

// wipeChild restarts c with an empty data directory.
func (s *supervisor) wipeChild(ctx context.Context, c *child, d replyChan) {
	isReachable := func(o *child) bool {
		return o != c && o.state == stateReady && !o.paused && o.fault.Side == c.fault.Side
	}
	if !slices.ContainsFunc(s.listChildren(c.node.Cluster), isReachable) {
		d <- fmt.Errorf("node %s was not wiped, because it needs another node to rejoin the cluster: "+
			"start or resume one, or run starling dev heal", c.node.Name)
		return
	}
	c.node.Wiped, c.wipeOnStart = true, true
	if c.state != stateDown {
		c.state = stateStopping
		c.process.Signal(os.Kill)
	}
	s.restartChild(ctx, c, d)
}

func (s *supervisor) killChild(c *child, d replyChan) {
	if c.state == stateDown {
		d <- fmt.Errorf("node %s is already down: start it with starling dev restart %s", c.node.Name, c.node.Name)
		return
	}
	c.onExit = append(c.onExit, d)
	c.state = stateStopping
	c.process.Signal(os.Kill)
}

// setPaused suspends or resumes the process of c.
func (c *child) setPaused(on bool) error {
	switch {
	case c.state == stateDown || c.state == stateStopping:
		return fmt.Errorf("node %s is down: start it with starling dev restart %s", c.node.Name, c.node.Name)
	case c.paused == on && on:
		return fmt.Errorf("node %s is already paused: resume it with starling dev resume %s", c.node.Name, c.node.Name)
	case c.paused == on:
		return fmt.Errorf("node %s is not paused", c.node.Name)
	}
	act := Resume
	if on {
		act = Suspend
	}
	if err := act(c.process.PID()); err != nil {
		return err
	}
	c.paused = on
	return nil
}

func (s *supervisor) listStatuses() []devcontrol.Status {
	list := make([]devcontrol.Status, len(s.children))
	for i, c := range s.children {
		list[i] = s.childStatus(c)
	}
	return list
}

func (s *supervisor) childStatus(c *child) devcontrol.Status {
	n, now := c.node, c.state
	if c.paused {
		now = statePaused
	}
	return devcontrol.Status{
		Name: n.Name, Cluster: n.Cluster, State: string(now), PID: c.pid(), Fault: c.fault, AntiEntropyOff: s.antiEntropyOff,
		Client: "http://" + n.Listen, Admin: "http://" + n.Admin, Redis: n.Redis, Log: s.Workspace.Log(n.Name),
	}
}

func (s *supervisor) nodeNames() string {
	names := make([]string, len(s.children))
	for i, c := range s.children {
		names[i] = c.node.Name
	}
	return strings.Join(names, ", ")
}

// serveControl accepts control requests on l until the returned function is called. That function waits up to
// a second for the responses to pending requests.
func (s *supervisor) serveControl(ctx context.Context, l net.Listener) func() {
	server := &http.Server{Handler: http.HandlerFunc(s.serveRequest), ReadHeaderTimeout: time.Second}
	served := make(chan struct{})
	go func() {
		defer close(served)
		_ = server.Serve(l) // returns when the function below shuts the server down
	}()
	return func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
		defer cancel()
		if server.Shutdown(ctx) != nil {
			_ = server.Close()
		}
		<-served
	}
}

func (s *supervisor) serveRequest(w http.ResponseWriter, r *http.Request) {
	list := []devcontrol.Status{}
	op := devcontrol.Op(strings.TrimPrefix(r.URL.Path, "/"))
	req := request{op: op, name: r.URL.Query().Get("name"), reply: make(chan error, 1), list: &list}
	req.delay = r.URL.Query().Get("delay")
	err := errStopping
	select {
	case s.requests <- req:
		select {
		case err = <-req.reply:
		case <-r.Context().Done():
			return
		}
	case <-s.closing:
	}
	if err != nil {
		http.Error(w, err.Error(), http.StatusConflict)
		return
	}
	b, err := json.Marshal(list)
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	_, _ = w.Write(b) // fails only if the client has disconnected
}

// SocketPath returns the path of the control socket for the current user's cluster with the given port base.
func SocketPath(portBase int) string {
	dir := os.Getenv("XDG_RUNTIME_DIR")
	if dir == "" {
		dir = os.TempDir()
	}
	return filepath.Join(dir, fmt.Sprintf("starling-dev-%d", os.Getuid()), fmt.Sprintf("%d.sock", portBase))
}

// Listen opens the control socket at path. It fails if a running cluster uses the socket, or if other users
// can access its directory.
func Listen(ctx context.Context, path string) (net.Listener, error) {
	dir := filepath.Dir(path)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	if info, err := os.Lstat(dir); err != nil || info.Mode().Perm()&0o077 != 0 || !info.IsDir() {
		return nil, fmt.Errorf("%s must be a directory that only you can access: run chmod 700 on it, "+
			"or set XDG_RUNTIME_DIR to a directory that you own", dir)
	}
	if conn, err := (&net.Dialer{Timeout: time.Second}).DialContext(ctx, "unix", path); err == nil {
		_ = conn.Close()
		return nil, errors.New("a dev cluster with this port base is already running: run starling dev stop, or choose another --port-base")
	}
	_ = os.Remove(path) // remove the stale socket of a killed cluster
	return (&net.ListenConfig{}).Listen(ctx, "unix", path)
}
