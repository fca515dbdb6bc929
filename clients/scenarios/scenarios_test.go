//go:build clients

package scenarios

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// installed is the folder outside the checkout in which clients/check.sh has installed both packages.
var installed = os.Getenv("STARLING_CLIENTS")

var python = filepath.Join(installed, "venv", "bin", "python")

// driverCommands start the driver of each client. The one for Go runs in this process.
var driverCommands = map[string][]string{
	"go":           nil,
	"python":       {python, "../python/tests/driver.py", "sync"},
	"python-async": {python, "../python/tests/driver.py", "async"},
	"typescript":   {"node", "../typescript/build/test/driver.js"},
}

func TestMain(m *testing.M) { os.Exit(clustertest.Main(m, "../..")) }

type object = map[string]any

// A driver performs one operation with a client. Its arguments and its result are JSON objects.
type driver func(op, arguments string) (string, error)

func TestClients(t *testing.T) {
	if installed == "" {
		t.Fatal("the packages are not installed: run clients/check.sh")
	}
	cluster := clustertest.New(t, 3, 3)
	nodes := cluster.StartFounders("--partitions=16", "--durability=async")
	isPrevious := runsPreviousRelease(t, nodes[0].Listen)
	t.Run("cart/python", func(t *testing.T) { checkCart(t, nodes[0].Listen, "python", python, "cart.py") })
	t.Run("cart/typescript", func(t *testing.T) { checkCart(t, nodes[0].Listen, "typescript", "node", "cart.mjs") })
	mustSend(t, http.MethodPut, nodes[0].Listen, "/v1/buckets/group~one", `{"home": true}`)
	t.Run("gunicorn", func(t *testing.T) { checkGunicorn(t, nodes[0].Listen) })
	token, admin := createToken(t, cluster, nodes[0].Listen, "write"), createToken(t, cluster, nodes[0].Listen, "admin")
	cluster.MustCLI(nodes[0].Listen, "access", "close", "--secret-file="+filepath.Join(cluster.Dir, "secret"))

	tlsFolder := writeCertificate(t)
	// On a busy machine, a late probe would make nginx refuse requests. TestNginxLeavesPausedNode keeps the shipped timeout.
	shipped := strings.NewReplacer("/etc/nginx/tls", tlsFolder, "750ms", "1m").Replace(readFile(t, "../../deploy/nginx.conf"))
	t.Setenv("SSL_CERT_FILE", tlsFolder+"/cert.pem")
	t.Setenv("NODE_EXTRA_CA_CERTS", tlsFolder+"/cert.pem")
	careless := "http://" + startNginx(t, carelessNginx, nodes[1].Listen)

	// The clients run concurrently, because they all have to see the same node die.
	var running, beforeKill sync.WaitGroup
	kill := sync.OnceFunc(func() { beforeKill.Wait(); nodes[0].Kill() })
	commands := maps.Clone(driverCommands)
	for _, name := range []string{"go", "python", "typescript"} {
		commands[name+"-nginx"] = commands[name]
	}
	beforeKill.Add(len(commands))
	for name, command := range commands {
		running.Go(func() {
			arrive := sync.OnceFunc(beforeKill.Done)
			defer arrive() // a client that fails early must not block the others
			t.Run(name, func(t *testing.T) {
				r := runner{
					variables: map[string]string{
						"me": name, "parent": token, "admin": admin, "careless": careless, "large": strings.Repeat("large", 1000),
						"misdated": startMisdatedProxy(t, nodes[1].Listen),
					},
					proxies:   &proxies{faults: make(chan string, 8), discovered: make(chan struct{}), kill: func() { arrive(); kill() }},
					survivors: [2]string{nodes[1].Listen, nodes[2].Listen},
				}
				for i, n := range nodes {
					r.variables[n.Name], r.variables["proxy"+strconv.Itoa(i+1)] = n.Listen, startProxy(t, r.proxies.newHandler(t, n.Listen))
				}
				if strings.HasSuffix(name, "-nginx") {
					r.insertNginx(t, shipped)
				}
				r.driver = startDriver(t, name, command)
				r.runSteps(t, isPrevious)
			})
		})
	}
	running.Wait()
}

