//go:build clients

package scenarios

import (
	"encoding/json"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// The scenarios in this file check shared connections. They are not in scenarios.txt, whose proxies speak only HTTP, and whose
// clients run at the same time. Here one client at a time has a cluster whose nodes it may pause and stop.
//
// They need two more operations from a driver. "together" runs "lanes" concurrently, each of which is a list of [op, arguments], and
// returns their "results". "token" replaces the token of a client that was connected as "renewable".

const callers = 32

// plainNginx forwards everything that it accepts.
const plainNginx = `server { listen 443; location / { proxy_pass http://192.0.2.1:8701; } }`

func TestSharedConnections(t *testing.T) {
	if installed == "" {
		t.Fatal("the packages are not installed: run clients/check.sh")
	}
	cluster := clustertest.New(t, 3, 3)
	nodes := cluster.StartFounders("--partitions=16", "--durability=async", "--timeout=1m")
	scenarios := map[string]func(*sharingRun){
		"nginx":       (*sharingRun).checkNginx,
		"own values":  (*sharingRun).checkOwnValues,
		"slow call":   (*sharingRun).checkSlowCall,
		"cancel":      (*sharingRun).checkCancellation,
		"shutdown":    (*sharingRun).checkShutdown,
		"kill":        (*sharingRun).checkKill,
		"revocation":  (*sharingRun).checkRevocation,
		"large value": (*sharingRun).checkLargeValues,
		"late put":    (*sharingRun).checkAbandonedPut,
		"default put": (*sharingRun).checkDefaultPut,
	}
	if runsPreviousRelease(t, nodes[0].Listen) {
		scenarios = map[string]func(*sharingRun){"previous release": (*sharingRun).checkPreviousRelease}
	}
	token := createToken(t, cluster, nodes[0].Listen, "write")
	cluster.MustCLI(nodes[0].Listen, "access", "close", "--secret-file="+filepath.Join(cluster.Dir, "secret"))
	for _, name := range slices.Sorted(maps.Keys(driverCommands)) {
		for i, title := range slices.Sorted(maps.Keys(scenarios)) {
			t.Run(name+"/"+title, func(t *testing.T) {
				drive := startDriver(t, fmt.Sprint(name, i), driverCommands[name])
				scenarios[title](&sharingRun{T: t, cluster: cluster, nodes: nodes, driver: drive, token: token})
			})
		}
	}
}

// sharingRun is one scenario with one client.
type sharingRun struct {
	*testing.T

	cluster *clustertest.Cluster
	nodes   []*clustertest.Node
	driver  driver
	token   string
}

// A check is an operation with the fields that its result must have.
type check struct {
	op              string
	arguments, want object
}

func putValue(key, value string) check {
	return check{"put", object{"key": key, "value": value}, object{}}
}

func getValue(key, value string) check {
	return check{"get", object{"key": key}, object{"values": []any{value}}}
}

// getFromAll returns a read that waits for a paused replica.
func getFromAll(key, value string) check {
	c := getValue(key, value)
	c.arguments["options"] = object{"r": "all"}
	return c
}

func nameKey(caller int) string { return fmt.Sprint("k", caller) }

// buildLanes returns the checks of each caller.
func buildLanes(build func(key string) []check) [][]check {
	lanes := make([][]check, callers)
	for i := range lanes {
		lanes[i] = build(nameKey(i))
	}
	return lanes
}

// writeAndRead gives a key its own name as the value, and reads it back.
func writeAndRead(key string) []check { return append([]check{putValue(key, key)}, readOften(key)...) }

func readOften(key string) []check { return slices.Repeat([]check{getValue(key, key)}, 10) }

func (r *sharingRun) call(op string, arguments object) (result object) {
	r.Helper()
	text, err := json.Marshal(arguments)
	if err != nil {
		r.Fatal(err)
	}
	line, err := r.driver(op, string(text))
	if err != nil || decodeJSON(line, &result) != nil {
		r.Fatalf("%s: %v: %.500s", op, err, line)
	}
	return result
}

func (r *sharingRun) expect(c check, got any) {
	r.Helper()
	if !matchResult(got, c.want) {
		r.Fatalf("%s %.200s: got %.500s, want %.200s", c.op, fmt.Sprint(c.arguments), fmt.Sprint(got), fmt.Sprint(c.want))
	}
}

func (r *sharingRun) run(c check) {
	r.Helper()
	r.expect(c, r.call(c.op, c.arguments))
}

// runTogether runs the lanes concurrently, and the checks of each lane in order.
func (r *sharingRun) runTogether(lanes [][]check) {
	r.Helper()
	steps := make([][]any, len(lanes))
	for i, lane := range lanes {
		for _, c := range lane {
			steps[i] = append(steps[i], []any{c.op, c.arguments})
		}
	}
	results, _ := r.call("together", object{"lanes": steps})["results"].([]any)
	for i, lane := range lanes {
		got, _ := results[i].([]any)
		for j, c := range lane {
			r.expect(c, got[j])
		}
	}
}

// connect connects through a new relay to each target. Without steering, a busy machine cannot fail a probe, and so end a connection.
func (r *sharingRun) connect(steering bool, targets ...string) []*relay {
	r.Helper()
	relays, endpoints := make([]*relay, len(targets)), make([]string, len(targets))
	for i, target := range targets {
		relays[i] = startRelay(r.T, target)
		endpoints[i] = relays[i].address
	}
	r.call("connect", object{"endpoints": endpoints, "token": r.token, "steering": steering, "renewable": true})
	return relays
}

// connectAndShare is like connect, but returns only when the client uses a shared connection to each of the first count nodes.
func (r *sharingRun) connectAndShare(steering bool, count int) []*relay {
	r.Helper()
	targets := make([]string, count)
	for i := range targets {
		targets[i] = r.nodes[i].Listen
	}
	relays := r.connect(steering, targets...)
	for _, through := range relays {
		clustertest.Await(r.T, "the client shares a connection", func() bool {
			r.runTogether(buildLanes(writeAndRead))
			return len(through.count().shared) > 0
		})
	}
	for _, through := range relays {
		through.update(func(c *relayCounts) { c.ordinary = nil })
	}
	return relays
}

// expectOneConnection fails unless all calls since connectAndShare have used the first shared connection.
func (r *sharingRun) expectOneConnection(through *relay) {
	r.Helper()
	if c := through.count(); c.greetings != 1 || len(c.ordinary) > 0 {
		r.Errorf("the client has sent %d greetings, and the ordinary requests %.500s", c.greetings, fmt.Sprint(c.ordinary))
	}
}

// pauseUntil pauses node 3. It resumes the node once the relay has carried requests with all the texts, or the scenario has ended.
func (r *sharingRun) pauseUntil(through *relay, texts ...string) {
	r.Helper()
	pauseNode(r.T, r.nodes[2])
	var resumer sync.WaitGroup
	r.Cleanup(resumer.Wait)
	resumer.Go(func() {
		defer r.nodes[2].Signal(syscall.SIGCONT)
		clustertest.Poll(func() bool {
			return r.Context().Err() != nil || !slices.ContainsFunc(texts, func(text string) bool { return !through.hasCarried(text) })
		})
	})
}

func (r *sharingRun) checkOwnValues() {
	relays := r.connectAndShare(false, 3)
	r.runTogether(buildLanes(func(key string) (checks []check) {
		for round := range 10 {
			checks = append(checks, putValue(key, fmt.Sprint(key, ".", round)), getValue(key, fmt.Sprint(key, ".", round)))
		}
		return checks
	}))
	for _, through := range relays {
		r.expectOneConnection(through)
	}
}

// The slow read gets its response only after every other caller has received ten.
func (r *sharingRun) checkSlowCall() {
	through := r.connectAndShare(false, 1)[0]
	var lastReads []string
	lanes := buildLanes(func(key string) []check {
		lastReads = append(lastReads, key+"-last")
		return append(readOften(key), check{"get", object{"key": key + "-last"}, object{"values": []any{}}})
	})
	r.pauseUntil(through, append(lastReads, "r=all")...)
	r.runTogether(append([][]check{{getFromAll(nameKey(0), nameKey(0))}}, lanes...))
	r.expectOneConnection(through)
}

// The response to the canceled call arrives among those of other calls. The scenario may need a second try on a busy machine, because
// the TypeScript client retires a connection that stays silent for a second after a cancellation.
func (r *sharingRun) checkCancellation() {
	defer r.nodes[2].Signal(syscall.SIGCONT)
	canceled := getFromAll("canceled", "")
	canceled.arguments["deadline"], canceled.want = 1, object{"error": "canceled"}
	clustertest.Await(r.T, "a connection has outlived a canceled call", func() bool {
		through := r.connectAndShare(false, 1)[0]
		r.run(putValue("canceled", "for nobody"))
		pauseNode(r.T, r.nodes[2])
		r.run(canceled)
		r.runTogether(buildLanes(readOften))
		r.nodes[2].Signal(syscall.SIGCONT)
		r.runTogether(buildLanes(readOften))
		c := through.count()
		return c.greetings == 1 && len(c.ordinary) == 0 && c.responses == len(c.shared)
	})
}

// countWhileStopping increments counters until stop has ended node 1, and checks that each increment has counted once.
func (r *sharingRun) countWhileStopping(steering bool, stop func(*clustertest.Node)) relayCounts {
	r.Helper()
	const perRound = 10
	through := r.connectAndShare(steering, 2)[0]
	stopped := make(chan struct{})
	defer func() { <-stopped; clustertest.StartAll(r.nodes[0]) }()
	go func() {
		defer close(stopped)
		clustertest.Poll(func() bool { return through.hasCarried("/counter/") })
		stop(r.nodes[0])
	}()
	total := 0.0
	for isRunning := true; isRunning; total += perRound {
		select {
		case <-stopped:
			isRunning = false
		default:
		}
		r.runTogether(buildLanes(func(key string) []check {
			return slices.Repeat([]check{{"counter.add", object{"key": key + "-count", "amount": 1}, object{}}}, perRound)
		}))
	}
	r.runTogether(buildLanes(func(key string) []check {
		return []check{{"counter.get", object{"key": key + "-count"}, object{"result": total}}}
	}))
	clustertest.Await(r.T, "the shared connection has ended", func() bool { return through.count().open == 0 })
	return through.count()
}

func (r *sharingRun) checkShutdown() {
	if c := r.countWhileStopping(false, (*clustertest.Node).Stop); c.responses != len(c.shared) || c.goodbyes == 0 {
		r.Errorf("%d calls have got %d responses, and the node has announced the end %d times", len(c.shared), c.responses, c.goodbyes)
	}
}

func (r *sharingRun) checkKill() { r.countWhileStopping(true, (*clustertest.Node).Kill) }

func (r *sharingRun) checkRevocation() {
	node, valid := r.nodes[0].Listen, r.token
	r.token = createToken(r.T, r.cluster, node, "write")
	through := r.connectAndShare(false, 1)[0]
	r.cluster.MustCLI(node, "token", "revoke", r.token, "--secret-file="+filepath.Join(r.cluster.Dir, "secret"))
	r.runTogether(buildLanes(func(key string) []check {
		refused := object{"error": "no_access"}
		return []check{{"get", object{"key": key}, refused}, {"put", object{"key": key, "value": "revoked"}, refused}}
	}))
	r.call("token", object{"token": valid})
	r.runTogether(buildLanes(readOften))
	r.expectOneConnection(through)
}

// The sizes lie on both sides of the limits for a request's body and for a frame.
func (r *sharingRun) checkLargeValues() {
	through := r.connectAndShare(false, 1)[0]
	lanes := buildLanes(readOften)
	for _, size := range []int{32 << 10, 32<<10 + 1, 60 << 10, 64<<10 - 300, 64 << 10, 1 << 20} {
		key := fmt.Sprint("size", size)
		value := key + strings.Repeat("v", size-len(key))
		lanes = append(lanes, []check{putValue(key, value), getValue(key, value), getValue(key, value)})
	}
	r.runTogether(lanes)

	large := strings.Repeat("v", 100<<10)
	r.run(putValue("large", large))
	before := through.count().declined
	r.runTogether([][]check{slices.Repeat([]check{getValue("large", large)}, 20)})
	if c := through.count(); c.greetings != 1 || c.declined-before > 1 {
		r.Errorf("the client has sent %d greetings, and the node has declined %d of 20 reads", c.greetings, c.declined-before)
	}
}

func (r *sharingRun) checkDefaultPut() {
	through := r.connectAndShare(false, 1)[0]
	key, round := "", 0
	clustertest.Await(r.T, "concurrent puts leave siblings", func() bool {
		round++
		key = fmt.Sprint("contested", round)
		r.runTogether(buildLanes(func(value string) []check { return []check{putValue(key, value)} })[:8])
		values, _ := r.call("get", object{"key": key})["values"].([]any)
		return len(values) > 1
	})
	r.run(putValue(key, "last"))
	r.run(getValue(key, "last"))
	r.expectOneConnection(through)
}

// A put waits in a paused node until its caller gives up. It must not replace the caller's next value when that node resumes.
func (r *sharingRun) checkAbandonedPut() {
	defer r.nodes[0].Signal(syscall.SIGCONT)
	through := r.connectAndShare(false, 1)[0]
	abandoned := putValue("late", "abandoned")
	abandoned.arguments["deadline"], abandoned.want = 1, object{"error": "canceled"}
	pauseNode(r.T, r.nodes[0])
	r.run(abandoned)
	r.connect(false, r.nodes[1].Listen)
	r.run(putValue("late", "later"))
	r.nodes[0].Signal(syscall.SIGCONT)
	r.connectAndShare(false, 1)
	if r.run(getFromAll("late", "later")); !through.hasCarried("/late") {
		r.Error("the abandoned put has not reached the paused node")
	}
}

func (r *sharingRun) checkNginx() { r.checkRefusal(startNginx(r.T, plainNginx, r.nodes[0].Listen)) }

func (r *sharingRun) checkPreviousRelease() { r.checkRefusal(r.nodes[0].Listen) }

// checkRefusal checks that all calls succeed at a target that refuses the greeting, and that the client does not insist.
func (r *sharingRun) checkRefusal(target string) {
	r.Helper()
	through := r.connect(false, target)[0]
	clustertest.Await(r.T, "the client has sent a greeting", func() bool {
		r.runTogether(buildLanes(writeAndRead))
		return through.count().greetings > 0
	})
	r.runTogether(buildLanes(writeAndRead))
	if c := through.count(); c.greetings != 1 || c.accepted > 0 || len(c.shared) > 0 {
		r.Errorf("%d of %d greetings were accepted, and the client has sent %d frames", c.accepted, c.greetings, len(c.shared))
	}
}
