package devcluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// Op is what may be asked of a running cluster.
type Op string

// The operations. All but [OpStatus], [OpAdd] and [OpStop] are about one node.
const (
	OpStatus  Op = "status"
	OpRestart Op = "restart" // waits until it is ready; starts one that is down, too
	OpKill    Op = "kill"    // as kill -9; waits until it is gone
	OpPause   Op = "pause"   // it keeps its memory and its connections, and answers nothing
	OpResume  Op = "resume"  // a paused node goes on
	OpAdd     Op = "add"     // a new node; waits until it is ready, and answers with its status
	OpLeave   Op = "leave"   // expects the node to end by itself
	OpForget  Op = "forget"  // ends the node and removes its data; waits until it is gone
	OpStop    Op = "stop"    // the whole cluster; waits until it is down
)

var (
	errStopping = errors.New("the cluster is being stopped")
	errStarting = errors.New("the cluster is not ready yet: wait until it says so")
)

// OrderTimeout is enough for every operation about one node.
const OrderTimeout = time.Minute

// request is an operation on its way. Done has room for one; list is filled in
// before.
type request struct {
	op    Op
	name  string
	reply chan error
	list  *[]Status
}

// handleRequest carries out o, or begins to, and reports whether to stop the cluster.
func (s *supervisor) handleRequest(ctx context.Context, req request) bool {
	switch req.op {
	case OpStatus:
		*req.list = s.listStatuses()
		req.reply <- nil
		return false
	case OpStop:
		s.onStopped = append(s.onStopped, req.reply)
		return true
	case OpAdd:
		s.addNode(ctx, req)
		return false
	case OpRestart, OpKill, OpPause, OpResume, OpLeave, OpForget:
	}
	i := slices.IndexFunc(s.children, func(c *child) bool { return c.node.Name == req.name })
	switch {
	case i < 0:
		req.reply <- fmt.Errorf("there is no node %q: name one of %s", req.name, s.nodeNames())
	case s.starting:
		req.reply <- errStarting
	case req.op == OpRestart:
		s.restartChild(ctx, s.children[i], req.reply)
	case req.op == OpLeave:
		s.children[i].exitExpected = true
		req.reply <- nil
	case req.op == OpPause, req.op == OpResume:
		req.reply <- s.children[i].setPaused(req.op == OpPause)
	case req.op == OpForget:
		s.forgetNode(s.children[i], req.reply)
	default:
		s.killChild(s.children[i], req.reply)
	}
	return false
}

