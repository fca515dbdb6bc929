package devcluster

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/starling-kv/starling/internal/dev/devcluster/porttest"
	"github.com/starling-kv/starling/internal/dev/devcontrol"
)

// roleVar is the environment variable that makes the test binary act as a fake node or a supervisor, instead
// of running the tests.
const roleVar = "DEVCLUSTER_ROLE"

func TestMain(m *testing.M) {
	switch os.Getenv(roleVar) {
	case "node":
		runFakeNode(os.Args[1:])
	case "supervisor":
		runFakeSupervisor(os.Args[1:])
	default:
		goleak.VerifyTestMain(m)
	}
}

// testTimeout limits every wait in these tests. Only a failing test waits that long.
const testTimeout = 20 * time.Second

// runFakeNode acts as a node. Its arguments are the name of a behavior, the admin address, and an optional
// beacon address at which the test listens. The node keeps a connection to the beacon open, so that the test
// can detect its exit.
func runFakeNode(args []string) {
	behavior, admin, beacon := args[0], args[1], args[2]
	_ = os.Stdout.Sync()
	fmt.Printf("%s node started\n", behavior)
	switch behavior {
	case "exit-at-start":
		for i := range 20 {
			fmt.Printf("log line %d\n", i)
		}
		os.Exit(3)
	case "ignore-sigterm":
		signal.Ignore(syscall.SIGTERM)
	}
	if beacon != "" {
		conn, err := net.Dial("tcp", beacon)
		if err != nil {
			os.Exit(4)
		}
		defer conn.Close()
	}
	mux := http.NewServeMux()
	if behavior != "never-ready" {
		mux.HandleFunc("/readyz", func(http.ResponseWriter, *http.Request) {
			if behavior == "starved" {
				<-time.After(1200 * time.Millisecond)
			}
		})
	}
	go func() { _ = http.ListenAndServe(admin, mux) }()
	_, _ = io.Copy(io.Discard, os.Stdin)
	if behavior == "ignore-sigterm" {
		select {}
	}
}

// runFakeSupervisor runs a cluster of two fake nodes until it is killed. Its arguments are the base port, the
// cluster's directory, and the address at which the test detects the nodes' exits.
func runFakeSupervisor(args []string) {
	base, _ := strconv.Atoi(args[0])
	plan := Plan{Nodes: 2, PortBase: base}
	workspace, err := OpenWorkspace(args[1], plan)
	if err != nil {
		panic(err)
	}
	cfg := fakeConfig(plan, workspace, args[2], nil)
	cfg.Report = func(e Event) { fmt.Println(e.Kind, e.Name) }
	control, err := Listen(context.Background(), workspace.Path+"/c/sock")
	if err != nil {
		panic(err)
	}
	panic(Run(context.Background(), cfg, control))
}

// fakeConfig returns a configuration that runs the test binary as each node. The map behaviors selects a
// node's behavior by its name.
func fakeConfig(p Plan, h Workspace, beacon string, behaviors map[string]string) Config {
	return Config{
		Nodes: p.AllNodes(), Workspace: h, Program: os.Args[0],
		Args: func(n Node) []string {
			behavior := behaviors[n.Name]
			if behavior == "" {
				behavior = "normal"
			}
			return []string{behavior, n.Admin, beacon}
		},
		Env:          append(os.Environ(), roleVar+"=node"),
		Report:       func(Event) {},
		ReadyTimeout: testTimeout, StopTimeout: testTimeout,
	}
}

// freePlan returns a Plan for the given number of nodes, all of whose ports are free.
func freePlan(t *testing.T, nodes int) Plan {
	t.Helper()
	base := porttest.Reserve(t, func(base int) bool {
		return CheckPorts(t.Context(), Plan{Nodes: nodes, PortBase: base}.AllNodes()) == nil
	})
	return Plan{Nodes: nodes, PortBase: base}
}

// testCluster is a cluster of fake nodes that runs during one test.
type testCluster struct {
	t         *testing.T
	workspace Workspace
	socket    string
	events    chan Event
	stop      context.CancelFunc
	result    chan error
}

func startTestCluster(t *testing.T, nodes int, behaviors map[string]string, change func(*Config)) *testCluster {
	t.Helper()
	plan := freePlan(t, nodes)
	workspace, err := OpenWorkspace("", plan)
	if err != nil {
		t.Fatal(err)
	}
	r := &testCluster{
		t: t, workspace: workspace, socket: workspace.Path + "/c/sock", events: make(chan Event, 100), result: make(chan error, 1),
	}
	cfg := fakeConfig(plan, workspace, "", behaviors)
	cfg.Report = func(e Event) { r.events <- e }
	if change != nil {
		change(&cfg)
	}
	control, err := Listen(t.Context(), r.socket)
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	r.stop = stop
	go func() { r.result <- Run(ctx, cfg, control) }()
	t.Cleanup(func() {
		stop()
		_ = r.wait() // tests that care about the error check it themselves
		workspace.Close()
	})
	return r
}

// wait waits until Run returns, and returns its error. It may be called more than once.
func (r *testCluster) wait() error {
	r.t.Helper()
	select {
	case err := <-r.result:
		r.result <- err
		return err
	case <-time.After(testTimeout):
		r.t.Fatal("Run did not return")
		return nil
	}
}

func (r *testCluster) nextEvent() Event {
	r.t.Helper()
	select {
	case e := <-r.events:
		return e
	case <-time.After(testTimeout):
		r.t.Fatal("no event")
		return Event{}
	}
}

// awaitReady consumes the initial ready events, and returns the process ID of each node by name.
func (r *testCluster) awaitReady(nodes int) map[string]int {
	r.t.Helper()
	pids := map[string]int{}
	for i := range nodes {
		e := r.nextEvent()
		if e.Kind != EventReady || e.Name != fmt.Sprintf("n%d", i+1) || e.PID == 0 {
			r.t.Fatalf("event %d: %+v", i, e)
		}
		pids[e.Name] = e.PID
	}
	return pids
}

func (r *testCluster) send(op devcontrol.Op, name string) ([]devcontrol.Status, error) {
	ctx, cancel := context.WithTimeout(r.t.Context(), testTimeout)
	defer cancel()
	return devcontrol.Send(ctx, r.socket, op, name)
}

// states returns the states of all nodes in the form "n1 ready, n2 down".
func (r *testCluster) states() string {
	r.t.Helper()
	list, err := r.send(devcontrol.OpStatus, "")
	if err != nil {
		r.t.Fatal(err)
	}
	var all []string
	for s := range slices.Values(list) {
		all = append(all, s.Name+" "+s.State)
	}
	return strings.Join(all, ", ")
}
