//go:build e2e

package e2e

import (
	"maps"
	"net/http/httptest"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"filippo.io/age"

	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// A recipe is a section of one of these pages that has commands or numbered steps. If a heading follows the page's name, only the
// part of the page from that heading on counts.
var recipePages = []string{
	"backup", "restore", "operating#Moving and copying nodes", "recovery", "reference/recovery", "reference/formats",
}

// A scenario causes the failure that a recipe is for, and performs the steps that the page gives only in prose. Any commands that it
// has not run from the page run afterward. The cluster must then have the data in [rehearsal.want].
type scenario func(r *rehearsal)

// listScenarios returns the scenarios by the headings of their recipes.
func listScenarios() map[string]scenario {
	all := maps.Clone(backupScenarios)
	maps.Copy(all, recoveryScenarios)
	return all
}

func TestEveryRecipeHasScenario(t *testing.T) {
	scenarios := listScenarios()
	for heading := range readRecipes(t) {
		if scenarios[heading] == nil {
			t.Errorf("the recipe %q is not tested: add it to backupScenarios or recoveryScenarios", heading)
		}
		delete(scenarios, heading)
	}
	for heading := range scenarios {
		t.Errorf("the manual has no recipe %q: rename or remove its scenario", heading)
	}
}

// TestRecipes types the commands of each recipe, and compares the cluster's data afterward.
//
//nolint:tparallel // the recipes run together, but must not add their nodes to the load of the other parallel tests
func TestRecipes(t *testing.T) {
	requirePrograms(t, "bash", "curl", "redis-cli")
	recipes := readRecipes(t)
	for heading, play := range listScenarios() {
		t.Run(heading, func(t *testing.T) {
			t.Parallel()
			r := &rehearsal{t: t, commands: recipes[heading], examples: make(map[string]string)}
			play(r)
			r.runRest()
			r.expectData(r.want)
		})
	}
}

var (
	pageHeading   = regexp.MustCompile(`(?m)^#+ `)
	numberedStep  = regexp.MustCompile(`(?m)^\d+\. .*\n(?:\n?   .*\n)*`)
	commandInStep = regexp.MustCompile("(?m)`(starling [^`]+)`|^ {7}(.+)|^   (ExecStart=.+)")
	fencedProgram = regexp.MustCompile("(?ms)^```(\\w*)\n(.*?)^```")
)

// readRecipes returns the commands of each recipe by its heading. They include those in the sentences of numbered steps.
func readRecipes(t *testing.T) map[string][]pageCommand {
	t.Helper()
	recipes := make(map[string][]pageCommand)
	for _, page := range recipePages {
		page, firstHeading, _ := strings.Cut(page, "#")
		_, text, _ := strings.Cut(readRepositoryFile(t, "docs/"+page+".md"), "# "+firstHeading)
		for _, section := range pageHeading.Split(text, -1) {
			commands := parseCommands(numberedStep.ReplaceAllStringFunc(section, func(step string) string {
				var block strings.Builder
				for _, m := range commandInStep.FindAllStringSubmatch(step, -1) {
					block.WriteString("    " + strings.Join(strings.Fields(m[1]+m[2]+m[3]), " ") + "\n")
				}
				return block.String()
			}))
			for _, m := range fencedProgram.FindAllStringSubmatch(section, -1) {
				if m[1] == "json" { // sample data
					continue
				}
				if m[1] != "python" {
					t.Fatalf("docs/%s.md has a fenced block that would not be run: indent commands by four spaces", page)
				}
				commands = append(commands, pageCommand{text: "cat >program.py <<'END'\n" + m[2] + "END"})
			}
			if heading, _, _ := strings.Cut(section, "\n"); len(commands) > 0 || numberedStep.MatchString(section) {
				if _, exists := recipes[heading]; exists {
					t.Fatalf("two recipes have the heading %q: rename one", heading)
				}
				recipes[heading] = commands
			}
		}
	}
	return recipes
}

// A rehearsal is one run of a recipe.
type rehearsal struct {
	t        *testing.T
	commands []pageCommand     // those of the recipe that have not run yet
	examples map[string]string // replacements for the backup IDs and times on the page
	want     string            // the data after the recipe; initially the sample data

	term     *terminal
	cluster  *clustertest.Cluster
	nodes    []*clustertest.Node // n1 to n6, of which only the first ones run
	follower *daemon
	service  []string // the commands of the systemd service that the page defines
}

// start starts a cluster with sample data.
func (r *rehearsal) start(members int, flags ...string) {
	r.switchCluster(members, flags...)
	clustertest.StartAll(r.nodes[:members]...)
	r.run(`starling put carts/ann milk
		for key in bob eu/{1..8} us/{1..8}; do curl -X PUT -d "tea for $key" "http://127.0.0.1:8701/v1/kv/carts/$key?w=all"; done
		starling set add carts/eu/tags new paid; starling counter add carts/eu/visits 42
		printf '%s\n' 'SET user:ann token EX 9000' 'HSET user:bob name Bob' 'RPUSH jobs a b' 'XADD log 1-1 a b' | redis-cli -p 8751`)
	if r.want = r.readData(); strings.Count(r.want, `{"key":`) != 24 {
		r.t.Fatalf("the sample data is incomplete:\n%s", r.want)
	}
}

// switchCluster directs all later commands to a new cluster, which is not running yet.
func (r *rehearsal) switchCluster(members int, flags ...string) {
	r.cluster, r.nodes = clustertest.New(r.t, members, 6), nil
	r.cluster.Redis, r.cluster.Seeds = true, members
	flags = append(flags, "--partitions=8", "--redis-mode=standalone", "--timeout=30s")
	for i := range r.cluster.Slots {
		r.nodes = append(r.nodes, r.cluster.NewNode(i, slices.Clone(flags)...))
	}
	plan := devcluster.Plan{Nodes: r.cluster.Slots, PortBase: int(netip.MustParseAddrPort(r.nodes[0].Listen).Port()) - 1}
	if r.term == nil {
		store := httptest.NewServer(newObjectStore(r.t))
		r.t.Cleanup(store.Close)
		r.term = newTerminalFor(r.t, plan)
		r.term.env = append(r.term.env, "AWS_ENDPOINT_URL="+store.URL, "AWS_EC2_METADATA_DISABLED=true")
		r.term.normalize = func(output string) string { return figure.ReplaceAllString(output, "N") }
	}
	r.term.plan = plan
	r.run("STARLING_ENDPOINT=127.0.0.1:8701")
}

func (r *rehearsal) readData() string {
	r.t.Helper()
	return r.readOutput("starling export carts; starling export redis-0~one")
}

func (r *rehearsal) expectData(want string) {
	r.t.Helper()
	if got := r.readData(); got != want {
		r.t.Fatalf("the cluster has\n%s\nwant\n%s", got, want)
	}
}

// run runs a script of the scenario, in which paths and ports are written as on the pages.
func (r *rehearsal) run(script string) {
	r.t.Helper()
	r.typeCommand(pageCommand{text: "set -e; " + script})
}

// await repeats a script until it succeeds.
func (r *rehearsal) await(script string) {
	r.t.Helper()
	if !clustertest.Poll(func() bool { return r.term.check(pageCommand{text: r.localize(script)}) == nil }) {
		r.run(script)
	}
}

func (r *rehearsal) readOutput(script string) string {
	r.t.Helper()
	r.run("{ " + script + "; } >output")
	output, err := os.ReadFile(filepath.Join(r.term.dir, "output"))
	if err != nil {
		r.t.Fatal(err)
	}
	return string(output)
}

// runThrough runs the recipe's commands up to and including the next one that contains text.
func (r *rehearsal) runThrough(text string) {
	r.t.Helper()
	count := 1 + slices.IndexFunc(r.commands, func(c pageCommand) bool { return strings.Contains(c.text, text) })
	if count == 0 {
		r.t.Fatalf("the recipe has no further command with %q: update its scenario", text)
	}
	for _, c := range r.commands[:count] {
		r.typeCommand(c)
	}
	r.commands = r.commands[count:]
}

func (r *rehearsal) runRest() {
	r.t.Helper()
	for len(r.commands) > 0 {
		r.runThrough("")
	}
}

var (
	figure       = regexp.MustCompile(`\d\S*( (Ki|Mi)?B,?)?`)
	nodeSetting  = regexp.MustCompile(`^[a-z-]+ = \S+$`)
	asksOperator = regexp.MustCompile(`^starling (cluster (join|remove|replace|acknowledge-loss)|quarantine discard|bucket delete)`)
	unitCommand  = regexp.MustCompile(`(?m)^ExecStart=\S*/(.*)`)
	// outsideTest matches the parts of a command that would affect the real machine, or reach another one.
	outsideTest = regexp.MustCompile(`systemctl|sudo|[ =>]/\w|example\.|192\.0\.2\.`)
)

// localize replaces the paths, hosts and other examples in a command with those of the test.
func (r *rehearsal) localize(script string) string {
	r.t.Helper()
	pairs := []string{
		"/backup/shop", "shop", "/etc/starling", "'" + r.cluster.Dir + "'", "/var/lib/starling", "'" + r.nodes[2].DataDir() + "'",
		"https://s3.example.com", "$AWS_ENDPOINT_URL", "192.0.2.1:", "127.0.0.1:",
	}
	for example, actual := range r.examples {
		script = strings.ReplaceAll(script, example, actual)
	}
	if script = strings.NewReplacer(pairs...).Replace(script); outsideTest.MatchString(script) {
		r.t.Fatalf("%s\nwould reach outside the test: add a replacement to localize or typeCommand", script)
	}
	return script
}

// typeCommand runs a command. It plays the part of systemd and of age-keygen. As on the pages, the failed node is n3.
func (r *rehearsal) typeCommand(c pageCommand) {
	r.t.Helper()
	const enable = "systemctl daemon-reload && systemctl enable --now "
	switch n3 := r.nodes[2]; {
	case c.text == "systemctl stop starling":
		n3.Stop()
	case c.text == "systemctl start --no-block starling":
		n3.Start()
	case nodeSetting.MatchString(c.text):
		n3.Flags = append(n3.Flags, "--"+strings.ReplaceAll(c.text, " ", ""))
	case strings.HasPrefix(c.text, "ExecStart="):
		r.service = append(r.service, strings.TrimPrefix(c.text, "ExecStart="))
	case c.text == enable+"starling-backup.timer":
	case c.text == "systemctl start starling-backup.service":
		r.run(strings.Join(r.service, "\n"))
	case c.text == enable+"starling-follow":
		r.startFollower(unitCommand.FindStringSubmatch(readRepositoryFile(r.t, "deploy/starling-follow.service"))[1])
	case strings.HasPrefix(c.text, "starling backup follow"):
		r.startFollower(c.text)
	case strings.HasPrefix(c.text, "age-keygen -o "):
		key, err := age.GenerateX25519Identity()
		if err != nil {
			r.t.Fatal(err)
		}
		r.run("echo " + key.String() + " >" + strings.Fields(c.text)[2])
	case c.text == "starling doctor": // a cluster on one machine always gets warnings
		r.await("{ starling doctor >report || test $? = 1; } && grep -q '^ok' report && ! grep FAIL report")
	default:
		c.output = strings.ReplaceAll(c.output, "/backup/shop", "shop")
		if c.text = r.localize(c.text); asksOperator.MatchString(c.text) {
			c.text += " --yes"
		}
		if err := r.term.check(c); err != nil {
			r.t.Fatalf("%s\n%v", c.text, err)
		}
	}
}

func (r *rehearsal) startFollower(command string) {
	script := `cd "$0" && . ./variables && exec ` + r.localize(command) + " --every=200ms -o json"
	r.follower = startDaemon(r.t, "env", "-i", "bash", "-c", script, r.term.dir)
	r.follower.awaitPoint()
}