func (s *supervisor) addNode(ctx context.Context, req request) {
	if s.starting {
		req.reply <- errStarting
		return
	}
	n, err := s.Home.addNode(func(n Node) error { return CheckPorts(ctx, []Node{n}) })
	if err != nil {
		req.reply <- err
		return
	}
	c := &child{node: n, state: stateDown}
	s.children = append(s.children, c)
	*req.list = []Status{s.childStatus(c)}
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

// removeChild forgets a node whose process has ended.
func (s *supervisor) removeChild(c *child) error {
	s.children = slices.DeleteFunc(s.children, func(other *child) bool { return other == c })
	return s.Home.removeNode(c.node)
}

func (s *supervisor) restartChild(ctx context.Context, c *child, d replyChan) {
	c.onReady = append(c.onReady, d)
	if c.state != stateDown {
		c.restartOnExit = true
		s.stopChild(c)
		return
	}
	if err := s.startChild(ctx, c); err != nil {
		notifyAll(&c.onReady, err)
	}
}

func (s *supervisor) killChild(c *child, d replyChan) {
	if c.state == stateDown {
		d <- fmt.Errorf("node %s is down already: starling dev restart %s", c.node.Name, c.node.Name)
		return
	}
	c.onExit = append(c.onExit, d)
	c.state = stateStopping
	c.process.Signal(os.Kill)
}

// setPaused suspends the process, or lets it go on.
func (c *child) setPaused(on bool) error {
	switch {
	case c.state == stateDown || c.state == stateStopping:
		return fmt.Errorf("node %s is down: starling dev restart %s", c.node.Name, c.node.Name)
	case c.paused == on && on:
		return fmt.Errorf("node %s is paused already: starling dev resume %s", c.node.Name, c.node.Name)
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

func (s *supervisor) listStatuses() []Status {
	list := make([]Status, len(s.children))
	for i, c := range s.children {
		list[i] = s.childStatus(c)
	}
	return list
}

func (s *supervisor) childStatus(c *child) Status {
	n, now := c.node, c.state
	if c.paused {
		now = statePaused
	}
	return Status{
		Name: n.Name, State: string(now), PID: c.pid(),
		Client: "http://" + n.Listen, Admin: "http://" + n.Admin, Redis: n.Redis, Log: s.Home.Log(n.Name),
	}
}

func (s *supervisor) nodeNames() string {
	names := make([]string, len(s.children))
	for i, c := range s.children {
		names[i] = c.node.Name
	}
	return strings.Join(names, ", ")
}

// serveControl takes orders from l until the returned function is called, which
// lets those under way have their answers.
func (s *supervisor) serveControl(ctx context.Context, l net.Listener) func() {
	server := &http.Server{Handler: http.HandlerFunc(s.serveRequest), ReadHeaderTimeout: time.Second}
	served := make(chan struct{})
	go func() {
		defer close(served)
		_ = server.Serve(l) // ends by the below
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
	list := []Status{}
	req := request{op: Op(strings.TrimPrefix(r.URL.Path, "/")), name: r.URL.Query().Get("name"), reply: make(chan error, 1), list: &list}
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
	_, _ = w.Write(b) // its reader has gone, if anything
}

// SocketPath is where a cluster of this user and port base takes orders.
func SocketPath(portBase int) string {
	dir := os.Getenv("XDG_RUNTIME_DIR")
	if dir == "" {
		dir = os.TempDir()
	}
	return filepath.Join(dir, fmt.Sprintf("starling-dev-%d", os.Getuid()), fmt.Sprintf("%d.sock", portBase))
}

// Listen opens the socket at path, unless a running cluster has it.
func Listen(ctx context.Context, path string) (net.Listener, error) {
	dir := filepath.Dir(path)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	if info, err := os.Lstat(dir); err != nil || info.Mode().Perm()&0o077 != 0 || !info.IsDir() {
		return nil, fmt.Errorf("%s must be a directory that only you can enter: chmod 700 it, "+
			"or set XDG_RUNTIME_DIR to a directory of yours", dir)
	}
	if conn, err := (&net.Dialer{Timeout: time.Second}).DialContext(ctx, "unix", path); err == nil {
		_ = conn.Close()
		return nil, errors.New("a dev cluster with this port base runs already: starling dev stop ends it, or choose another --port-base")
	}
	_ = os.Remove(path) // what a killed one has left
	return (&net.ListenConfig{}).Listen(ctx, "unix", path)
}

// Ask carries op to the cluster that listens at path, and waits until it is done.
// Name is that of a node, for the operations about one.
func Ask(ctx context.Context, path string, op Op, name string) ([]Status, error) {
	transport := &http.Transport{
		DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return (&net.Dialer{Timeout: time.Second}).DialContext(ctx, "unix", path)
		},
	}
	target := url.URL{Scheme: "http", Host: "dev", Path: "/" + string(op), RawQuery: url.Values{"name": {name}}.Encode()}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, target.String(), http.NoBody)
	if err != nil {
		return nil, err
	}
	resp, err := (&http.Client{Transport: transport}).Do(req)
	if _, ok := errors.AsType[*net.OpError](err); ok && ctx.Err() == nil {
		return nil, errors.New("no dev cluster with this port base answers: start one with starling dev")
	}
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close() //nolint:errcheck // read to its end
	body, err := io.ReadAll(io.LimitReader(resp.Body, 1<<20))
	if err != nil {
		return nil, err
	}
	if resp.StatusCode != http.StatusOK {
		return nil, errors.New(strings.TrimSpace(string(body)))
	}
	var list []Status
	return list, json.Unmarshal(body, &list)
}
