//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// TestManualCommands types the commands of the introductory pages, in order, and compares their output with the page.
// The pages run one after the other, because the benchmark of one would disturb the steps of the other.
func TestManualCommands(t *testing.T) {
	requirePrograms(t, "bash", "curl", "redis-cli", "timeout")
	for _, page := range []string{"README.md", "docs/getting-started.md"} {
		t.Run(filepath.Base(page), func(t *testing.T) {
			term := newTerminal(t)
			for _, c := range readCommands(t, page) {
				if err := term.check(c); err != nil {
					t.Fatalf("%s:%d: %s\n%v", page, c.line, c.text, err)
				}
			}
		})
	}
}

// TestWrongCommandsAreDetected shows that TestManualCommands can fail.
func TestWrongCommandsAreDetected(t *testing.T) {
	requirePrograms(t, "bash", "curl", "redis-cli", "timeout")
	term := newTerminal(t)
	for _, c := range parseCommands("    starling dev --nodes 1\n    starling put carts/ann milk\n") {
		if err := term.check(c); err != nil {
			t.Fatal(err)
		}
	}
	for _, test := range []struct{ page, want string }{
		{"    $ starling get carts/ann\n    tea", "the page shows"},
		{"    $ starling get carts/ann", "the page shows"},
		{"    $ redis-cli -p 8751 sett greeting hello\n    OK", "the page shows"},
		{"    starling fetch carts/ann", "exit status"},
		{"    curl http://127.0.0.1:8701/keys/carts/ann", "404"},
		{"    curl http://127.0.0.1:8071/kv/carts/ann", "not a port of starling dev"},
		{"    go install ./cmd/sparrow", "not the starling command"},
		{"    starling chaos --faults murder", "exit status"},
		{"    starling dev --node-count 5", "exited"},
	} {
		if err := term.check(parseCommands(test.page)[0]); err == nil || !strings.Contains(err.Error(), test.want) {
			t.Errorf("%s\ngot %v, want an error that contains %q", test.page, err, test.want)
		}
	}
}

func requirePrograms(t *testing.T, names ...string) {
	t.Helper()
	for _, name := range names {
		if _, err := exec.LookPath(name); err != nil {
			t.Skipf("%s is not installed", name)
		}
	}
}

// A pageCommand is a line in an indented code block. If it begins with the prompt "$ ", the lines up to the next
// prompt are its output. Without a prompt, the page does not show the output, and the command only has to succeed.
type pageCommand struct {
	line     int
	text     string
	prompted bool
	output   string
}

func readRepositoryFile(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(root, name))
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

func readCommands(t *testing.T, page string) []pageCommand {
	t.Helper()
	text := readRepositoryFile(t, page)
	commands := parseCommands(text)
	if len(commands) == 0 || strings.Count(text, "```") != 2*(strings.Count(text, "```go\n")+strings.Count(text, "```text\n")) {
		t.Fatalf("%s must have commands, indented by four spaces: fenced blocks are not run, and may hold only Go code or a diagram", page)
	}
	return commands
}

func parseCommands(page string) []pageCommand {
	var commands []pageCommand
	afterPrompt, fenced := false, false
	for i, line := range strings.Split(page, "\n") {
		code, indented := strings.CutPrefix(line, "    ")
		text, prompted := strings.CutPrefix(code, "$ ")
		switch {
		case strings.HasPrefix(line, "```"):
			fenced = !fenced
		case fenced || !indented:
			afterPrompt = false
		case afterPrompt && !prompted:
			commands[len(commands)-1].output += code + "\n"
		default:
			commands = append(commands, pageCommand{line: i + 1, text: text, prompted: prompted})
			afterPrompt = prompted
		}
	}
	return commands
}

// A terminal runs a page's commands in a temporary directory. It moves them from the default ports to free ones, so
// that they cannot reach another test's cluster or the developer's.
type terminal struct {
	t      *testing.T
	dir    string
	env    []string
	enter  []string // a command that runs its arguments on the terminal's machine, or nil for this machine
	plan   devcluster.Plan
	server *devcluster.Process // the command that the reader leaves running in the first terminal, or nil

	normalize func(output string) string
}

