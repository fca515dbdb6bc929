//go:build e2e

package chaos

import (
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// TestLostFiles removes the write-ahead log of one running node, and the whole directory of another.
func TestLostFiles(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, founders, founders)
	nodes := c.StartFounders("--partitions=64")
	n1, n2, n3 := nodes[0], nodes[1], nodes[2]
	w := &rawClient{t: t, nodes: c.Endpoints()[:1], http: &http.Client{Timeout: 5 * time.Second}}
	w.mustSend(http.MethodPut, "/kv/carts/ann?w=3", "milk")
	c.MustCLI(n1.URL, "cluster", "ok-to-stop", n1.Name, "--wait=30s")

	logs, _ := filepath.Glob(filepath.Join(n2.DataDir(), "engine", "*.mem"))
	if err := os.Remove(logs[0]); err != nil {
		t.Fatal(err)
	}
	for _, command := range []string{"cluster ok-to-stop n1", "doctor"} {
		if out, err := c.CLI(n1.URL, strings.Fields(command)...); err == nil || !strings.Contains(out, ".mem is missing") {
			t.Errorf("starling %s: %v: %s", command, err, out)
		}
	}
	w.mustSend(http.MethodPut, "/kv/carts/bob", "eggs")

	if err := os.RemoveAll(n3.DataDir()); err != nil {
		t.Fatal(err)
	}
	clustertest.Await(t, "n3 is not ready", func() bool {
		status, _ := clustertest.Send(http.MethodGet, n3.Listen, "/readyz", "")
		return status == http.StatusServiceUnavailable
	})
	for _, n := range nodes {
		if status, _ := clustertest.Send(http.MethodPut, n.Listen, "/v1/kv/carts/eve", "tea"); status < http.StatusInternalServerError {
			t.Errorf("a write through %s got status %d", n.Name, status)
		}
	}

	n2.Kill()
	n3.Kill()
	n2.Start()
	n3.Start("--rejoin-empty")
	n2.AwaitReady()
	n3.AwaitReady()
	c.MustCLI(n1.URL, "cluster", "ok-to-stop", n1.Name, "--wait=60s")
	n1.Kill()
	for key, want := range map[string]string{"ann": "milk", "bob": "eggs"} {
		if status, got := clustertest.Send(http.MethodGet, n2.Listen, "/v1/kv/carts/"+key, ""); got != want {
			t.Errorf("%s without the intact node: %d %s", key, status, got)
		}
	}
}
