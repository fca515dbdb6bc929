// Package clustertest starts clusters of real Starling processes for end-to-end tests.
//
// A test controls every node individually. All nodes exit when their test ends, and also if the test process is
// killed. Failure messages begin with "broken:", which is the prefix that chaos/scorecard copies into its table.
package clustertest

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcluster/porttest"
)

// BinaryVariable is the environment variable that names an existing starling binary. If it is set, [Main]
// does not build one.
const BinaryVariable = "CHAOS_BINARY"

var (
	// Binary is the path of the starling binary under test. [Main] sets it.
	Binary string
	// Timeout limits every wait and every command. TestMain may change it.
	Timeout = 2 * time.Minute
)

// Main builds the binary from the repository at root, runs the tests, and returns the exit code for TestMain.
func Main(m *testing.M, root string) int {
	if Binary = os.Getenv(BinaryVariable); Binary != "" {
		return m.Run()
	}
	dir, err := os.MkdirTemp("", "starling-test-")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer func() { _ = os.RemoveAll(dir) }()
	Binary = filepath.Join(dir, "starling")
	if out, err := exec.Command("go", "build", "-C", root, "-o", Binary, "./cmd/starling").CombinedOutput(); err != nil {
		fmt.Fprintf(os.Stderr, "build starling: %v\n%s", err, out)
		return 1
	}
	return m.Run()
}

// Cluster is a set of slots in which a test starts nodes. A slot is one node's addresses; slots are numbered from 0.
// The node in slot 0 creates the cluster. A change of a field applies to the nodes that start afterwards.
type Cluster struct {
	T       *testing.T
	Program string // binary that the nodes run; initially Binary
	Dir     string // parent of the nodes' data directories
	Slots   int    // number of slots, each a set of addresses for one node
	Seeds   int    // how many nodes, starting with node 0, are gossip seeds; initially all
	Redis   bool   // whether the nodes serve Redis clients

	Sentinel bool // whether the nodes have a Sentinel port, which needs Redis and standalone mode

	Host func(slot int) string // returns the IP address of the node with that index; nil means 127.0.0.1
	// IsOpen lets clients on other hosts do without a token.
	IsOpen bool
	Prefix func(slot int) []string // returns a command, such as nsenter, to run the node under; may be nil

	founders int // number of initial members
	portBase int
	logDir   string
}

// New returns a cluster with addresses for the given number of nodes (slots), none of which is running yet.
// The cluster becomes ready once its initial members, whose number is founders, have started.
func New(t *testing.T, founders, slots int) *Cluster {
	t.Helper()
	c := &Cluster{
		T: t, Program: Binary, Dir: t.TempDir(), Slots: slots, Seeds: slots,
		founders: founders, portBase: FreePortBase(t, slots), logDir: t.ArtifactDir(),
	}
	if err := os.WriteFile(c.secretFile(), []byte(strings.Repeat("5a", 32)), 0o600); err != nil {
		t.Fatal(err)
	}
	return c
}

func (c *Cluster) secretFile() string { return filepath.Join(c.Dir, "secret") }

// DataDir returns the data directory of the node with the given name.
func (c *Cluster) DataDir(name string) string { return filepath.Join(c.Dir, name) }

// Slot returns the addresses and the default name of the node with the given zero-based index: n1 for index
// 0.
func (c *Cluster) Slot(slot int) devcluster.Node {
	n := devcluster.Plan{Nodes: c.Slots, PortBase: c.portBase}.Node(slot + 1)
	if c.Host != nil {
		return n.OnHost(c.Host(slot))
	}
	return n
}

// Endpoints returns the client URLs of all nodes that the cluster has addresses for, including those that are
// not running.
func (c *Cluster) Endpoints() []string {
	urls := make([]string, c.Slots)
	for i := range urls {
		urls[i] = "http://" + c.Slot(i).Listen
	}
	return urls
}

// StartFounders starts the initial members with the given flags, and waits until they are ready.
func (c *Cluster) StartFounders(flags ...string) []*Node {
	c.T.Helper()
	nodes := make([]*Node, c.founders)
	for i := range nodes {
		nodes[i] = c.NewNode(i, flags...)
	}
	StartAll(nodes...)
	return nodes
}