func newTerminal(t *testing.T) *terminal {
	t.Helper()
	const nodes = 5
	return newTerminalFor(t, devcluster.Plan{Nodes: nodes, PortBase: clustertest.FreePortBase(t, nodes)})
}

func newTerminalFor(t *testing.T, plan devcluster.Plan) *terminal {
	t.Helper()
	term := &terminal{t: t, dir: t.TempDir(), plan: plan, normalize: normalizeOutput}
	binary, err := filepath.Abs(clustertest.Binary)
	if err := errors.Join(err,
		os.Symlink(binary, filepath.Join(term.dir, "starling")),
		os.WriteFile(filepath.Join(term.dir, "variables"), nil, 0o600),
		// By default, curl succeeds even if the response is an error.
		os.WriteFile(filepath.Join(term.dir, ".curlrc"), []byte("fail-with-body\nsilent\nshow-error\n"), 0o600),
	); err != nil {
		t.Fatal(err)
	}
	n1 := term.plan.Node(1)
	term.env = []string{
		"PATH=" + term.dir + ":" + os.Getenv("PATH"), "HOME=" + term.dir, "TMPDIR=" + os.TempDir(),
		"STARLING_ENDPOINT=" + n1.Listen,
		"STARLING_LISTEN=" + n1.Listen, "STARLING_ADMIN=" + n1.Admin, "STARLING_PEER=" + n1.Peer, "STARLING_GOSSIP=" + n1.Gossip,
	}
	t.Cleanup(term.stopServer)
	return term
}

var (
	goCommand     = regexp.MustCompile(`^go (run|install) (\S+)`)
	serverCommand = regexp.MustCompile(`^starling (dev|serve)( -|$)`)
	portArgument  = regexp.MustCompile(`(127\.0\.0\.1:|localhost:|-p )(\d+)`)

	// ownClusterCommand matches the commands that start a temporary cluster beside that of the page.
	ownClusterCommand = regexp.MustCompile(`^starling (chaos|bench --own)\b`)
)

// check runs a command, and returns an error if it does not behave as the page shows.
func (term *terminal) check(c pageCommand) error {
	if c.text == "go test ./..." { // CI runs this command itself
		return nil
	}
	// TestMain has already built the binary. Linking it again would take longer than the rest of the test.
	if m := goCommand.FindStringSubmatch(c.text); m != nil {
		out, _ := exec.Command("go", "list", "-C", root, "-find", m[2]).Output()
		if string(out) != "github.com/starling-kv/starling/cmd/starling\n" {
			return fmt.Errorf("%s is not the starling command", m[2])
		}
		if c.text = strings.TrimPrefix(c.text, m[0]); m[1] == "install" && c.text == "" {
			return nil
		}
		c.text = "starling" + c.text
	}
	script, err := term.movePorts(c.text)
	if err != nil {
		return err
	}
	if ownClusterCommand.MatchString(c.text) {
		const nodes = 8 // chaos adds two spare nodes and one for restores to its five
		script += fmt.Sprint(" --port-base ", clustertest.FreePortBase(term.t, nodes))
	}
	if m := serverCommand.FindStringSubmatch(c.text); m != nil {
		return term.startServer(script, m[1] == "dev")
	}
	// The page tells the reader to wait until doctor has noticed the failure.
	if c.text == "starling doctor" {
		clustertest.Poll(func() bool { err = term.compareOutput(script, c); return err == nil })
		return err
	}
	return term.compareOutput(script, c)
}

func (term *terminal) movePorts(script string) (moved string, err error) {
	script = portArgument.ReplaceAllStringFunc(script, func(argument string) string {
		m := portArgument.FindStringSubmatch(argument)
		port, _ := strconv.Atoi(m[2])
		offset := port - devcluster.DefaultPortBase
		if offset < 0 || offset > 300+term.plan.Nodes {
			err = fmt.Errorf("%d is not a port of starling dev", port)
		}
		return m[1] + strconv.Itoa(term.plan.PortBase+offset)
	})
	return strings.ReplaceAll(script, "starling dev", fmt.Sprint("starling dev --port-base ", term.plan.PortBase)), err
}

