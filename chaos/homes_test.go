//go:build e2e

package chaos

import (
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/logging"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// TestRedisAtomicityUnderKills lets Redis clients on all nodes allocate order numbers and claim jobs, while
// each node in turn is killed and restarted. No number and no job may go to two clients. Clients never retry
// a command, because a command without a reply may have taken effect.
func TestRedisAtomicityUnderKills(t *testing.T) {
	if testing.Short() {
		t.Skip("kills five nodes, one after the other")
	}
	logging.Disable() // go-redis would log every refused connection to a dead node
	defer logging.Enable()
	rounds, rng := roundsAndRand(t)
	c := clustertest.New(t, 5, 5)
	c.Redis = true
	members := c.StartFounders()
	nodes := make([]*redis.Client, 0, len(members))
	for _, member := range members {
		n := redis.NewClient(&redis.Options{
			Addr: member.Redis, MaxRetries: -1, DialerRetries: 1,
			DialTimeout: time.Second, ReadTimeout: 5 * time.Second, PoolSize: 64, DisableIdentity: true,
		})
		t.Cleanup(func() { _ = n.Close() })
		nodes = append(nodes, n)
	}
	orders, jobs := &orderNumbers{nodes: nodes, given: make(map[int64]int)}, &jobClaims{t: t, nodes: nodes}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var clients sync.WaitGroup
	for i := range 10 {
		clients.Go(func() { orders.run(ctx) })
		clients.Go(func() { jobs.run(ctx, i) })
	}
	pause(t, time.Second)
	for range rounds {
		for _, i := range rng.Perm(len(nodes)) { // one of these nodes is the order counter's home, the replica that orders its writes
			victim := members[i]
			orders.longestGap.Store(0)
			victim.Kill()
			pause(t, 2*time.Second)
			t.Logf("%s killed: the longest gap between two INCRs was %v",
				victim.Name, time.Duration(orders.longestGap.Load()).Round(time.Millisecond))
			clustertest.StartAll(victim)
			pause(t, time.Second)
		}
	}
	cancel()
	clients.Wait()
	orders.check(t)
	jobs.check()
}

// orderNumbers records the numbers that clients allocate with INCR.
type orderNumbers struct {
	nodes      []*redis.Client
	longestGap atomic.Int64 // longest time between two successful INCRs, in nanoseconds

	mu      sync.Mutex
	given   map[int64]int
	unknown int
	last    time.Time // time of the latest successful INCR
}

func (o *orderNumbers) run(ctx context.Context) {
	for ctx.Err() == nil {
		reply, err := sendToAnyNode(ctx, o.nodes, "INCR", "orders")
		o.mu.Lock()
		if n, given := reply.(int64); err != nil || !given {
			o.unknown++
		} else {
			o.given[n]++
			if now := time.Now(); !o.last.IsZero() {
				o.longestGap.Store(max(o.longestGap.Load(), int64(now.Sub(o.last))))
			}
			o.last = time.Now()
		}
		o.mu.Unlock()
	}
}

func (o *orderNumbers) check(t *testing.T) {
	t.Helper()
	twice, highest := 0, int64(0)
	for n, times := range o.given {
		highest = max(highest, n)
		if times > 1 {
			twice++
		}
	}
	t.Logf("%d numbers were allocated, the highest is %d; %d INCRs have an unknown outcome", len(o.given), highest, o.unknown)
	if twice > 0 || len(o.given) == 0 || highest > int64(len(o.given)+o.unknown) {
		t.Errorf("%d numbers were allocated twice, and the highest is %d", twice, highest)
	}
}

// jobClaims creates jobs, and lets three workers try to claim each one concurrently.
type jobClaims struct {
	t     *testing.T
	nodes []*redis.Client

	jobs, unknown atomic.Int64
}

// claimMethods lists the ways to claim a job. In each, put returns the command that creates the job, and take
// returns the command that must succeed for only one worker.
var claimMethods = []struct {
	put, take func(job string) []any
}{
	{
		func(job string) []any { return []any{"SADD", "jobs", job} },
		func(job string) []any { return []any{"SREM", "jobs", job} },
	},
	{
		func(job string) []any { return []any{"ZADD", "queue", 1, job} },
		func(job string) []any { return []any{"ZREM", "queue", job} },
	},
	{
		func(job string) []any { return []any{"SET", job, "to do"} },
		func(job string) []any { return []any{"DEL", job} },
	},
	{
		func(string) []any { return []any{"PING"} },
		func(job string) []any { return []any{"SET", job, "mine", "NX"} },
	},
}

func (j *jobClaims) run(ctx context.Context, client int) {
	for i := 0; ctx.Err() == nil; i++ {
		way, job := claimMethods[i%len(claimMethods)], "job-"+strconv.Itoa(client)+"-"+strconv.Itoa(i)
		if _, err := sendToAnyNode(ctx, j.nodes, way.put(job)...); err != nil {
			// Skip this job. The failed command might still create it later, and so let two workers claim it
			// legitimately.
			continue
		}
		var got [3]string
		var workers sync.WaitGroup
		for w := range got {
			workers.Go(func() {
				reply, err := sendToAnyNode(ctx, j.nodes, way.take(job)...)
				if got[w] = "no"; err != nil {
					got[w] = "unknown"
				} else if reply == int64(1) || reply == "OK" {
					got[w] = "yes"
				}
			})
		}
		workers.Wait()
		j.checkClaims(way.take(job), got[:])
	}
}

// sendToAnyNode sends a command to a random node. It tries the next node only if it could not connect.
func sendToAnyNode(ctx context.Context, nodes []*redis.Client, command ...any) (reply any, err error) {
	first := rand.IntN(len(nodes))
	for i := range nodes {
		reply, err = nodes[(first+i)%len(nodes)].Do(context.WithoutCancel(ctx), command...).Result()
		if failed, ok := errors.AsType[*net.OpError](err); !ok || failed.Op != "dial" {
			break
		}
	}
	if errors.Is(err, redis.Nil) { // SET NX replies with nil if the key exists
		return nil, nil //nolint:nilnil // nil is a valid Redis reply
	}
	return reply, err
}

func (j *jobClaims) checkClaims(command []any, got []string) {
	j.jobs.Add(1)
	slices.Sort(got)
	unsure, yes := slices.Contains(got, "unknown"), 0
	for _, g := range got {
		if g == "yes" {
			yes++
		}
	}
	if unsure {
		j.unknown.Add(1)
	}
	if yes > 1 || yes == 0 && !unsure {
		j.t.Errorf("%v must succeed for exactly one of three workers, got %v", command, got)
	}
}

func (j *jobClaims) check() {
	j.t.Helper()
	j.t.Logf("%d jobs were claimed, %d of them with a worker that got no reply", j.jobs.Load(), j.unknown.Load())
	if j.jobs.Load() == j.unknown.Load() {
		j.t.Error("there is no job for which all workers got a reply")
	}
}
