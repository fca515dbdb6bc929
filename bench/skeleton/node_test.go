package skeleton

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"
)

// Two fasthttp goroutines outlive the tests: the worker pool notices a shutdown only every ten seconds, and
// the updater of the Date header never exits.
func TestMain(m *testing.M) {
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("github.com/valyala/fasthttp.(*workerPool).Start.func2"),
		goleak.IgnoreAnyFunction("github.com/valyala/fasthttp.updateServerDate.func1"))
}

func listen(t *testing.T) net.Listener {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	return l
}

type testCluster struct {
	nodes   []*Node
	clients []string
	stop    context.CancelFunc
	ended   []chan error
}

func startCluster(t *testing.T) *testCluster {
	t.Helper()
	ctx, stop := context.WithCancel(t.Context())
	c := &testCluster{stop: stop}
	peers := make([]net.Listener, 0, replicas)
	for range replicas {
		peers = append(peers, listen(t))
	}
	for i, peer := range peers {
		var others []string
		for j, other := range peers {
			if j != i {
				others = append(others, other.Addr().String())
			}
		}
		client := listen(t)
		n, err := New(Config{Client: client, Peer: peer, Others: others, Dir: t.TempDir()})
		if err != nil {
			t.Fatal(err)
		}
		ended := make(chan error, 1)
		go func() { ended <- n.Run(ctx) }()
		c.nodes, c.ended = append(c.nodes, n), append(c.ended, ended)
		c.clients = append(c.clients, "http://"+client.Addr().String())
	}
	waitFor(t, "ready", func() bool { return !slices.ContainsFunc(c.nodes, func(n *Node) bool { return !n.Ready() }) })
	return c
}

// waitFor polls a condition in real time, because these tests use real disks and sockets.
func waitFor(t *testing.T, what string, is func() bool) {
	t.Helper()
	for deadline := time.Now().Add(10 * time.Second); !is(); <-time.After(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("timed out waiting for: " + what)
		}
	}
}

func (c *testCluster) close(t *testing.T) {
	t.Helper()
	http.DefaultClient.CloseIdleConnections()
	c.stop()
	for _, ended := range c.ended {
		if err := <-ended; err != nil {
			t.Error(err)
		}
	}
}

func sendRequest(t *testing.T, method, url, body string) (int, string) {
	t.Helper()
	req, err := http.NewRequest(method, url, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return resp.StatusCode, string(b)
}

// Every write reaches all replicas, and can be read through every node.
func TestThreeNodes(t *testing.T) {
	c := startCluster(t)
	defer c.close(t)
	var writers sync.WaitGroup
	const each = 50
	for w := range 6 {
		writers.Go(func() {
			for i := range each {
				url := fmt.Sprintf("%s%s%d-%d?sync=%v", c.clients[w%3], prefix, w, i, i%2 == 0)
				if status, _ := sendRequest(t, http.MethodPut, url, strings.Repeat("v", i)); status != http.StatusNoContent {
					t.Errorf("PUT: %d", status)
				}
			}
		})
	}
	writers.Wait()
	// The third replica may still lack the write, but a read of two replicas overlaps the two that have it.
	for _, client := range c.clients {
		if status, body := sendRequest(t, http.MethodGet, client+prefix+"1-7", ""); status != http.StatusOK || body != "vvvvvvv" {
			t.Errorf("GET: %d %q", status, body)
		}
	}
	for _, n := range c.nodes {
		for w := range 6 {
			for i := range each {
				key := fmt.Sprintf("%d-%d", w, i)
				waitFor(t, key+" on all replicas", func() bool {
					value, err := n.store.get([]byte(key))
					return err == nil && len(value) == stampSize+i
				})
			}
		}
	}
}

// A read must return the value with the later timestamp, whichever replica holds it.
func TestReadsTakeTheLatest(t *testing.T) {
	c := startCluster(t)
	defer c.close(t)
	for i, value := range []string{"00000001old", "00000002new", "00000002new"} {
		done := make(chan struct{})
		c.nodes[i].store.put(update{key: []byte("k"), value: []byte(value), done: func() { close(done) }})
		<-done
	}
	for range 4 { // repeat, so that each node reads from both of its peers
		for _, client := range c.clients {
			if status, body := sendRequest(t, http.MethodGet, client+prefix+"k", ""); status != http.StatusOK || body != "new" {
				t.Errorf("GET: %d %q", status, body)
			}
		}
	}
}

func TestRefusals(t *testing.T) {
	c := startCluster(t)
	defer c.close(t)
	for _, tt := range []struct {
		method, path, body string
		status             int
	}{
		{http.MethodGet, prefix + "nobody", "", http.StatusNotFound},
		{http.MethodGet, "/elsewhere", "", http.StatusNotFound},
		{http.MethodPut, prefix + "large", strings.Repeat("v", maxValue+1), http.StatusBadRequest},
	} {
		if status, _ := sendRequest(t, tt.method, c.clients[1]+tt.path, tt.body); status != tt.status {
			t.Errorf("%s %s: %d", tt.method, tt.path, status)
		}
	}
}

// A node that loses its connection to another one exits with an error.
func TestLostLink(t *testing.T) {
	c := startCluster(t)
	defer c.stop()
	_ = c.nodes[0].peers[0].conn.Close()
	for _, ended := range c.ended {
		if err := <-ended; err == nil {
			t.Error("a node ended without an error")
		}
	}
}

func TestBadConfig(t *testing.T) {
	if _, err := New(Config{Others: []string{"one"}}); err == nil {
		t.Error("New accepted a config with only one peer")
	}
}

func TestEcho(t *testing.T) {
	l, server := listen(t), NewEcho()
	ended := make(chan error, 1)
	go func() { ended <- server.Serve(l) }()
	url := "http://" + l.Addr().String() + prefix
	if status, _ := sendRequest(t, http.MethodPut, url+"k1", "value"); status != http.StatusNoContent {
		t.Errorf("PUT: %d", status)
	}
	if status, body := sendRequest(t, http.MethodGet, url+"k1", ""); status != http.StatusOK || len(body) != echoSmall {
		t.Errorf("GET: %d, %d bytes", status, len(body))
	}
	if status, body := sendRequest(t, http.MethodGet, url+"l1", ""); status != http.StatusOK || len(body) != echoLarge {
		t.Errorf("GET of a large value: %d, %d bytes", status, len(body))
	}
	http.DefaultClient.CloseIdleConnections()
	if err := server.Shutdown(); err != nil {
		t.Error(err)
	}
	if err := <-ended; err != nil {
		t.Error(err)
	}
}
