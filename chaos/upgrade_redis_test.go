package chaos

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/redis/go-redis/v9"
)

// TestUpgradeWithRedisClients upgrades node by node while clients send pipelines and transactions with commands of
// all kinds, and then gives the database its homes. No command at a node that runs may fail, and each is done
// once.
func TestUpgradeWithRedisClients(t *testing.T) {
	previous := os.Getenv("CHAOS_LAST_RELEASE")
	if previous == "" {
		t.Skip("CHAOS_LAST_RELEASE names no program of the previous release")
	}
	s := newSite(t, founders)
	s.program = previous
	nodes, clients := make([]*process, founders), make([]*mixedClient, founders)
	start := func(i int) { nodes[i] = s.start(memberName(i), i, "--redis="+s.address(redisPorts, i)) }
	for i := range nodes {
		start(i)
	}
	for i, p := range nodes {
		p.awaitReady()
		clients[i] = &mixedClient{Client: redis.NewClient(&redis.Options{Addr: s.address(redisPorts, i), MaxRetries: -1}), name: p.name}
		t.Cleanup(func() { _ = clients[i].Close() })
	}
	s.program = binary
	for i, p := range nodes {
		during(t, append(clients[:i:i], clients[i+1:]...), func() {
			p.stop()
			start(i)
			nodes[i].awaitReady()
		})
		during(t, clients, func() {})
	}
	// The clients rest: a write that is under way at this moment may end with an unknown outcome.
	if out, err := s.tell(nodes[0].url, "bucket", "set", "redis-0", "--home"); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	during(t, clients, func() {})
}

// during has clients work while something is done, and for twenty rounds each after it.
func during(t *testing.T, clients []*mixedClient, do func()) {
	t.Helper()
	var all sync.WaitGroup
	var done atomic.Bool
	for _, c := range clients {
		all.Go(func() {
			for after := 0; after < 20 && !t.Failed(); {
				if err := c.round(t.Context()); err != nil {
					t.Errorf("round %d at %s: %v", c.rounds, c.name, err)
				}
				if done.Load() {
					after++
				}
			}
		})
	}
	defer all.Wait()
	defer done.Store(true)
	do()
}

// mixedClient has keys of its own, so that it knows each answer.
type mixedClient struct {
	*redis.Client

	name   string
	rounds int
}

// round sends one pipeline, or one transaction.
func (c *mixedClient) round(ctx context.Context) error {
	c.rounds++
	n, key := strconv.Itoa(c.rounds), func(name string) string { return c.name + name }
	p := c.Pipeline()
	if c.rounds%2 == 0 {
		p = c.TxPipeline()
	}
	want := map[*redis.Cmd]string{
		p.Do(ctx, "INCR", key("count")):                                           n,
		p.Do(ctx, "SET", key("value"), n, "EX", 1000):                             "OK",
		p.Do(ctx, "GET", key("value")):                                            n,
		p.Do(ctx, "SADD", key("set"), n):                                          "1",
		p.Do(ctx, "SCARD", key("set")):                                            n,
		p.Do(ctx, "HINCRBY", key("hash"), "count", 1):                             n,
		p.Do(ctx, "HSET", key("hash"), "a"+n, n, "b"+n, n):                        "2",
		p.Do(ctx, "ZADD", key("jobs"), n, n):                                      "1",
		p.Do(ctx, "ZREM", key("jobs"), n):                                         "1",
		p.Do(ctx, "SETNX", key("lock"), n):                                        "1",
		p.Do(ctx, "DEL", key("lock")):                                             "1",
		p.Do(ctx, "EVAL", "return redis.call('INCR', KEYS[1])", 1, key("script")): n,
		p.Do(ctx, "MGET", key("count"), key("value")):                             fmt.Sprint([]string{n, n}),
	}
	if _, err := p.Exec(ctx); err != nil {
		return err
	}
	for cmd, answer := range want {
		if fmt.Sprint(cmd.Val()) != answer {
			return fmt.Errorf("%v, want %s", cmd, answer)
		}
	}
	return nil
}
