//go:build clients

package scenarios

import (
	"bufio"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/kv"
)

// TestNginxLeavesPausedNode follows the manual's steps, and uses a client that knows only one proxy and never retries.
func TestNginxLeavesPausedNode(t *testing.T) {
	cluster := clustertest.New(t, 3, 3)
	nodes := cluster.StartFounders("--partitions=16", "--durability=async", "--allowed-hosts=db.example.com", "--timeout=1m")
	local := nodes[0]
	proxy := startFailoverProxy(t, cluster, nodes)

	// The proxy is on the node's machine, but its clients may be anywhere. Release 0.8 trusts them all the same.
	if !runsPreviousRelease(t, local.Listen) {
		proxy.expect(t, "GET /v1/kv/b/visits", "", http.StatusUnauthorized)
	}
	cluster.MustCLI(local.Listen, "access", "open", "--secret-file="+filepath.Join(cluster.Dir, "secret"))

	// This poll outlasts the probe's timeout, as any slow request may.
	proxy.expect(t, "GET /v1/watch/quiet?from=now&wait=2s", "", http.StatusOK)

	pauseNode(t, local)
	// These writes have no ID, so each would count twice if it also reached the paused node.
	for range 3 {
		proxy.expect(t, "POST /v1/counter/b/visits", `{"add": 1}`, http.StatusOK)
	}
	proxy.expect(t, "PUT /v1/kv/b/a%2F..%2Fb", "once", http.StatusNoContent)
	large := strings.Repeat("large", 500_000)
	proxy.expect(t, "PUT /v1/kv/b/large", large, http.StatusNoContent)
	if proxy.expect(t, "GET /v1/kv/b/large", "", http.StatusOK) != large {
		t.Error("the large value has changed")
	}
	proxy.expect(t, "GET /v1/watch/quiet?from=now&wait=2s", "", http.StatusOK)
	proxy.awaitEvent(t, "/v1/watch/b?prefix=visits", `"visits"`)

	local.Signal(syscall.SIGCONT)
	clustertest.Await(t, "nginx returns to its own node", func() bool { return proxy.findServingNode(t) == local.Name })
	if got := proxy.expect(t, "GET /v1/kv/b/visits?r=all", "", http.StatusOK); got != "3" {
		t.Errorf("the counter is %s after 3 increments", got)
	}
	proxy.expect(t, "GET /v1/kv/b/a%2F..%2Fb?r=all", "", http.StatusOK) // siblings would give 300

	local.Kill()
	proxy.expect(t, "DELETE /v1/kv/b/large?overwrite=true", "", http.StatusNoContent)
	proxy.expect(t, "GET /v1/ok-to-stop", "", http.StatusBadGateway)
}

func TestNginxLeavesCutOffNode(t *testing.T) {
	cluster, faults := clustertest.New(t, 3, 3), filepath.Join(t.TempDir(), "faults.json")
	nodes := cluster.StartFounders("--partitions=16", "--durability=async", "--allowed-hosts=db.example.com", "--access=open",
		"--timeout=1m", "--dev-faults="+faults)
	local := nodes[0]
	proxy := startFailoverProxy(t, cluster, nodes)
	proxy.expect(t, "PUT /v1/kv/b/visits?w=all", "1", http.StatusNoContent)

	writeFile(t, faults, fmt.Sprintf(`{"by_address": {%q: {"side": 1}, %q: {"side": 1}}}`, local.Peer, local.Gossip))
	clustertest.Await(t, "the node notices the network partition", func() bool {
		status, _ := clustertest.Send(http.MethodGet, local.Listen, "/v1/readyz", "")
		return status == http.StatusServiceUnavailable
	})
	for range 4 {
		proxy.expect(t, "GET /v1/kv/b/visits", "", http.StatusOK)
	}

	writeFile(t, faults, "{}")
	clustertest.Await(t, "nginx returns to its own node", func() bool {
		var state struct{ Node string }
		return decodeJSON(proxy.expect(t, "GET /v1/cluster", "", http.StatusOK), &state) == nil && state.Node == local.Name
	})
}

