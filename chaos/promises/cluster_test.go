package promises

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"
)

var size = flag.Int("size", 0, "how much work a test does, in the test's own unit; 0: skip")

// patience bounds every wait. It is far above any goal, so that a slow machine misses a goal and fails no test.
const patience = 5 * time.Minute

// program is the program under test.
var program string

// TestMain builds the program before the first line of output, from which the scorecard counts the time.
func TestMain(m *testing.M) {
	if flag.Parse(); *size == 0 {
		_, _ = fmt.Fprintln(os.Stdout, "skipped: these tests are rows of the scorecard, which make chaos ROW=n runs")
		return
	}
	dir, err := os.MkdirTemp("", "starling-promises-")
	if err != nil {
		panic(err)
	}
	defer func() { _ = os.RemoveAll(dir) }()
	program = filepath.Join(dir, "starling")
	if out, err := exec.Command("go", "build", "-o", program, "../../cmd/starling").CombinedOutput(); err != nil {
		panic(fmt.Sprintf("build the program: %v\n%s", err, out))
	}
	m.Run()
}

// node is a process of the program on loopback.
type node struct {
	t                                  *testing.T
	name, dir                          string
	listen, admin, peer, gossip, redis string
	command                            []string
	cmd                                *exec.Cmd
	ended                              chan struct{}
}

func newNode(t *testing.T, name, secret string, flags ...string) *node {
	t.Helper()
	n := &node{t: t, name: name, dir: filepath.Join(t.TempDir(), "data")}
	if err := os.WriteFile(n.dir+".secret", []byte(strings.Repeat(secret, 32)), 0o600); err != nil {
		t.Fatal(err)
	}
	n.command = append([]string{
		program, "serve", "--exit-with-stdin", "--name=" + name, "--dir=" + n.dir, "--secret-file=" + n.dir + ".secret",
	}, flags...)
	for kind, address := range map[string]*string{
		"listen": &n.listen, "admin": &n.admin, "peer": &n.peer, "gossip": &n.gossip, "redis": &n.redis,
	} {
		*address = freeAddress(t)
		n.command = append(n.command, "--"+kind+"="+*address)
	}
	t.Cleanup(n.kill)
	return n
}

// nextPort stays below the ports that the kernel gives to outgoing connections, which could take that of a stopped node.
var nextPort = 32000

func freeAddress(t *testing.T) string {
	t.Helper()
	for nextPort < 32700 {
		nextPort++
		if ln, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", nextPort)); err == nil {
			defer ln.Close()
			return ln.Addr().String()
		}
	}
	t.Fatal("no free port from 32000 to 32700")
	return ""
}

func startCluster(t *testing.T, count int, flags ...string) []*node {
	t.Helper()
	all := make([]*node, count)
	for i := range all {
		all[i] = newNode(t, fmt.Sprintf("n%d", i+1), "5a", flags...)
	}
	for _, n := range all[1:] {
		n.command = append(n.command, "--seeds="+all[0].gossip)
	}
	all[0].command = append(all[0].command, "--bootstrap", fmt.Sprintf("--expect=%d", count))
	restart(all...)
	return all
}

// restart starts nodes that do not run, and waits until they take requests.
func restart(all ...*node) {
	for _, n := range all {
		n.start()
	}
	for _, n := range all {
		if !n.awaitReady() {
			n.t.Fatalf("broken: %s has ended at its start\n%s", n.name, n.log())
		}
	}
}

func (n *node) start(flags ...string) {
	n.t.Helper()
	log, err := os.Create(n.dir + ".log")
	if err != nil {
		n.t.Fatal(err)
	}
	defer log.Close()
	cmd, ended := exec.Command(n.command[0], append(n.command[1:], flags...)...), make(chan struct{})
	cmd.Stderr = log
	if _, err := cmd.StdinPipe(); err != nil { // the node ends with the test, however the test ends
		n.t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		n.t.Fatal(err)
	}
	n.cmd, n.ended = cmd, ended
	go func() {
		_ = cmd.Wait()
		close(ended)
	}()
}

func (n *node) kill() { n.end(os.Kill) }
func (n *node) stop() { n.end(os.Interrupt) }

func (n *node) end(how os.Signal) {
	if n.cmd != nil {
		_ = n.cmd.Process.Signal(how)
		<-n.ended
	}
}

func (n *node) runs() bool {
	select {
	case <-n.ended:
		return false
	default:
		return true
	}
}

// awaitReady reports false if the node has ended in place of becoming ready.
func (n *node) awaitReady() bool {
	n.t.Helper()
	await(n.t, n.name+" is ready", func() bool {
		status, _ := ask(http.MethodGet, n.listen, "/readyz", "")
		return status == http.StatusOK || !n.runs()
	})
	return n.runs()
}

// log returns the end of what the node has logged since its start.
func (n *node) log() string {
	text, _ := os.ReadFile(n.dir + ".log")
	return string(text[max(0, len(text)-4000):])
}

// metric returns the sum of all series of a metric.
func (n *node) metric(name string) (sum float64) {
	n.t.Helper()
	_, text := ask(http.MethodGet, n.admin, "/metrics", "")
	found := regexp.MustCompile(`(?m)^`+name+`(?:\{.*\})? (\S+)$`).FindAllStringSubmatch(text, -1)
	if found == nil {
		n.t.Fatalf("broken: %s has no metric %s: %.200s\n%s", n.name, name, text, n.log())
	}
	for _, m := range found {
		v, _ := strconv.ParseFloat(m[1], 64)
		sum += v
	}
	return sum
}

// await polls until the condition holds, and returns how long that took. It rests as long as
// a check took, so that a costly check leaves the processors to the nodes.
func await(t *testing.T, what string, holds func() bool) time.Duration {
	t.Helper()
	begun := time.Now()
	for {
		asked := time.Now()
		if holds() {
			return time.Since(begun)
		}
		if time.Since(begun) > patience {
			t.Fatalf("broken: waited %v in vain until %s", patience, what)
		}
		<-time.After(max(50*time.Millisecond, time.Since(asked)))
	}
}

var web = &http.Client{Timeout: patience, Transport: &http.Transport{MaxIdleConnsPerHost: 64, DisableCompression: true}}

// ask sends the target as it is written. Status 0 means no answer, and comes with the error as its text.
func ask(method, address, target, body string) (status int, text string) {
	r, err := http.NewRequestWithContext(context.Background(), method, "http://"+address, strings.NewReader(body))
	if err != nil {
		return 0, err.Error()
	}
	r.URL.Opaque = target
	answer, err := web.Do(r)
	if err != nil {
		return 0, err.Error()
	}
	defer answer.Body.Close()
	var b bytes.Buffer
	if _, err := io.Copy(&b, answer.Body); err != nil {
		return 0, err.Error()
	}
	return answer.StatusCode, b.String()
}

// goalf reports a goal that was missed.
func goalf(t *testing.T, met bool, format string, args ...any) {
	t.Helper()
	if !met {
		t.Logf("missed: "+format, args...)
	}
}
