package admincmd

import (
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node/api/schema"
)

// The console must proxy a request with the command's credentials only if the request carries the console's
// random access key.
func TestConsoleRequiresItsKey(t *testing.T) {
	var last atomic.Pointer[http.Header]
	nodes := startAdminPorts(t, &last)
	ctx := base.WithCaller(t.Context(), base.NewCaller("st_ours"))
	p, err := (&ConsoleCmd{ClusterFlags: base.ClusterFlags{Endpoint: []base.NodeURL{base.NodeURL(nodes[0].URL)}}}).newTransport(ctx)
	if err != nil {
		t.Fatal(err)
	}
	d := newConsoleHandler(p)
	server := httptest.NewServer(d)
	defer server.Close()
	browser := server.Client()
	browser.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	get := func(path, token string) (int, string) {
		t.Helper()
		r, err := http.NewRequestWithContext(ctx, http.MethodGet, server.URL+path, http.NoBody)
		if err != nil {
			t.Fatal(err)
		}
		r.Header.Set("Cookie", "of=another port")
		r.Header.Set("Origin", server.URL)
		r.Header.Set("If-Match", "*")
		r.Header.Set("Authorization", "Bearer "+token)
		response, err := browser.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		defer response.Body.Close()
		body, err := io.ReadAll(response.Body)
		if err != nil {
			t.Fatal(err)
		}
		return response.StatusCode, string(body) + response.Header.Get("Location")
	}

	for _, token := range []string{"", "st_ours", d.key + "x"} {
		if status, body := get("/v1/cluster", token); status != http.StatusUnauthorized || strings.Contains(body, "n1") {
			t.Errorf("with %q: %d %s", token, status, body)
		}
	}
	if status, body := get("/v1/cluster", d.key); status != http.StatusOK || !strings.Contains(body, `"node":"n1"`) {
		t.Errorf("the page: %d %s", status, body)
	}
	if h := last.Load(); h.Get("Authorization") != "Bearer st_ours" || h.Get("Cookie")+h.Get("Origin") != "" || h.Get("If-Match") != "*" {
		t.Errorf("the node received the headers %v", h)
	}

	for i, want := range []int{http.StatusSeeOther, http.StatusUnauthorized} {
		if status, to := get(d.oneTimePath, ""); status != want || strings.Contains(to, d.key) != (i == 0) {
			t.Errorf("opened %d times: %d, to %s", i+1, status, to)
		}
	}

	nodes[0].Close()
	if status, body := get("/v1/cluster", d.key); status != http.StatusOK || !strings.Contains(body, `"node":"n2"`) {
		t.Errorf("after n1 stopped: %d %s", status, body)
	}
	nodes[1].Close()
	if status, body := get("/v1/cluster", d.key); status != http.StatusBadGateway || !strings.Contains(body, "does not respond") {
		t.Errorf("after all nodes stopped: %d %s", status, body)
	}
}

// startAdminPorts starts two fake admin ports, for the nodes n1 and n2, that respond to every request with
// the cluster state. They store the headers of the latest request in the argument last.
func startAdminPorts(t *testing.T, last *atomic.Pointer[http.Header]) []*httptest.Server {
	t.Helper()
	nodes := []schema.Node{{Name: "n1"}, {Name: "n2"}}
	servers := make([]*httptest.Server, len(nodes))
	for i := range nodes {
		servers[i] = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			last.Store(new(r.Header.Clone()))
			_ = json.NewEncoder(w).Encode(schema.Cluster{Node: nodes[i].Name, Nodes: nodes})
		}))
		t.Cleanup(servers[i].Close)
		nodes[i].ClientAddr = servers[i].Listener.Addr().String()
		nodes[i].AdminAddr = nodes[i].ClientAddr
	}
	return servers
}
