package node

import (
	"bytes"
	"strings"
	"testing"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
)

// Preflight detects whether the seeds share the node's secret, and leaves no trace in their membership.
func TestPreflightChecksSeeds(t *testing.T) {
	t.Parallel()
	n := startNode(t, testConfig(t, 0, 1, nil))
	waitReady(t, n)
	cfg := testConfig(t, 1, 1, []string{n.gossip.Address()})
	find := func(text string) (doctor.Finding, bool) {
		t.Helper()
		found := Preflight(t.Context(), cfg, zap.NewNop())
		for _, f := range found {
			if strings.Contains(f.Text, text) {
				return f, true
			}
		}
		t.Errorf("%v, want %q", found, text)
		return doctor.Finding{}, false
	}
	if f, ok := find("seeds that respond: " + cfg.Seeds[0]); ok && f.Level != doctor.OK {
		t.Errorf("%v", f)
	}
	cfg.Secrets = secret.Set{bytes.Repeat([]byte{8}, 32)}
	if f, ok := find(cfg.Seeds[0] + " accepts TCP connections but does not respond over UDP"); ok && f.Level != doctor.Fail {
		t.Errorf("%v", f)
	}
	if peers := n.gossip.Peers(); len(peers) != 1 {
		t.Errorf("the seed has registered other nodes: %v", peers)
	}
	for reason, refused := range n.gossip.Stats().Refused {
		if refused > 0 {
			t.Errorf("the seed refused a node: %v", reason)
		}
	}
}
