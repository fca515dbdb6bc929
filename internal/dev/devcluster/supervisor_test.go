package devcluster

import (
	"bufio"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcontrol"
)

func TestRunAndStop(t *testing.T) {
	r := startTestCluster(t, 3, nil, nil)
	pids := r.awaitReady(3)
	if got := r.states(); got != "n1 ready, n2 ready, n3 ready" {
		t.Errorf("states: %s", got)
	}
	r.stop()
	if err := r.wait(); err != nil {
		t.Errorf("stopped by its context: %v", err)
	}
	for name, pid := range pids {
		if err := syscall.Kill(pid, 0); err == nil {
			t.Errorf("%s is still running", name)
		}
	}
	if _, err := r.send(devcontrol.OpStatus, ""); err == nil || !strings.Contains(err.Error(), "no dev cluster") {
		t.Errorf("status after the cluster has stopped: %v", err)
	}
}

func TestKilledFromOutside(t *testing.T) {
	r := startTestCluster(t, 2, nil, nil)
	pids := r.awaitReady(2)
	if err := syscall.Kill(pids["n2"], syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	e := r.nextEvent()
	if e.Kind != EventExited || e.Name != "n2" || e.PID != pids["n2"] ||
		e.ExitStatus != "signal: killed" || e.Expected || e.Log != r.workspace.Log("n2") {
		t.Errorf("event %+v", e)
	}
	if len(e.Output) != 1 || e.Output[0] != "normal node started" {
		t.Errorf("last lines %q", e.Output)
	}
	if got := r.states(); got != "n1 ready, n2 down" {
		t.Errorf("states: %s", got)
	}
	if _, err := r.send(devcontrol.OpKill, "n2"); err == nil || !strings.Contains(err.Error(), "dev restart n2") {
		t.Errorf("kill of a dead node: %v", err)
	}

	if _, err := r.send(devcontrol.OpRestart, "n2"); err != nil {
		t.Fatal(err)
	}
	if e := r.nextEvent(); e.Kind != EventReady || e.Name != "n2" || e.PID == pids["n2"] {
		t.Errorf("event %+v", e)
	}
	if got := r.states(); got != "n1 ready, n2 ready" {
		t.Errorf("states: %s", got)
	}
}

func TestControlRequests(t *testing.T) {
	r := startTestCluster(t, 2, nil, nil)
	pids := r.awaitReady(2)
	if _, err := r.send(devcontrol.OpRestart, "n1"); err != nil {
		t.Fatal(err)
	}
	if e := r.nextEvent(); e.Kind != EventExited || !e.Expected || e.ExitStatus != "signal: terminated" || e.PID != pids["n1"] {
		t.Errorf("exit of a restarted node: %+v", e)
	}
	if e := r.nextEvent(); e.Kind != EventReady || e.Name != "n1" {
		t.Errorf("start of a restarted node: %+v", e)
	}
	if _, err := r.send(devcontrol.OpKill, "n2"); err != nil {
		t.Fatal(err)
	}
	if e := r.nextEvent(); e.Name != "n2" || !e.Expected || e.ExitStatus != "signal: killed" {
		t.Errorf("exit of a killed node: %+v", e)
	}
	if _, err := r.send(devcontrol.OpKill, "n9"); err == nil || err.Error() != `there is no node "n9": name one of n1, n2` {
		t.Errorf("kill of an unknown node: %v", err)
	}
	if _, err := r.send(devcontrol.OpStop, ""); err != nil {
		t.Error(err)
	}
	if err := r.wait(); err != nil {
		t.Error(err)
	}
}

// TestPause checks that a paused node can be resumed, restarted, killed and stopped, and that its state is
// reported correctly.
func TestPause(t *testing.T) {
	r := startTestCluster(t, 2, nil, nil)
	r.awaitReady(2)
	for _, req := range []struct {
		op           devcontrol.Op
		node, failed string
		states       string
	}{
		{devcontrol.OpPause, "n1", "", "n1 paused, n2 ready"},
		{devcontrol.OpPause, "n1", "dev resume n1", "n1 paused, n2 ready"},
		{devcontrol.OpResume, "n1", "", "n1 ready, n2 ready"},
		{devcontrol.OpResume, "n1", "not paused", "n1 ready, n2 ready"},
		{devcontrol.OpPause, "n2", "", "n1 ready, n2 paused"},
		{devcontrol.OpRestart, "n2", "", "n1 ready, n2 ready"},
		{devcontrol.OpPause, "n2", "", "n1 ready, n2 paused"},
		{devcontrol.OpKill, "n2", "", "n1 ready, n2 down"},
		{devcontrol.OpPause, "n2", "dev restart n2", "n1 ready, n2 down"},
		{devcontrol.OpPause, "n1", "", "n1 paused, n2 down"},
	} {
		_, err := r.send(req.op, req.node)
		if (err == nil) != (req.failed == "") || err != nil && !strings.Contains(err.Error(), req.failed) {
			t.Errorf("%s %s: %v", req.op, req.node, err)
		}
		if got := r.states(); got != req.states {
			t.Errorf("after %s %s: %s", req.op, req.node, got)
		}
	}
	r.stop()
	if err := r.wait(); err != nil {
		t.Errorf("stopped with a paused node: %v", err)
	}
}

func TestExitDuringStartup(t *testing.T) {
	r := startTestCluster(t, 2, map[string]string{"n1": "never-ready", "n2": "exit-at-start"}, nil)
	err := r.wait()
	if err == nil || !strings.Contains(err.Error(), "node n2 exited before the cluster was ready (exit status 3)") ||
		!strings.Contains(err.Error(), "log line 19") || strings.Contains(err.Error(), "log line 9\n") ||
		!strings.Contains(err.Error(), r.workspace.Log("n2")) {
		t.Errorf("got %v", err)
	}
}

func TestNeverReady(t *testing.T) {
	r := startTestCluster(t, 2, map[string]string{"n2": "never-ready"}, func(c *Config) { c.ReadyTimeout = 500 * time.Millisecond })
	if _, err := r.send(devcontrol.OpRestart, "n1"); err == nil || !strings.Contains(err.Error(), "not ready yet") {
		t.Errorf("request during startup: %v", err)
	}
	if err := r.wait(); err == nil || !strings.Contains(err.Error(), "n2") || !strings.Contains(err.Error(), "never-ready node started") {
		t.Errorf("got %v", err)
	}
}

// A node that needs more than a second for each response still counts as ready.
func TestStarvedNodeBecomesReady(t *testing.T) {
	startTestCluster(t, 2, map[string]string{"n2": "starved"}, nil).awaitReady(2)
}

func TestExitDuringRestart(t *testing.T) {
	behaviors := map[string]string{}
	r := startTestCluster(t, 1, behaviors, nil)
	r.awaitReady(1)
	if _, err := r.send(devcontrol.OpKill, "n1"); err != nil {
		t.Fatal(err)
	}
	behaviors["n1"] = "exit-at-start" // safe without a lock: Run next reads the map when it handles the request below
	if _, err := r.send(devcontrol.OpRestart, "n1"); err == nil || !strings.Contains(err.Error(), "exit status 3") {
		t.Errorf("restart: %v", err)
	}
	if got := r.states(); got != "n1 down" {
		t.Errorf("states: %s", got)
	}
}

func TestNodeIgnoringSIGTERMIsKilled(t *testing.T) {
	r := startTestCluster(t, 1, map[string]string{"n1": "ignore-sigterm"}, func(c *Config) { c.StopTimeout = 300 * time.Millisecond })
	r.awaitReady(1)
	if _, err := r.send(devcontrol.OpRestart, "n1"); err != nil {
		t.Fatal(err)
	}
	if e := r.nextEvent(); e.ExitStatus != "signal: killed" || !e.Expected {
		t.Errorf("event %+v", e)
	}
	r.stop()
	if err := r.wait(); err != nil {
		t.Error(err)
	}
}

func TestMissingProgram(t *testing.T) {
	r := startTestCluster(t, 2, nil, func(c *Config) { c.Program = filepath.Join(t.TempDir(), "nothing") })
	if err := r.wait(); err == nil || !strings.Contains(err.Error(), "start node n1") {
		t.Errorf("got %v", err)
	}
}

// TestSupervisorDies checks that the children exit when their supervisor is killed with SIGKILL.
func TestSupervisorDies(t *testing.T) {
	beacon, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer beacon.Close()
	plan := freePlan(t, 2)
	parent := exec.Command(os.Args[0], strconv.Itoa(plan.PortBase), filepath.Join(t.TempDir(), "home"), beacon.Addr().String())
	parent.Env = append(os.Environ(), roleVar+"=supervisor")
	out, err := parent.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := parent.Start(); err != nil {
		t.Fatal(err)
	}
	lines := bufio.NewScanner(out)
	for _, want := range []string{"ready n1", "ready n2"} {
		if !lines.Scan() || lines.Text() != want {
			t.Fatalf("the supervisor printed %q, want %q", lines.Text(), want)
		}
	}
	if err := parent.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	_ = parent.Wait()
	for range 2 {
		conn, err := beacon.Accept()
		if err != nil {
			t.Fatal(err)
		}
		_ = conn.SetDeadline(time.Now().Add(testTimeout))
		if _, err := io.Copy(io.Discard, conn); err != nil {
			t.Errorf("a child is still running: %v", err)
		}
		conn.Close()
	}
}

func TestListen(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "own", "8700.sock")
	l, err := Listen(t.Context(), path)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := Listen(t.Context(), path); err == nil || !strings.Contains(err.Error(), "already running") {
		t.Errorf("second cluster: %v", err)
	}
	if u, ok := l.(*net.UnixListener); ok {
		u.SetUnlinkOnClose(false)
	}
	l.Close()
	l, err = Listen(t.Context(), path)
	if err != nil {
		t.Fatalf("over the socket of a killed cluster: %v", err)
	}
	l.Close()

	open := filepath.Join(dir, "open")
	if err := os.Mkdir(open, 0o777); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(open, 0o777); err != nil {
		t.Fatal(err)
	}
	if _, err := Listen(t.Context(), filepath.Join(open, "s")); err == nil || !strings.Contains(err.Error(), "only you") {
		t.Errorf("in a directory open to all: %v", err)
	}
	_, err = devcontrol.Send(t.Context(), filepath.Join(dir, "none"), devcontrol.OpStatus, "")
	if err == nil || !strings.Contains(err.Error(), "starling dev") {
		t.Errorf("request without a cluster: %v", err)
	}
}

