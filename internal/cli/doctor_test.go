package cli

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestDoctor(t *testing.T) {
	f := newFakeCluster(t, 3)
	r := starling(t, "", "doctor")
	if r.code != ExitFailure || r.err != "starling: see docs/runbook.md: disk-full, node-down, catching-up\n" {
		t.Errorf("exit %d, %q", r.code, r.err)
	}
	checkGolden(t, "doctor", r.out)
	if r := starling(t, "", "doctor", "-o", "json"); r.code != ExitFailure || !strings.Contains(r.out,
		`{"level":"FAIL","text":"n3 is down","remedy":"start it; or, if its disk is lost: starling cluster remove n3","runbook":"node-down"}`) {
		t.Errorf("as JSON: %+v", r)
	}
	for _, n := range f.nodes {
		n.Close()
	}
	if r := starling(t, "", "doctor"); r.code != ExitNoResponse {
		t.Errorf("without a node: %+v", r)
	}
	if r := starling(t, "", "doctor", "--config", "node.toml"); r.code != ExitUsage {
		t.Errorf("a configuration without --before-start: %+v", r)
	}
}

// TestBeforeStart has one thing wrong at a time. Nothing is written.
func TestBeforeStart(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = taken.Close() }()
	secretFile, foreign := writeFile(t, "secret", testSecret), writeFile(t, "letter", "dear Ann")
	dir := filepath.Join(t.TempDir(), "n1", "data")
	for _, c := range []struct {
		change string // more lines of the file
		code   int
		says   string
	}{
		{"", 0, "ok    seeds where no node runs yet: 127.0.0.1:1\n"},
		{"names = \"n1\"", 1, `FAIL  the node cannot start: `},
		{"listen = \"" + taken.Addr().String() + "\"", 1, "address already in use"},
		{"tls-cert = \"" + foreign + "\"\ntls-key = \"" + foreign + "\"", 1, "are no certificate and its key"},
		{"dir = \"" + filepath.Dir(foreign) + "\"", 1, "choose an empty directory"},
		{"min-free = \"900TB\"", 1, "FAIL  "},
		{"memory-limit = \"900TB\"", 1, "WARN  memory-limit is more than the machine has"},
	} {
		settings := map[string]string{
			"name": "n1", "dir": dir, "secret-file": secretFile, "listen": "127.0.0.1:0", "admin": "127.0.0.1:0",
			"peer": "127.0.0.1:0", "gossip": "127.0.0.1:0",
		}
		lines := []string{`seeds = ["127.0.0.1:1"]`, c.change}
		for key, value := range settings {
			if !strings.Contains(c.change, key+" = ") {
				lines = append(lines, fmt.Sprintf("%s = %q", key, value))
			}
		}
		r := starling(t, "", "doctor", "--before-start", "--config", writeFile(t, "node.toml", strings.Join(lines, "\n")+"\n"))
		if r.code != c.code || !strings.Contains(r.out, c.says) || c.code == 0 && strings.Contains(r.out, "WARN") {
			t.Errorf("%s: %+v, want %d and %q", c.change, r, c.code, c.says)
		}
	}
	if _, err := os.Stat(filepath.Dir(dir)); !os.IsNotExist(err) {
		t.Errorf("the directory was made: %v", err)
	}
}
