//go:build e2e

package e2e

import (
	"os"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// root is the root of the repository.
const root = "../../.."

func TestMain(m *testing.M) { os.Exit(clustertest.Main(m, root)) }

// mustSend sends an HTTP request and returns the response body. It fails the test if the status is not wantStatus.
func mustSend(t *testing.T, method, address, target, body string, wantStatus int) string {
	t.Helper()
	status, text := clustertest.Send(method, address, target, body)
	if status != wantStatus {
		t.Fatalf("%s %s: status %d, want %d: %.200s", method, target, status, wantStatus, text)
	}
	return text
}
