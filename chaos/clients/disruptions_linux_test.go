//go:build clients

package clients

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9/logging"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

var only = flag.String("libraries", "", "comma-separated libraries that TestDisruptions runs, instead of all")

// roundPause is the time between two rounds of a library. It leaves CPU time for the nodes.
const roundPause = 500 * time.Millisecond

// disruption takes down each node in turn. The node always returns with the binary under test.
type disruption struct {
	name      string
	signal    os.Signal
	staysDown bool // whether the node returns only after all libraries have worked without it
	isUpgrade bool // whether the cluster starts with the previous release
}

// All libraries work concurrently while each node goes down and returns. They may report errors, but no result may be wrong, and every
// round of work must succeed in the end.
func TestDisruptions(t *testing.T) {
	installLibraries(t)
	logging.Disable()
	for _, mode := range []string{"standalone", "cluster"} {
		for _, how := range []disruption{
			{name: "kill", signal: os.Kill, staysDown: true},
			{name: "restart", signal: os.Interrupt},
			{name: "upgrade", signal: os.Interrupt, isUpgrade: true},
		} {
			t.Run(mode+"/"+how.name, func(t *testing.T) { checkDisruption(t, mode, how) })
		}
	}
}

func checkDisruption(t *testing.T, mode string, how disruption) {
	t.Helper()
	c := clustertest.New(t, 3, 4) // the last slot is for the load balancer
	c.Seeds = 3
	if how.isUpgrade {
		if c.Program = os.Getenv("CHAOS_LAST_RELEASE"); c.Program == "" {
			t.Fatal("CHAOS_LAST_RELEASE is not set: run make bin/starling-0.8, and set it to the absolute path of that file")
		}
	}
	d := startRedisNodes(t, c, mode, "open")
	c.Program = clustertest.Binary
	d.movePrimaryFirst(t)
	w := startWorkers(t, d, c.Slot(3).Redis)
	w.awaitRounds("before the first node goes down")
	for _, n := range d.nodes {
		w.runWithoutPauses(func() { n.StopWith(how.signal) })
		if how.staysDown {
			w.awaitRounds("while " + n.Name + " is down")
		}
		clustertest.StartAll(n)
		d.awaitSafeToStop(t)
		w.awaitRounds("after the return of " + n.Name)
	}
	w.awaitRounds("at the end")
}

// startWorkers starts the libraries that work in the deployment's mode. In standalone mode, the programs that know only a single server
// use a load balancer at the given address.
func startWorkers(t *testing.T, d *deployment, balancer string) *workers {
	t.Helper()
	ctx, addresses, clients := t.Context(), d.listAddresses(), failoverLibraries
	if d.mode == "standalone" {
		startBalancer(t, balancer, addresses)
		addresses, clients = []string{balancer}, slices.Concat(clients, sentinelLibraries)
	}
	programs := listPrograms(t, d.mode, addresses...)
	w := &workers{t: t}
	t.Cleanup(w.stop)
	for _, name := range slices.Concat([]string{"rueidis"}, clients, slices.Sorted(maps.Keys(programs))) {
		switch {
		case *only != "" && !slices.Contains(strings.Split(*only, ","), name):
		case name == "rueidis":
			w.start(name, makeCacheRound(t, d))
		case programs[name] != nil:
			w.start(name, startScript(ctx, t, programs[name]...).runRound)
		default:
			l := startLoad(ctx, t, d, name)
			w.start(name, func(int) error { return l.runRound(ctx) })
		}
	}
	if len(w.all) == 0 {
		t.Fatalf("none of the libraries %s runs in this mode", *only)
	}
	return w
}

// awaitSafeToStop waits until each node passes the check that operators run before they stop it.
func (d *deployment) awaitSafeToStop(t *testing.T) {
	t.Helper()
	for _, n := range d.nodes {
		clustertest.Await(t, n.Name+" may be stopped", func() bool {
			status, _ := clustertest.Send(http.MethodGet, n.Listen, "/ok-to-stop", "")
			return status == http.StatusOK
		})
	}
}