func runsPreviousRelease(t *testing.T, node string) bool {
	t.Helper()
	return strings.Contains(mustSend(t, http.MethodGet, node, "/v1/cluster", ""), `"oldest_release":"0.8"`)
}

// insertNginx puts nginx in front of the nodes that survive. A write to the dead node must still be refused a connection, and
// discovery needs an endpoint that dies with it.
func (r *runner) insertNginx(t *testing.T, config string) {
	t.Helper()
	for _, name := range []string{"n2", "n3", "proxy2", "proxy3"} {
		r.variables[name] = "https://" + startNginx(t, config, r.variables[name]) + "/db"
	}
}

// checkCart runs the first program in a package's README, on a cart that has siblings.
func checkCart(t *testing.T, node, folder, interpreter, file string) {
	t.Helper()
	code := regexp.MustCompile("(?s)```\\w+\n(.*?)```").FindStringSubmatch(readFile(t, "../"+folder+"/README.md"))[1]
	if lines := strings.Count(code, "\n"); lines > 10 {
		t.Errorf("the cart has %d lines, want at most 10", lines)
	}
	program := filepath.Join(installed, file)
	if err := os.WriteFile(program, []byte(strings.ReplaceAll(code, "127.0.0.1:8701", node)), 0o600); err != nil {
		t.Fatal(err)
	}
	const cart = "/v1/kv/carts/eve?w=all"
	mustSend(t, http.MethodPut, node, cart+"&overwrite=true", `["eggs"]`)
	mustSend(t, http.MethodPut, node, cart, `["tea"]`)
	ctx, cancel := context.WithTimeout(t.Context(), clustertest.Timeout)
	defer cancel()
	if out, err := exec.CommandContext(ctx, interpreter, program).CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	// The monotonic read also brings every replica up to date for the next overwrite.
	got := mustSend(t, http.MethodGet, node, cart+"&r=all&monotonic=true", "")
	if strings.ReplaceAll(got, " ", "") != `["eggs","milk","tea"]` {
		t.Errorf("the cart is %s, want eggs, milk and tea", got)
	}
}

// createToken returns a token for all buckets.
func createToken(t *testing.T, cluster *clustertest.Cluster, node, role string) string {
	t.Helper()
	secret := "--secret-file=" + filepath.Join(cluster.Dir, "secret")
	out, err := cluster.CLI(node, "token", "create", "--role="+role, secret)
	if err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	return regexp.MustCompile(`st_\S+`).FindString(out)
}

// startDriver starts a process that reads a step from each line of its input, and prints a line with the result. Without a
// command, it returns the driver for Go.
func startDriver(t *testing.T, bucket string, command []string) driver {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 2*clustertest.Timeout)
	t.Cleanup(cancel)
	if command == nil {
		d := &goDriver{t: t, bucket: bucket}
		return func(op, arguments string) (string, error) { return d.run(ctx, op, arguments) }
	}
	cmd := exec.CommandContext(ctx, command[0], append(command[1:], bucket)...)
	cmd.Stderr = os.Stderr
	in, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cmd.Wait() }) // the context kills the process
	results := bufio.NewReader(out)
	return func(op, arguments string) (string, error) {
		_, _ = fmt.Fprintf(in, "[%q, %s]\n", op, arguments)
		return results.ReadString('\n')
	}
}

// runner runs the steps with one client.
type runner struct {
	driver    driver
	proxies   *proxies
	variables map[string]string
	survivors [2]string // the addresses of nodes 2 and 3
	pair      *proxyPair
}

// runSteps stops at the first failure, because later steps depend on earlier ones. If the nodes run the
// previous release, it leaves out the scenarios that need this one.
func (r *runner) runSteps(t *testing.T, isPrevious bool) {
	t.Helper()
	for _, scenario := range strings.Split(strings.ReplaceAll(readFile(t, "scenarios.txt"), "\n ", " "), "\n== ")[1:] {
		lines := strings.Split(strings.TrimSpace(scenario), "\n")
		if isPrevious && strings.HasSuffix(lines[0], "(needs 0.9)") || !isPrevious && strings.HasSuffix(lines[0], "(only 0.8)") {
			continue
		}
		for _, step := range lines[1:] {
			if err := r.repeatStep(t, os.Expand(step, func(name string) string { return r.variables[name] })); err != nil {
				t.Fatalf("%s:\n%s\n%.2000v", lines[0], step, err)
			}
		}
	}
}

