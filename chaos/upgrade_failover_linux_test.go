//go:build e2e

package chaos

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/redis/go-redis/v9"
	"golang.org/x/time/rate"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// TestUpgradeWithFailover kills and suspends each node of a mixed cluster, while clients of the other nodes write keys
// of which it is the home. With one upgraded node, that node's successor runs the previous release. With two, the old
// node's successor runs this one. The writes must resume without the home, and none may be lost or applied twice.
func TestUpgradeWithFailover(t *testing.T) {
	t.Parallel()
	s := startPreviousRelease(t, founders)
	programs := slices.Repeat([]string{s.previous}, founders)
	loads := make([]*failoverLoad, founders)
	for i, home := range s.nodes {
		loads[i] = newFailoverLoad(s, home)
	}
	for upgraded := range founders - 1 {
		programs[upgraded] = clustertest.Binary
		s.restartAs(clustertest.Binary, s.nodes[upgraded])
		for i, home := range s.nodes {
			loads[i].run(home.Kill, func() { s.restartAs(programs[i], home) })
		}
		for i, home := range s.nodes {
			loads[i].run(func() { home.Signal(syscall.SIGSTOP) }, func() { home.Signal(syscall.SIGCONT) })
			awaitStable(s.nodes)
		}
	}
	for _, l := range loads {
		for _, node := range s.nodes {
			l.check(dialRedis(t, node.Redis, taggedDB))
		}
		t.Logf("%d pushes and %d increments acknowledged, %d and %d unknown", len(l.pushed), len(l.counted), len(l.maybePushed), l.maybeCounted)
	}
}

// failoverLoad writes a list and a counter that have the same home. A push is a procedure, and an increment is not.
type failoverLoad struct {
	t             *testing.T
	list, counter string
	clients       []*redis.Client // one for each node but the home
	lastElement   atomic.Int64

	mu           sync.Mutex
	pushed       map[string]int64 // the reply to each element's push, which is its position from 1
	maybePushed  map[string]bool  // the elements whose push has an unknown outcome
	counted      []int64          // the replies to the increments
	maybeCounted int
}

func newFailoverLoad(s *mixedCluster, home *clustertest.Node) *failoverLoad {
	l := &failoverLoad{
		t: s.T, list: findKey(home, taggedBucket, "list", home.Name), counter: findKey(home, taggedBucket, "counter", home.Name),
		pushed: make(map[string]int64), maybePushed: make(map[string]bool),
	}
	for _, node := range s.nodes {
		if node != home {
			l.clients = append(l.clients, dialRedis(s.T, node.Redis, taggedDB))
		}
	}
	requireReply(s.T, l.clients[0], "OK", "SET", l.counter, 0)
	return l
}

// run injects a fault and heals it. Every client must complete some writes before, between and after these steps.
func (l *failoverLoad) run(inject, heal func()) {
	l.t.Helper()
	ctx, stop := context.WithCancel(l.t.Context())
	var workers sync.WaitGroup
	defer workers.Wait()
	defer stop()
	completed := make([]atomic.Int64, len(l.clients))
	for i, r := range l.clients {
		workers.Go(func() {
			for pace := rate.NewLimiter(25, 1); pace.Wait(ctx) == nil; {
				if l.write(context.WithoutCancel(ctx), r) {
					completed[i].Add(1)
				}
			}
		})
	}
	awaitWrites := func(phase string) {
		l.t.Helper()
		for i, r := range l.clients {
			goal := completed[i].Load() + 3
			clustertest.Await(l.t, fmt.Sprintf("%v writes %s the fault", r, phase), func() bool { return completed[i].Load() >= goal })
		}
	}
	awaitWrites("before")
	inject()
	awaitWrites("during")
	heal()
	awaitWrites("after")
}

// write sends a push and an increment concurrently, and reports whether both succeeded.
func (l *failoverLoad) write(ctx context.Context, r *redis.Client) bool {
	element, p := strconv.FormatInt(l.lastElement.Add(1), 10), r.Pipeline()
	push, increment := p.RPush(ctx, l.list, element), p.Incr(ctx, l.counter)
	_, err := p.Exec(ctx)
	l.mu.Lock()
	defer l.mu.Unlock()
	if push.Err() == nil {
		l.pushed[element] = push.Val()
	} else if l.mayBeApplied(push.Err()) {
		l.maybePushed[element] = true
	}
	if increment.Err() == nil {
		l.counted = append(l.counted, increment.Val())
	} else if l.mayBeApplied(increment.Err()) {
		l.maybeCounted++
	}
	return err == nil
}

// mayBeApplied reports whether a failed command has an unknown outcome. It fails the test if no failover explains err.
func (l *failoverLoad) mayBeApplied(err error) bool {
	switch code, _, _ := strings.Cut(err.Error(), " "); code {
	case "NOREPLICAS", "TRYAGAIN", "LOADING":
		return false
	case "TIMEOUT":
	default:
		l.t.Errorf("broken: a write failed with %v", err)
	}
	return true
}

// check compares the list and the counter, as r reads them, with the replies to all writes.
func (l *failoverLoad) check(r *redis.Client) {
	l.t.Helper()
	elements, err := r.LRange(l.t.Context(), l.list, 0, -1).Result()
	if err != nil {
		l.t.Fatalf("broken: LRANGE at %v: %v", r, err)
	}
	positions := make(map[string]int64)
	for i, element := range elements {
		if positions[element] != 0 || (l.pushed[element] == 0 && !l.maybePushed[element]) {
			l.t.Fatalf("broken: at %v, the push of %s was applied twice, or although it was refused", r, element)
		}
		positions[element] = int64(i + 1)
	}
	for element, want := range l.pushed {
		if positions[element] != want {
			l.t.Fatalf("broken: at %v, the element %s has the position %d, but its push replied %d", r, element, positions[element], want)
		}
	}
	replies := slices.Compact(slices.Sorted(slices.Values(l.counted)))
	total, err := r.Get(l.t.Context(), l.counter).Int64()
	if err != nil || len(replies) != len(l.counted) || total < slices.Max(replies) || total > int64(len(replies)+l.maybeCounted) {
		l.t.Errorf("broken: at %v, the counter is %d (error %v) after %d increments with %d different replies, and %d unknown ones",
			r, total, err, len(l.counted), len(replies), l.maybeCounted)
	}
}