// makeCacheRound returns a round in which the cache of rueidis must show an increment of one counter on each node.
func makeCacheRound(t *testing.T, d *deployment) func(round int) error {
	t.Helper()
	writer, read := startGoRedis(t, d), startRueidis(t, d)
	var counts [len(hashTags)]int64
	var writtenIn [len(hashTags)]int
	return func(round int) (err error) {
		for i, key := range hashTags {
			if writtenIn[i] != round { // a second write would hide a lost invalidation
				if counts[i], err = writer.increment(t.Context(), key); err != nil {
					return err
				}
				writtenIn[i] = round
			}
		}
		for i, key := range hashTags {
			read(key) // fills the cache
			reply := read(key)
			if count, _ := strconv.ParseInt(strings.TrimSuffix(reply, " true"), 10, 64); count < counts[i] {
				return fmt.Errorf("the cache does not have %s=%d yet: %s", key, counts[i], reply)
			}
		}
		return nil
	}
}

// workers repeats the rounds of all libraries until the test ends.
type workers struct {
	t         *testing.T
	all       []*worker
	running   sync.WaitGroup
	skipPause atomic.Bool
}

// worker is the progress of one library.
type worker struct {
	name            string
	rounds, retries atomic.Int64
	lastError       atomic.Pointer[error]
	hasFailed       atomic.Bool
}

// start runs the rounds of a library, beginning with 1. It repeats a round until that succeeds.
func (w *workers) start(name string, runRound func(round int) error) {
	l, ctx := &worker{name: name}, w.t.Context()
	w.all = append(w.all, l)
	w.running.Go(func() {
		for !l.hasFailed.Load() {
			err := runRound(int(l.rounds.Load()) + 1)
			switch {
			case ctx.Err() != nil:
				return
			case err == nil:
				l.rounds.Add(1)
			case errors.Is(err, errWrongResult), errors.Is(err, errExited):
				w.t.Errorf("%s: %v", name, err)
				l.hasFailed.Store(true)
			default:
				l.retries.Add(1)
				l.lastError.Store(&err)
			}
			if err != nil || !w.skipPause.Load() {
				_ = deadline.Sleep(ctx, roundPause)
			}
		}
	})
}

// runWithoutPauses calls action while every library is in the middle of a round.
func (w *workers) runWithoutPauses(action func()) {
	w.skipPause.Store(true)
	defer w.skipPause.Store(false)
	_ = deadline.Sleep(w.t.Context(), 2*roundPause)
	action()
}

// awaitRounds waits until every library has finished its current round and a whole further one.
func (w *workers) awaitRounds(phase string) {
	w.t.Helper()
	goals, start := map[*worker]int64{}, time.Now()
	for _, l := range w.all {
		goals[l] = l.rounds.Load() + 2
	}
	late, last := slices.Clone(w.all), ""
	clustertest.Poll(func() bool {
		last = late[0].name
		late = slices.DeleteFunc(late, func(l *worker) bool { return l.hasFailed.Load() || l.rounds.Load() >= goals[l] })
		return len(late) == 0
	})
	w.t.Logf("%s: waited %.0f s, longest for %s", phase, time.Since(start).Seconds(), last)
	for _, l := range late {
		w.t.Errorf("%s is stuck %s", l.name, phase)
		l.hasFailed.Store(true)
	}
}

// stop waits for the workers after the test's context has ended, and prints their results.
func (w *workers) stop() {
	w.running.Wait()
	for _, l := range w.all {
		result := fmt.Sprintf("%-20s %4d rounds, %4d retries", l.name, l.rounds.Load(), l.retries.Load())
		if err := l.lastError.Load(); err != nil {
			result += fmt.Sprintf(", the last after: %.200v", *err)
		}
		w.t.Log(result)
	}
}

// startBalancer forwards connections to one node until that refuses them, and then to the next. If the nodes go down in the given order,
// each of them therefore takes all connections with it.
func startBalancer(t *testing.T, address string, nodes []string) {
	t.Helper()
	listener, err := new(net.ListenConfig).Listen(t.Context(), "tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	var running sync.WaitGroup
	t.Cleanup(func() { _ = listener.Close(); running.Wait() })
	running.Go(func() {
		for current := 0; ; {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			node, err := new(net.Dialer).DialContext(t.Context(), "tcp", nodes[current])
			if err != nil {
				current = (current + 1) % len(nodes)
				_ = client.Close()
				continue
			}
			running.Go(func() { _, _ = io.Copy(node, client); _ = node.Close() })
			running.Go(func() { _, _ = io.Copy(client, node); _ = client.Close() })
		}
	})
}
