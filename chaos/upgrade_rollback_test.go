//go:build e2e

package chaos

import (
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/setting"
)

// TestUpgradeGuideNamesNewSettings ensures that the steps of a rollback name every setting on which the previous release would exit.
func TestUpgradeGuideNamesNewSettings(t *testing.T) {
	guide, err := os.ReadFile("../docs/upgrading.md")
	if err != nil {
		t.Fatal(err)
	}
	_, steps, _ := strings.Cut(string(guide), "\n## Rolling back\n")
	help, err := exec.CommandContext(t.Context(), findPreviousRelease(t), "serve", "--help").Output()
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range setting.All {
		if !regexp.MustCompile(`(?m)^ {2,6}--`+d.Name+`[= ]`).Match(help) && !strings.Contains(steps, "`"+d.Name+"`") {
			t.Errorf("the previous release lacks %s: tell operators to remove it in docs/upgrading.md, under Rolling back", d.Name)
		}
	}
}

func (s *standbySite) writeConfig(n *clustertest.Node, text string) {
	path := s.DataDir(n.Name + "'s settings.toml")
	s.check(os.WriteFile(path, []byte(text), 0o600))
	n.Flags = append(n.Flags, "--config="+path)
}

// TestUpgradeRollbackByDoctor rolls back a cluster with a link, a quota and a continuous backup, none of which the doctor objects to.
// The link must then work between the two releases.
func TestUpgradeRollbackByDoctor(t *testing.T) {
	t.Parallel()
	previous, model := findPreviousRelease(t), make(bucketModel)
	east := &linkSite{standbySite: newStandbySite(t, founders, longTimeout, "--partitions=16"), name: "east"}
	for _, n := range east.nodes {
		east.writeConfig(n, fmt.Sprintf("redis-mode = 'standalone'\nredis-sentinel = %q\n  'trace-export-keys'='off'\n", n.SentinelAddress()))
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

	last := east.nodes[founders-1]
	last.Stop()
	east.expectOutput("doctor --rollback", "FAIL  "+last.Name+" could not be checked")
	clustertest.StartAll(last)
	awaitStable(east.nodes)

	west.putKeys(model, "west", 100)
	west.deleteKeys(model, "west", 10)
	east.expectOutput("doctor --rollback", "nothing on the nodes blocks")
	mixed := &mixedCluster{Cluster: east.Cluster, nodes: east.nodes}
	for _, n := range east.nodes {
		mixed.restartAs(previous, n)
		east.runCommand("doctor --rollback")
	}
	exchangeKeys(model, east, west)
	requireReply(t, east.connectRedis(0, 0), []string{"1", "2"}, "LRANGE", "sorted", 0, -1)
	stopFollower(os.Interrupt)
	if out, err := east.Run(previous, "backup", "verify", repository, "--at=latest"); err != nil {
		t.Errorf("broken: the previous release cannot read the follower's restore points: %v\n%s", err, out)
	}
}

// exchangeKeys writes and deletes keys in each cluster, and checks that all clusters converge.
func exchangeKeys(model bucketModel, sites ...*linkSite) {
	for _, s := range sites {
		s.putKeys(model, "later-"+s.name, 20)
		s.deleteKeys(model, "later-"+s.name, 5)
	}
	for _, s := range sites {
		clustertest.Poll(func() bool { return model.compareExport(s.readOutput(0, "export "+linkedBucket)) == nil })
	}
	checkExports(model, sites...)
}

// TestUpgradeLinksWithPreviousRelease adds a link between clusters of the two releases, with each of them as the joining one.
func TestUpgradeLinksWithPreviousRelease(t *testing.T) { //nolint:tparallel // each subtest runs several processes
	t.Parallel()
	previous := findPreviousRelease(t)
	for _, older := range []string{"source", "joiner"} {
		t.Run(older, func(t *testing.T) {
			startSite := func(name string) *linkSite {
				s := &linkSite{standbySite: newStandbySite(t, 1, longTimeout, "--partitions=16", "--default-n=1"), name: name}
				if name == older {
					s.Program = previous
				}
				clustertest.StartAll(s.nodes...)
				return s
			}
			source, joiner, model := startSite("source"), startSite("joiner"), make(bucketModel)
			source.putKeys(model, "source", 20)
			joiner.joinBucket(source)
			exchangeKeys(model, source, joiner)
		})
	}
}

// TestUpgradeRollbackOfStandby checks that a standby follows the previous release, and can return to it before its promotion.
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
	s.runCommand("doctor --rollback")
	s.nodes[0].Stop()
	s.Program = previous
	s.nodes[0].Start()
	s.awaitOutput("standby status", "following")
	s.runCommand("standby promote --yes --force")
	s.expectOutput("get carts/ann", "milk")
}