// CLI runs a starling command against the node at endpoint, and returns its combined output.
func (c *Cluster) CLI(endpoint string, args ...string) (string, error) {
	return c.Run(slices.Concat([]string{Binary}, args, []string{"--endpoint=" + endpoint})...)
}

// MustCLI is like [Cluster.CLI], but fails the test if the command fails.
func (c *Cluster) MustCLI(endpoint string, args ...string) {
	c.T.Helper()
	if out, err := c.CLI(endpoint, args...); err != nil {
		state, _ := c.CLI(endpoint, "cluster")
		c.T.Fatalf("broken: starling %s: %v\n%s\n%s", strings.Join(args, " "), err, out, state)
	}
}

// Run runs any command, and returns its combined output.
func (c *Cluster) Run(command ...string) (string, error) {
	ctx, cancel := context.WithTimeout(c.T.Context(), Timeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, command[0], command[1:]...).CombinedOutput()
	return string(out), err
}

// Node is one node of a [Cluster], across all its restarts.
type Node struct {
	devcluster.Node
	*devcluster.Process // the latest process; nil before the first start

	T     *testing.T
	Slot  int
	URL   string   // base URL of the client port
	Flags []string // flags for every start of the node; they override the cluster's flags

	cluster *Cluster
}

// NewNode returns the node with the given zero-based index, without starting it.
func (c *Cluster) NewNode(slot int, flags ...string) *Node {
	addresses := c.Slot(slot)
	n := &Node{Node: addresses, T: c.T, Slot: slot, URL: "http://" + addresses.Listen, Flags: flags, cluster: c}
	c.T.Cleanup(n.Kill)
	return n
}

// StartAll starts nodes that are not running, and waits until all of them are ready.
func StartAll(nodes ...*Node) {
	for _, n := range nodes {
		n.Start()
	}
	for _, n := range nodes {
		n.T.Helper()
		n.AwaitReady()
	}
}

// DataDir returns the node's data directory.
func (n *Node) DataDir() string { return n.cluster.DataDir(n.Name) }

// Start starts a process for the node, and does not wait until it is ready. The flags apply to this start only.
func (n *Node) Start(flags ...string) {
	n.T.Helper()
	c := n.cluster
	var args []string
	if c.Prefix != nil {
		args = c.Prefix(n.Slot)
	}
	args = slices.Concat(args, []string{c.Program}, n.ServeArgs(n.DataDir(), c.secretFile()))
	if c.IsOpen {
		args = append(args, "--access=open")
	}
	if c.Redis {
		args = append(args, "--redis="+n.Redis)
	}
	if c.Sentinel {
		args = append(args, "--redis-sentinel="+n.SentinelAddress())
	}
	if n.Slot == 0 {
		args = append(args, "--bootstrap", "--expect="+strconv.Itoa(c.founders))
	}
	for seed := range c.Seeds {
		if seed != n.Slot {
			args = append(args, "--seeds="+c.Slot(seed).Gossip)
		}
	}
	cmd := exec.Command(args[0], slices.Concat(args[1:], n.Flags, flags)...)
	var err error
	if n.Process, err = devcluster.StartProcess(cmd, filepath.Join(c.logDir, n.Name+".log"), nil); err != nil {
		n.T.Fatal(err)
	}
}

// Restart shuts the node down gracefully, starts it again, and waits until it is ready.
func (n *Node) Restart() {
	n.T.Helper()
	n.Stop()
	StartAll(n)
}

// Stop shuts the node down gracefully, and waits until it has exited.
func (n *Node) Stop() { n.StopWith(os.Interrupt) }

// Kill sends SIGKILL to the node, and waits until it has exited.
func (n *Node) Kill() { n.StopWith(os.Kill) }

// StopWith sends a signal to the node, and waits until it has exited. It does nothing if the node is not running.
func (n *Node) StopWith(signal os.Signal) {
	if n.Process != nil {
		n.Signal(signal)
		n.AwaitExit()
	}
}

