//go:build e2e

package chaos

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/setting"
)

// TestUpgradeDeclaresNewSettings ensures that doctor --rollback knows every setting on which the previous release would exit.
func TestUpgradeDeclaresNewSettings(t *testing.T) {
	help, err := exec.CommandContext(t.Context(), findPreviousRelease(t), "serve", "--help").Output()
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range setting.All {
		if isKnown := regexp.MustCompile(`(?m)^ {2,6}--` + d.Name + `[= ]`).Match(help); isKnown == d.IsNew() {
			t.Errorf("%s (known to the previous release: %v) has the wrong Since: correct it in internal/setting", d.Name, isKnown)
		}
	}
}

// clearRollbackBlockers expects so many blockers, and passes the doctor's command for each of them to a shell.
func (s *standbySite) clearRollbackBlockers(count int) {
	s.T.Helper()
	var found []struct {
		Command string `json:"command"`
	}
	out, err := s.tryCommand("doctor --rollback -o json")
	if err == nil || strings.Count(out, `"FAIL"`) != count {
		s.T.Fatalf("broken: the doctor does not fail with %d blockers: %v\n%s", count, err, out)
	}
	s.check(json.NewDecoder(strings.NewReader(out)).Decode(&found))
	text, _ := s.tryCommand("doctor --rollback")
	s.T.Log("\n" + text)
	for _, f := range found[:count] {
		out, err := s.Run("env", "STARLING_ENDPOINT="+s.nodes[0].URL, "STARLING_SECRET_FILE="+s.DataDir("secret"),
			"sh", "-c", `starling() { "$0" "$@"; }; `+f.Command, clustertest.Binary)
		if err != nil || !strings.Contains(text, f.Command) {
			s.T.Fatalf("broken: the command %q fails, or is missing from the text: %v\n%s", f.Command, err, out)
		}
	}
	s.runCommand("doctor --rollback")
}

func (s *standbySite) writeConfig(n *clustertest.Node, text string) {
	path := s.DataDir(n.Name + "'s settings.toml")
	s.check(os.WriteFile(path, []byte(text), 0o600))
	n.Flags = append(n.Flags, "--config="+path)
}

// TestUpgradeRollbackByDoctor uses the features that the previous release lacks, does what the doctor says, and rolls back.
func TestUpgradeRollbackByDoctor(t *testing.T) {
	t.Parallel()
	previous, model := findPreviousRelease(t), make(bucketModel)
	east := &linkSite{standbySite: newStandbySite(t, founders, longTimeout, "--partitions=16"), name: "east"}
	for _, n := range east.nodes {
		east.writeConfig(n, fmt.Sprintf("redis-mode = 'standalone'\nredis-sentinel = %q\n  'trace-export-rate'=100\n", n.SentinelAddress()))
	}
	clustertest.StartAll(east.nodes...)
	west := startLinkSite(t, "west", 1, "--default-n=1")
	east.runCommand("bucket set " + linkedBucket + " --quota 1GB")
	west.joinBucket(east)
	east.putKeys(model, "east", 100)
	east.runCommand("token create --role read --label checkout")
	requireReply(t, east.connectRedis(0, 0), 2, "RPUSH", "jobs", "2", "1")
	requireReply(t, east.connectRedis(0, 0), 2, "SORT", "jobs", "STORE", "sorted")
	repository := east.DataDir("repository")
	east.runCommand("backup create --with-tokens " + repository)
	stopFollower := east.startFollower(repository + " --every=1s")
	east.awaitOutput("doctor --rollback", "continuous backup")
	east.expectOutput("doctor --rollback", "has a quota")

	last := east.nodes[founders-1]
	last.Stop()
	east.expectOutput("doctor --rollback", "FAIL  "+last.Name+" could not be checked")
	east.Program = previous
	expectRefusedStart(last, "unknown key")
	expectRefusedStart(last, "from a later release", "--config="+os.DevNull, "--redis-mode=standalone")
	east.Program = clustertest.Binary
	clustertest.StartAll(last)
	awaitStable(east.nodes)

	west.putKeys(model, "west", 100)
	west.deleteKeys(model, "west", 10)
	east.clearRollbackBlockers(1 + 2*founders)
	mixed := &mixedCluster{Cluster: east.Cluster, nodes: east.nodes}
	for _, n := range east.nodes {
		mixed.restartAs(previous, n)
		east.runCommand("doctor --rollback")
	}
	checkExports(model, east, west)
	requireReply(t, east.connectRedis(0, 0), []string{"1", "2"}, "LRANGE", "sorted", 0, -1)
	stopFollower(os.Interrupt)
	if out, err := east.Run(previous, "backup", "verify", repository); err != nil {
		t.Errorf("broken: the previous release cannot read the follower's backup: %v\n%s", err, out)
	}
}

// TestUpgradeRollbackOfStandby checks that a standby follows the previous release, and can return to it only after its promotion.
func TestUpgradeRollbackOfStandby(t *testing.T) {
	t.Parallel()
	previous := findPreviousRelease(t)
	primary, s := newStandbySite(t, 1, "--partitions=16", "--default-n=1"), newStandbySite(t, 1, "--partitions=16", "--default-n=1")
	primary.Program = previous
	clustertest.StartAll(primary.nodes...)
	primary.runCommand("put carts/ann milk")
	primary.runCommand("backup create " + s.DataDir("repository"))

	s.writeConfig(s.nodes[0], fmt.Sprintf("standby = %q\nstandby-addressing-style = 'path'\n", s.DataDir("repository")))
	s.nodes[0].Start()
	s.awaitOutput("doctor --rollback", "is a standby")
	s.awaitOutput("standby status", "following")
	s.runCommand("standby promote --yes --force")
	s.clearRollbackBlockers(2)
	s.Program = previous
	s.nodes[0].Restart()
	s.expectOutput("get carts/ann", "milk")
}
