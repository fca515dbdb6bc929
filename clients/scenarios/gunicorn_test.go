//go:build clients

package scenarios

import (
	"fmt"
	"net/http"
	"strconv"
	"sync"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// checkGunicorn runs workers with threads that all inherit one Python client. Shared connections would mix up their values, and
// shared write IDs would lose increments.
func checkGunicorn(t *testing.T, node string) {
	t.Helper()
	const users, requests = 8, 10
	socket, address := openSocket(t)
	startServer(t, socket, "STARLING_ENDPOINT="+node, python, "-m", "gunicorn", "--preload", "--workers=4", "--threads=2",
		"--bind=fd://3", "--no-control-socket", "--graceful-timeout=1", "--log-level=warning", "--chdir=../python/tests", "webapp")
	var running sync.WaitGroup
	for user := range users {
		running.Go(func() {
			for i := range requests {
				key := fmt.Sprintf("user%d-%d", user, i)
				if status, value := clustertest.Send(http.MethodGet, address, "/"+key, ""); value != key {
					t.Errorf("%s: status %d: %s", key, status, value)
					return
				}
			}
		})
	}
	running.Wait()
	if got := mustSend(t, http.MethodGet, node, "/v1/kv/gunicorn/requests", ""); got != strconv.Itoa(users*requests) {
		t.Errorf("the counter is %s after %d requests", got, users*requests)
	}
}
