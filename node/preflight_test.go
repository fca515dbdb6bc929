package node

import (
	"bytes"
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
)

func TestPreflightRefusesBootstrapWithSeeds(t *testing.T) {
	t.Parallel()
	seed := startNode(t, testConfig(t, 0, 1, nil))
	cfg := testConfig(t, 0, 1, []string{seed.gossip.Address()})
	if found := fmt.Sprint(Preflight(t.Context(), cfg, zap.NewNop())); !strings.Contains(found, "cannot start: bootstrap with seeds") {
		t.Errorf("got %s, want the refusal", found)
	}
}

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

// The engine changes its files in place, so a copy that was made with cp -al would not survive a start of the original.
func TestHardLinksAreRefused(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t, 0, 1, nil)
	startAndStop := func() error {
		t.Helper()
		n, err := Start(t.Context(), cfg, zap.NewNop())
		if err != nil {
			return err
		}
		waitReady(t, n)
		return n.Close()
	}
	manifest, link := filepath.Join(cfg.Dir, "engine", "MANIFEST"), filepath.Join(t.TempDir(), "MANIFEST")
	if err := cmp.Or(startAndStop(), os.Link(manifest, link)); err != nil {
		t.Fatal(err)
	}
	if found := fmt.Sprint(Preflight(t.Context(), cfg, zap.NewNop())); !strings.Contains(found, manifest+" has a hard link") {
		t.Errorf("the doctor does not name the link: %s", found)
	}
	if err := startAndStop(); !strings.Contains(fmt.Sprint(err), manifest+" has a hard link") {
		t.Errorf("got %v, want a refusal that names the link", err)
	}
	if err := cmp.Or(os.Remove(link), startAndStop()); err != nil {
		t.Errorf("the remedy does not work: %v", err)
	}
}
