//go:build e2e

package chaos

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// listUpgradeCommands returns the commands that the doctor suggests before the upgrade.
func (s *standbySite) listUpgradeCommands() (commands []string) {
	out, _ := s.tryCommand("doctor -o json --scan-time=1m")
	var found []struct {
		Command string `json:"command"`
	}
	if err := json.NewDecoder(strings.NewReader(out)).Decode(&found); err != nil {
		s.T.Fatalf("%v: %s", err, out)
	}
	for _, f := range found {
		if f.Command != "" {
			commands = append(commands, f.Command)
		}
	}
	return commands
}

// TestUpgradeDoctorRemedies runs the doctor's commands as printed. The upgraded nodes must then serve what they would have refused.
func TestUpgradeDoctorRemedies(t *testing.T) {
	t.Parallel()
	s := newStandbySite(t, founders, longTimeout, "--partitions=16", "--redis-r=all")
	s.Program = findPreviousRelease(t)
	clustertest.StartAll(s.nodes...)
	awaitStable(s.nodes)
	first := s.nodes[0]
	s.runCommand("bucket set redis-1 --policy=lww")
	for db := range 2 {
		requireReply(t, s.connectRedis(0, db), "OK", "MSET", "a", "1", "b", "2")
		requireReply(t, s.connectRedis(0, db), 1, "SADD", "set", "x")
	}
	s.runCommand("put lists/ann milk --n=1")
	clustertest.Send(http.MethodPut, first.Listen, "/v1/kv/lists/bob?n=2", "tea")
	s.expectOutput("doctor --scan-time=1m", "bucket lists has keys with n=1 instead of 3, such as lists/ann")
	s.expectOutput("doctor --scan-time=1ns", "starling doctor --scan-time 24h")

	var ran []string
	for commands := s.listUpgradeCommands(); len(commands) > 0; commands = s.listUpgradeCommands() {
		if slices.Contains(ran, commands[0]) {
			t.Fatalf("the doctor repeats a remedy: %q", append(ran, commands[0]))
		}
		ran = append(ran, commands[0])
		script := fmt.Sprintf(`starling() { %q "$@"; }; set -o pipefail; %s`, clustertest.Binary, commands[0])
		script = strings.ReplaceAll(script, "--with-keys", "--with-keys --yes") // there is no terminal for the confirmation
		if out, err := s.Run("env", "STARLING_ENDPOINT="+first.Listen, "bash", "-c", script); err != nil {
			t.Fatalf("%s: %v\n%s", commands[0], err, out)
		}
	}

	mixed := &mixedCluster{Cluster: s.Cluster, nodes: s.nodes}
	for _, n := range s.nodes {
		n.Flags = slices.DeleteFunc(slices.Clone(n.Flags), func(flag string) bool { return flag == "--redis-r=all" })
		mixed.restartAs(clustertest.Binary, n)
	}
	for db := range 2 {
		requireReply(t, s.connectRedis(0, db), []string{"1", "2"}, "MGET", "a", "b")
		requireReply(t, s.connectRedis(0, db), "x", "SPOP", "set")
		s.expectOutput(fmt.Sprintf("bucket show redis-%d~one -o json", db), `"r":"all"`)
	}
	s.expectOutput("get lists/ann --n=3 --r=all", "milk")
	s.expectOutput("get lists/bob", "tea")
}

// TestUpgradeDoctorChecksRunningNode covers the settings and files with which a node runs, but would not restart after the upgrade.
func TestUpgradeDoctorChecksRunningNode(t *testing.T) {
	t.Parallel()
	s := newStandbySite(t, 1, "--partitions=16", "--default-n=1")
	s.Program = findPreviousRelease(t)
	clustertest.StartAll(s.nodes...)
	n, config := s.nodes[0], s.DataDir("node.toml")
	check := func(settings, want string) {
		t.Helper()
		text := fmt.Sprintf("name = %q\ndir = %q\nsecret-file = %q\n%s\n", n.Name, s.DataDir(n.Name), s.DataDir("secret"), settings)
		s.check(os.WriteFile(config, []byte(text), 0o600))
		out, _ := s.tryCommand("doctor --config=" + config)
		if !strings.Contains(out, want) || strings.Contains(out, "would not start") != strings.Contains(want, "would not start") {
			t.Errorf("with %q, the doctor does not say just %q:\n%s", settings, want, out)
		}
	}
	check("", "1 of 1 copies")
	check("weight = 0", "would not start here: --weight must be at least 1")
	check("default-w = 4", "would not start here: default-r=quorum and default-w=4")
	check("redis-n = 1", `unknown key "redis-n"`)
	check("access = 'open'\nredis = '127.0.0.1:6379'", "lets other machines use the Redis port")
	manifest := filepath.Join(s.DataDir(n.Name), "engine", "MANIFEST")
	s.check(os.Link(manifest, s.DataDir("copy")))
	check("", "would not start here: "+manifest+" has a hard link")
}