// TestAddAndForget checks that node numbers are never reused, and that the cluster's directory records which
// nodes were added and removed.
func TestAddAndForget(t *testing.T) {
	r := startTestCluster(t, 2, nil, nil)
	r.awaitReady(2)
	for _, name := range []string{"n3", "n4"} {
		added, err := r.send(devcontrol.OpAdd, "")
		if err != nil || len(added) != 1 || added[0].Name != name {
			t.Fatalf("added %v, %v; want %s", added, err, name)
		}
		if e := r.nextEvent(); e.Kind != EventReady || e.Name != name {
			t.Errorf("%+v", e)
		}
	}
	for _, op := range []devcontrol.Op{devcontrol.OpLeave, devcontrol.OpForget} {
		if _, err := r.send(op, "n4"); err != nil {
			t.Fatal(err)
		}
	}
	if e := r.nextEvent(); e.Kind != EventExited || !e.Expected {
		t.Errorf("%+v", e)
	}
	if _, err := r.send(devcontrol.OpKill, "n1"); err != nil {
		t.Fatal(err)
	}
	r.nextEvent()
	if _, err := r.send(devcontrol.OpForget, "n1"); err != nil {
		t.Fatal(err)
	}
	if _, err := r.send(devcontrol.OpForget, "n1"); err == nil || !strings.Contains(err.Error(), "name one of n2, n3") {
		t.Errorf("forget a node twice: %v", err)
	}
	if _, err := os.Stat(r.workspace.Log("n1")); !os.IsNotExist(err) {
		t.Errorf("the files of the forgotten node still exist: %v", err)
	}
	if added, err := r.send(devcontrol.OpAdd, ""); err != nil || added[0].Name != "n5" || r.states() != "n2 ready, n3 ready, n5 ready" {
		t.Errorf("%v, %v: %s", added, err, r.states())
	}
	nodes, err := r.workspace.Nodes()
	if err != nil || len(nodes) != 3 || nodes[0].Name != "n2" || nodes[2].Name != "n5" {
		t.Errorf("%v, %v", nodes, err)
	}
}