// repeatStep runs a step once, or as often as the number before it says.
func (r *runner) repeatStep(t *testing.T, step string) error {
	t.Helper()
	first, rest, _ := strings.Cut(step, " ")
	count, err := strconv.Atoi(first)
	if err != nil {
		return r.runStep(t, step)
	}
	for ; count > 0 && err == nil; count-- {
		err = r.runStep(t, rest)
	}
	return err
}

func (r *runner) runStep(t *testing.T, step string) error {
	t.Helper()
	request, expected, hasResult := strings.Cut(step, " => ")
	op, arguments, _ := strings.Cut(request, " ")
	switch op {
	case "faults":
		return r.queueFaults(arguments)
	case "pair":
		return r.startPair(t, arguments)
	case "awaitKill": // a client that is far ahead of the others times out, and fails over while the node is still alive
		r.proxies.kill()
		return nil
	}
	want := object{}
	if err := decodeJSON(expected, &want); hasResult && err != nil {
		return err
	}
	for {
		got, err := r.callDriver(op, arguments)
		switch {
		case err != nil:
			return err
		case len(r.proxies.faults) > 0:
			return fmt.Errorf("got %v after fewer attempts than there are faults", got)
		case matchResult(got, want):
			return nil
		case op != "await" || got["error"] != nil:
			return fmt.Errorf("got %v", got)
		}
	}
}

func (r *runner) queueFaults(arguments string) error {
	var faults map[string][]string
	err := decodeJSON(arguments, &faults)
	for _, fault := range faults["next"] {
		r.proxies.faults <- fault
	}
	return err
}

// perform returns the result of an operation of the proxies or of the client.
func (r *runner) perform(op, arguments string) (string, error) {
	switch op {
	case "traffic":
		return r.pair.describeTraffic()
	case "release":
		return r.pair.release()
	case "awaitReturn":
		return r.readUntilReturn(arguments)
	}
	return r.driver(op, arguments)
}

// callDriver performs an operation, and keeps the strings in its result as variables.
func (r *runner) callDriver(op, arguments string) (result object, err error) {
	line, err := r.perform(op, arguments)
	if err != nil {
		return nil, err
	}
	err = decodeJSON(line, &result)
	for name, value := range result {
		if text, ok := value.(string); ok {
			r.variables[name] = strings.ReplaceAll(text, `"`, `\"`)
		}
	}
	return result, err
}

// matchResult reports whether got has all fields of want, and no unexpected error.
func matchResult(got, want any) bool {
	switch want := want.(type) {
	case object:
		fields, ok := got.(object)
		for name := range want {
			ok = ok && matchResult(fields[name], want[name])
		}
		return ok && matchResult(fields["error"], want["error"])
	case string:
		text, ok := got.(string)
		if part, isPart := strings.CutPrefix(want, "..."); isPart {
			return strings.Contains(text, part)
		}
		return ok && slices.Contains(strings.Split(want, "|"), text)
	case []any:
		items, ok := got.([]any)
		return ok && slices.EqualFunc(items, want, matchResult)
	default:
		return got == want
	}
}

// binaryMark stands for the byte 0xff in decoded JSON. Package json would turn both that byte and \udcff into U+FFFD, which
// is also what a client returns if it corrupts binary data.
const binaryMark = "\uf8ff"

func decodeJSON(text string, into any) error {
	return json.Unmarshal([]byte(strings.ReplaceAll(text, `\udcff`, binaryMark)), into)
}

func readFile(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

func mustSend(t *testing.T, method, node, target, body string) string {
	t.Helper()
	status, text := clustertest.Send(method, node, target, body)
	if status/100 != 2 {
		t.Fatalf("%s %s: status %d: %s", method, target, status, text)
	}
	return text
}
