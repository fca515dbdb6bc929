package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/starling-kv/starling/node/storage/datadir"
)

// A node that is told nothing makes a cluster of its own, and is found again by
// every later start, whatever that is told.
func TestServeAlone(t *testing.T) {
	t.Chdir(t.TempDir())
	dir, err := filepath.Abs("starling-data")
	if err != nil {
		t.Fatal(err)
	}
	first, r := parseServe(t)
	if first == nil || first.Dir != dir || first.Name != hostName() || !first.Bootstrap || first.Expect != 1 || len(first.Secrets) != 1 {
		t.Fatalf("first start: %+v, %+v", first, r)
	}
	secret := filepath.Join(dir, "secret")
	if !strings.Contains(r.err, secret) {
		t.Errorf("where the secret lies is not told: %s", r.err)
	}
	if info, err := os.Stat(secret); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("secret: %v, %v", info, err)
	}
	elsewhere := writeFile(t, "node.toml", "zone = \"west\"\n")
	for _, args := range [][]string{
		nil,
		{"--config=" + elsewhere},
		{"--dir=starling-data"},
		{"--name=" + first.Name},
		{"--seeds=127.0.0.1:1"},
		{"--secret-file=" + secret},
	} {
		again, r := parseServe(t, args...)
		if again == nil || again.Dir != dir || again.Name != first.Name || !again.Secrets.Equal(first.Secrets) {
			t.Errorf("start with %q: %+v, %+v", args, again, r)
		}
	}
}

// Who was told anything of its place is to join a cluster, and makes none.
func TestServeMakesNoClusterOfItsOwn(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, args := range [][]string{
		{"--name=n1"},
		{"--name="},
		{"--dir=data"},
		{"--seeds=127.0.0.1:1"},
		{"--secret-file=" + writeFile(t, "secret", testSecret)},
		{"--config=" + writeFile(t, "node.toml", "seeds = []\n")},
	} {
		if cfg, r := parseServe(t, args...); cfg != nil || r.code != ExitUsage {
			t.Errorf("%q: %+v, %+v", args, cfg, r)
		}
	}
	for _, name := range []string{"STARLING_NAME", "STARLING_DIR", "STARLING_SEEDS", "STARLING_SECRET_FILE", "STARLING_SECRET"} {
		t.Run(name, func(t *testing.T) {
			t.Setenv(name, "") // as by a file for containers whose variable is not set
			if cfg, r := parseServe(t); cfg != nil || r.code != ExitUsage {
				t.Errorf("%+v, %+v", cfg, r)
			}
		})
	}
	if entries, err := os.ReadDir("."); err != nil || len(entries) > 0 {
		t.Errorf("left behind: %v, %v", entries, err)
	}
}

// A secret that was lost is not replaced by another one: the cluster has it.
func TestServeMakesNoSecondSecret(t *testing.T) {
	t.Chdir(t.TempDir())
	d, err := datadir.OpenDir("starling-data", "n1", func() uint64 { return 7 })
	if err != nil {
		t.Fatal(err)
	}
	if err := d.BindCluster([16]byte{1}); err != nil {
		t.Fatal(err)
	}
	if err := d.Close(); err != nil {
		t.Fatal(err)
	}
	if cfg, r := parseServe(t); cfg != nil || r.code != ExitUsage || !strings.Contains(r.err, "needs the secret of its cluster") {
		t.Errorf("%+v, %+v", cfg, r)
	}
}
