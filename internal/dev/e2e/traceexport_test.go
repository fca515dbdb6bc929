//go:build e2e

package e2e

import (
	"encoding/hex"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// Only package main connects the exporter to a node, so this test needs the real binary.
func TestNodeExportsTraces(t *testing.T) {
	t.Parallel()
	for _, keys := range []string{"on", "default"} {
		t.Run("keys "+keys, func(t *testing.T) { checkTraceExport(t, keys) })
	}
}

func checkTraceExport(t *testing.T, keys string) {
	t.Helper()
	var mu sync.Mutex
	var received strings.Builder // Protocol Buffers hold IDs and strings verbatim
	collector := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		_, _ = io.Copy(&received, r.Body)
	}))
	defer collector.Close()
	cluster := clustertest.New(t, 1, 1)
	cluster.Redis = true
	cluster.Prefix = func(int) []string {
		return []string{"env", "-i", "OTEL_EXPORTER_OTLP_ENDPOINT=" + collector.URL, "OTEL_BSP_SCHEDULE_DELAY=20"}
	}
	n := cluster.StartFounders(map[string][]string{"on": {"--trace-export-keys=on"}}[keys]...)[0]

	const traceID, value = "the caller's ID.", "a-private-value"
	req, err := http.NewRequest(http.MethodPut, n.URL+"/v1/kv/carts/ann", strings.NewReader(value))
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("Traceparent", "00-"+hex.EncodeToString([]byte(traceID))+"-00f067aa0ba902b7-01")
	resp, err := clustertest.HTTPClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	mustSend(t, http.MethodGet, n.Listen, "/v1/kv/carts/ann", "", http.StatusOK)
	clustertest.Await(t, "both traces are exported", func() bool { return n.Metric("starling_traces_exported_total") == 2 })
	hasReceived := func(text string) bool {
		mu.Lock()
		defer mu.Unlock()
		return strings.Contains(received.String(), text)
	}

	redis, err := net.Dial("tcp", n.Redis)
	if err != nil {
		t.Fatal(err)
	}
	defer redis.Close()
	for _, step := range []struct{ commands, exported string }{
		{"LPUSH jobs " + value, "LPUSH"}, {"XADD jobs * a b", "WRONGTYPE"}, {"GET a\r\nGET b\r\nGET c", "PIPELINE"},
	} {
		if _, err := io.WriteString(redis, step.commands+"\r\n"); err != nil {
			t.Fatal(err)
		}
		clustertest.Await(t, step.exported+" is exported", func() bool { return hasReceived(step.exported) })
	}
	for text, want := range map[string]bool{
		traceID: true, "PUT /kv/": true, "GET /kv/": true, "sync": true, "url.scheme": true, value: false,
		"carts/ann": false, "starling.key": keys == "on", "jobs": keys == "on",
	} {
		if hasReceived(text) != want {
			t.Errorf("the spans contain %q: %t, want %t", text, !want, want)
		}
	}
}
