//go:build e2e

package e2e

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

const examplesPage = "docs/examples/README.md"

// TestExamples runs the commands on the page of examples while one of three nodes is down. The other two nodes are
// behind proxies that lose responses, so every example meets writes whose outcome is unknown.
func TestExamples(t *testing.T) {
	requirePrograms(t, "python3")
	python := installPythonClient(t)
	cluster := clustertest.New(t, 3, 3)
	cluster.Redis = true
	nodes := cluster.StartFounders()
	for _, name := range []string{"example-carts", "example-locks", "example-sessions", "example-registry~tag"} {
		mustSend(t, http.MethodPut, nodes[0].Admin, "/v1/buckets/"+name, `{"home": true}`, http.StatusOK) // this needs all members
	}
	clustertest.Await(t, "the unique index, which also needs all members", func() bool {
		const path = "/v1/buckets/example-registry~tag/indexes/email"
		status, _ := clustertest.Send(http.MethodPut, nodes[0].Admin, path, `{"json": "/email", "unique": true}`)
		return status == http.StatusOK
	})
	nodes[0].Kill()

	// The examples mostly wait, so they all run concurrently, regardless of the -parallel flag.
	var examples sync.WaitGroup
	for _, c := range readCommands(t, examplesPage) {
		args := strings.Fields(c.text)
		if args[0] == "python3" {
			args[0] = python
		}
		program := strings.TrimPrefix(filepath.Clean(args[len(args)-1]), "docs/examples/")
		examples.Go(func() {
			t.Run(program, func(t *testing.T) {
				var loss responseLoss
				addresses := []string{nodes[0].Listen, loss.proxyHTTP(t, nodes[1].Listen), loss.proxyHTTP(t, nodes[2].Listen)}
				if program == "go/queue" {
					addresses = []string{nodes[0].Redis, loss.proxyRedis(t, nodes[1].Redis), loss.proxyRedis(t, nodes[2].Redis)}
				}
				ctx, cancel := context.WithTimeout(t.Context(), 2*clustertest.Timeout) // includes compiling the example
				defer cancel()
				cmd := exec.CommandContext(ctx, args[0], append(args[1:], "--nodes="+strings.Join(addresses, ","))...)
				cmd.Dir, cmd.WaitDelay = root, clustertest.Timeout
				// An example may log its retries before it prints the result.
				if out, err := cmd.CombinedOutput(); err != nil || c.output == "" || !strings.HasSuffix("\n"+string(out), "\n"+c.output) {
					t.Errorf("%s:%d: %s: %v\n%s\nthe page shows:\n%s", examplesPage, c.line, c.text, err, out, c.output)
				}
				if loss.lost.Load() == 0 {
					t.Error("no response was lost, so the example's retries were not tested")
				}
			})
		})
	}
	examples.Wait()
}

// installPythonClient returns the interpreter of a new virtual environment that has the Python client.
func installPythonClient(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	python := filepath.Join(dir, "bin", "python")
	for _, args := range [][]string{{"python3", "-m", "venv", dir}, {python, "-m", "pip", "install", root + "/clients/python"}} {
		if out, err := exec.CommandContext(t.Context(), args[0], args[1:]...).CombinedOutput(); err != nil {
			t.Fatalf("%s: %v\n%s", strings.Join(args, " "), err, out)
		}
	}
	return python
}

func TestEveryExampleIsRun(t *testing.T) {
	commands := readCommands(t, examplesPage)
	programs, err := filepath.Glob(root + "/docs/examples/*/*")
	if err != nil || len(programs) == 0 {
		t.Fatalf("found no examples: %v", err)
	}
	for _, program := range programs {
		program = strings.TrimPrefix(program, root+"/")
		isRun := slices.ContainsFunc(commands, func(c pageCommand) bool { return strings.HasSuffix(c.text, program) })
		if !isRun {
			t.Errorf("%s has no command that runs %s", examplesPage, program)
		}
	}
}

// responseLoss makes proxies close the client's connection after a node has handled a write, instead of responding.
type responseLoss struct {
	seen sync.Map // write IDs and Redis commands
	lost atomic.Int32
}

// shouldLose reports true the first time that it is called with a name, so that a retry gets through.
func (l *responseLoss) shouldLose(name string) bool {
	_, seen := l.seen.LoadOrStore(name, true)
	if !seen {
		l.lost.Add(1)
	}
	return !seen
}

// proxyHTTP returns the address of a proxy that loses the first response to every write.
func (l *responseLoss) proxyHTTP(t *testing.T, node string) string {
	t.Helper()
	// With Rewrite, the proxy adds no X-Forwarded-For, which would make the node ask for a token.
	proxy := &httputil.ReverseProxy{Rewrite: func(r *httputil.ProxyRequest) { r.SetURL(&url.URL{Scheme: "http", Host: node}) }}
	proxy.Transport = clustertest.HTTPClient.Transport
	proxy.ModifyResponse = func(r *http.Response) error {
		if id := r.Request.Header.Get("X-Starling-Write-Id"); id != "" && l.shouldLose(id) {
			return errors.New("lost")
		}
		return nil
	}
	proxy.ErrorHandler = func(http.ResponseWriter, *http.Request, error) { panic(http.ErrAbortHandler) }
	routes := http.NewServeMux()
	routes.Handle("/", proxy)
	routes.Handle("/v1/cluster", http.NotFoundHandler()) // discovery would let the clients bypass the proxies
	server := httptest.NewServer(routes)
	t.Cleanup(server.Close)
	return server.Listener.Addr().String()
}

// proxyRedis returns the address of a proxy that loses the first reply to each command that changes a queue.
func (l *responseLoss) proxyRedis(t *testing.T, node string) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	var relays sync.WaitGroup
	t.Cleanup(func() { listener.Close(); relays.Wait() })
	relays.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			relays.Go(func() { l.relayRedis(client, node) })
		}
	})
	return listener.Addr().String()
}

func (l *responseLoss) relayRedis(client net.Conn, node string) {
	defer client.Close()
	server, err := net.Dial("tcp", node)
	if err != nil {
		return
	}
	var lose atomic.Bool
	var requests sync.WaitGroup
	defer requests.Wait()
	requests.Go(func() {
		defer server.Close()
		copyWhile(server, client, func(request []byte) bool {
			for _, command := range []string{"xgroup", "xadd", "xreadgroup", "sadd", "xack"} {
				if bytes.Contains(request, []byte("\n"+command+"\r")) && l.shouldLose(command) {
					lose.Store(true)
				}
			}
			return true
		})
	})
	copyWhile(client, server, func([]byte) bool { return !lose.Load() })
	client.Close()
}

// copyWhile copies data until either side fails, or until pass rejects the data that was just read.
func copyWhile(to io.Writer, from io.Reader, pass func([]byte) bool) {
	buffer := make([]byte, 4096)
	for {
		n, err := from.Read(buffer)
		if err != nil || !pass(buffer[:n]) {
			return
		}
		if _, err := to.Write(buffer[:n]); err != nil {
			return
		}
	}
}