// With its default buffers, nginx takes large response headers for a failure of the node.
func TestNginxPassesLargeMetadata(t *testing.T) {
	node := clustertest.New(t, 1, 1).StartFounders("--partitions=16", "--durability=async")[0]
	if runsPreviousRelease(t, node.Listen) {
		t.Skip("release 0.8 sends all metadata in headers")
	}
	address := startNginx(t, `server {
		listen 443;
		location / { proxy_http_version 1.1; proxy_pass http://192.0.2.1:8701; }
	}`, node.Listen)
	c, err := client.New([]string{address}, client.Config{Discovery: client.DiscoveryOff})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	key, note := kv.Key{Bucket: "b", Name: "k"}, strings.Repeat("x", 5000)
	value := client.Value{Data: []byte("v"), Meta: map[string]string{"note": note}}
	if _, err := c.Put(t.Context(), key, value, client.Write{Blind: true}); err != nil {
		t.Fatal(err)
	}
	if got, err := c.Head(t.Context(), key, client.Read{}); err != nil || got.Meta["note"] != note || got.Length != 1 || got.Checksum == "" {
		t.Errorf("got %.300s, %v", fmt.Sprint(got), err)
	}
}

// pauseNode returns when the signal has taken effect. A request that reached the node before then would wait for it.
func pauseNode(t *testing.T, node *clustertest.Node) {
	t.Helper()
	node.Signal(syscall.SIGSTOP)
	direct := http.Client{Timeout: time.Second}
	clustertest.Await(t, "the node is silent", func() bool {
		response, err := direct.Get(node.URL + "/livez")
		return err != nil || response.Body.Close() != nil
	})
}

// plainClient sends each request once, to one proxy.
type plainClient struct {
	http *http.Client
	base string
}

// startFailoverProxy runs deploy/nginx.conf for the first of three nodes.
func startFailoverProxy(t *testing.T, cluster *clustertest.Cluster, nodes []*clustertest.Node) plainClient {
	t.Helper()
	folder := writeCertificate(t)
	ca, err := cluster.Run(clustertest.Binary, "ca", "--secret-file="+filepath.Join(cluster.Dir, "secret"))
	if err != nil {
		t.Fatalf("%v\n%s", err, ca)
	}
	writeFile(t, folder+"/ca.pem", ca)
	config := strings.NewReplacer(
		"192.0.2.2:8701 down", nodes[1].Listen, "192.0.2.3:8701 down", nodes[2].Listen,
		"trusted_certificate /etc/nginx/tls/cert.pem", "trusted_certificate "+folder+"/ca.pem", "/etc/nginx/tls", folder,
	).Replace(readFile(t, "../../deploy/nginx.conf"))
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(readFile(t, folder+"/cert.pem")))
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, ForceAttemptHTTP2: true}
	address := startNginx(t, config, nodes[0].Listen)
	t.Cleanup(transport.CloseIdleConnections)
	return plainClient{http: &http.Client{Transport: transport, Timeout: clustertest.Timeout}, base: "https://" + address + "/db"}
}

// open sends a request such as "GET /path". The caller closes the response's body.
func (c plainClient) open(t *testing.T, line, body, accept string) *http.Response {
	t.Helper()
	method, target, _ := strings.Cut(line, " ")
	request, err := http.NewRequestWithContext(t.Context(), method, c.base+target, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	request.Header.Set("Accept", accept)
	response, err := c.http.Do(request)
	if err != nil {
		t.Fatal(err)
	}
	return response
}

// expect returns the body of a response that must have the given status.
func (c plainClient) expect(t *testing.T, line, body string, status int) string {
	t.Helper()
	response := c.open(t, line, body, "*/*")
	defer func() { _ = response.Body.Close() }()
	text, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode != status {
		t.Fatalf("%s: status %d, want %d: %v: %.500s", line, response.StatusCode, status, err, text)
	}
	return string(text)
}

// findServingNode traces a read, and returns the name of the node that has received it.
func (c plainClient) findServingNode(t *testing.T) string {
	t.Helper()
	response := c.open(t, "GET /v1/kv/b/visits?trace=true", "", "*/*")
	defer func() { _ = response.Body.Close() }()
	var trace struct{ Node string }
	if err := decodeJSON(c.expect(t, "GET /v1/traces/"+response.Header.Get("X-Starling-Trace"), "", http.StatusOK), &trace); err != nil {
		t.Fatal(err)
	}
	return trace.Node
}

// awaitEvent reads an event stream until a line contains the text.
func (c plainClient) awaitEvent(t *testing.T, target, text string) {
	t.Helper()
	response := c.open(t, "GET "+target, "", "text/event-stream")
	defer func() { _ = response.Body.Close() }()
	lines := bufio.NewScanner(response.Body)
	for lines.Scan() {
		if strings.Contains(lines.Text(), text) {
			return
		}
	}
	t.Fatalf("the stream has ended without %s: status %d: %v", text, response.StatusCode, lines.Err())
}