// AwaitExit waits until the node has exited. After [Timeout], it kills the node and fails the test. Any goroutine may call it.
func (n *Node) AwaitExit() {
	n.T.Helper()
	process := n.Process
	kill := time.AfterFunc(Timeout, func() { process.Signal(os.Kill) })
	if process.Wait(); !kill.Stop() {
		n.T.Errorf("broken: %s has not exited after %v\n%s", n.Name, Timeout, n.Log())
	}
}

// Log returns the last lines that the node has logged since its latest start.
func (n *Node) Log() string { return strings.Join(n.LogTail(40), "\n") }

// Metric returns the sum of all series of one of the node's Prometheus metrics.
func (n *Node) Metric(name string) (sum float64) {
	n.T.Helper()
	_, text := Send(http.MethodGet, n.Admin, "/metrics", "")
	found := regexp.MustCompile(`(?m)^`+name+`(?:\{.*\})? (\S+)$`).FindAllStringSubmatch(text, -1)
	if found == nil {
		n.T.Fatalf("broken: %s has no metric %s: %.200s\n%s", n.Name, name, text, n.Log())
	}
	for _, m := range found {
		v, _ := strconv.ParseFloat(m[1], 64)
		sum += v
	}
	return sum
}

// AwaitReady waits until the node accepts requests. It fails the test if the node exits instead.
func (n *Node) AwaitReady() {
	n.T.Helper()
	if !n.BecomesReady() {
		n.T.Fatalf("broken: %s exited during startup\n%s", n.Name, n.Log())
	}
}

// BecomesReady waits until the node accepts requests or exits, and reports whether it is running.
func (n *Node) BecomesReady() bool {
	n.T.Helper()
	if !Poll(func() bool {
		status, _ := Send(http.MethodGet, n.Listen, "/readyz", "")
		return status == http.StatusOK || !n.Running()
	}) {
		n.T.Fatalf("broken: %s is not ready after %v\n%s", n.Name, Timeout, n.Log())
	}
	return n.Running()
}

// Poll calls condition until it returns true or [Timeout] has passed, and reports whether it returned true.
// It pauses at least as long as the last call took, so that an expensive check leaves CPU time for the nodes.
func Poll(condition func() bool) bool {
	for deadline := time.Now().Add(Timeout); ; {
		began := time.Now()
		if condition() {
			return true
		}
		if time.Now().After(deadline) {
			return false
		}
		<-time.After(max(50*time.Millisecond, time.Since(began)))
	}
}

// Await is like [Poll], but fails the test on a timeout. It returns how long it waited.
func Await(t *testing.T, description string, condition func() bool) time.Duration {
	t.Helper()
	began := time.Now()
	if !Poll(condition) {
		t.Fatalf("broken: timed out after %v waiting until %s", Timeout, description)
	}
	return time.Since(began)
}

// HTTPClient keeps enough idle connections for concurrent requests. It uses no proxy and no compression.
var HTTPClient = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 64, DisableCompression: true}}

// Send sends an HTTP request to address, without escaping or cleaning the target, and returns the response.
// If there is no response, the status is 0 and the text is the error.
func Send(method, address, target, body string) (status int, text string) {
	ctx, cancel := context.WithTimeout(context.Background(), Timeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, "http://"+address, strings.NewReader(body))
	if err != nil {
		return 0, err.Error()
	}
	req.URL.Opaque = target
	resp, err := HTTPClient.Do(req)
	if err != nil {
		return 0, err.Error()
	}
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	if err != nil {
		return 0, err.Error()
	}
	return resp.StatusCode, string(data)
}

// FreePortBase reserves a range in which all ports for the given number of nodes are free, and returns its port base.
// See [porttest.Reserve].
func FreePortBase(t *testing.T, nodes int) int {
	t.Helper()
	return porttest.Reserve(t, func(base int) bool {
		return devcluster.CheckPorts(t.Context(), devcluster.Plan{Nodes: nodes, PortBase: base}.AllNodes()) == nil
	})
}