func (term *terminal) compareOutput(script string, c pageCommand) error {
	ctx, cancel := context.WithTimeout(term.t.Context(), 3*clustertest.Timeout) // a chaos run takes minutes on a busy machine
	defer cancel()
	// Each command has its own shell, so a file carries the variables to the next one. The option --no-raw makes
	// redis-cli format its replies as it does on a terminal.
	argv := append(slices.Clone(term.enter), "bash", "-c", `redis-cli() { command redis-cli --no-raw "$@"; }
		. ./variables; set -a; trap 'export -p >variables' EXIT
		`+script)
	cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
	cmd.Dir, cmd.Env, cmd.WaitDelay = term.dir, term.env, clustertest.Timeout
	out, err := cmd.CombinedOutput()
	if c.prompted && term.normalize(string(out)) != term.normalize(c.output) {
		return fmt.Errorf("the command printed:\n%s\nbut the page shows:\n%s", out, c.output)
	}
	if showsError := strings.Contains("\n"+c.output, "\nstarling: "); showsError != (err != nil) {
		return fmt.Errorf("the command ended with %s, and printed:\n%s", cmd.ProcessState, out)
	}
	return nil
}

var (
	// siblingRow matches a sibling's number and time. The order of siblings depends on the nodes' random IDs.
	siblingRow = regexp.MustCompile(`(?m)^\d+  \d{4}-\d\d-\d\dT[\d:]{8}Z`)
	// machineReport matches the parts of doctor's report that depend on the machine, such as a warning about a slow disk.
	machineReport = regexp.MustCompile(`(?mi)^(ok|warn) +\S.*\n|(, [a-z]+(-[a-z]+)*)+\n\z`)
)

// normalizeOutput removes the details that differ between runs.
func normalizeOutput(output string) string {
	if strings.Contains(output, "see docs/runbook.md") {
		output = machineReport.ReplaceAllString(output, "")
	}
	lines := strings.Split(strings.TrimSpace(siblingRow.ReplaceAllString(output, "SIBLING")), "\n")
	if siblingRow.MatchString(output) {
		slices.Sort(lines)
	}
	return strings.Join(lines, "\n")
}

// startServer replaces the running server with a new one, and waits until it is ready.
func (term *terminal) startServer(script string, printsReady bool) error {
	term.stopServer()
	// The timeout stops the server even if the test process is killed.
	cmd := exec.Command("bash", "-c", "exec timeout --foreground 10m "+script)
	cmd.Dir, cmd.Env = term.dir, term.env
	server, err := devcluster.StartProcess(cmd, filepath.Join(term.dir, "server.log"), nil)
	if err != nil {
		return err
	}
	term.server = server
	readLog := func() string { return strings.Join(server.LogTail(40), "\n") }
	ready := clustertest.Poll(func() bool {
		status, _ := clustertest.Send(http.MethodGet, term.plan.Node(1).Listen, "/readyz", "")
		return !server.Running() || status == http.StatusOK && (!printsReady || strings.Contains(readLog(), "\nready"))
	})
	if !server.Running() {
		term.server = nil
		return fmt.Errorf("the command exited:\n%s", readLog())
	}
	if !ready {
		return fmt.Errorf("the command did not become ready:\n%s", readLog())
	}
	return nil
}

// stopServer presses Ctrl-C in the first terminal.
func (term *terminal) stopServer() {
	if term.server == nil {
		return
	}
	term.server.Signal(os.Interrupt)
	if state := term.server.Wait(); !state.Success() {
		term.t.Errorf("after Ctrl-C, the server ended with %s:\n%s", state, strings.Join(term.server.LogTail(40), "\n"))
	}
	term.server = nil
}
