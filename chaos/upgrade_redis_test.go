//go:build e2e

package chaos

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"golang.org/x/time/rate"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// The Redis databases that the load uses. Each has a different consistency mode.
const (
	taggedDB = 0 // keys with the same hash tag share a home, the replica that orders their writes
	plainDB  = 1 // starts out leaderless; the test makes it linearizable after the first upgrade
	queueDB  = 8 // linearizable as a whole, so that a command can change any of its keys atomically

	taggedBucket = "redis-0~slot"
	queueBucket  = "redis-8~one"
)

// dialRedis returns a client of one database. It never retries, which would hide a failure and could repeat a command.
func dialRedis(t *testing.T, address string, db int) *redis.Client {
	t.Helper()
	r := redis.NewClient(&redis.Options{
		Addr: address, DB: db, Protocol: 2, MaxRetries: -1, ReadTimeout: clustertest.Timeout, WriteTimeout: clustertest.Timeout,
	})
	t.Cleanup(func() { _ = r.Close() })
	return r
}

// checkReply sends a command, and returns an error unless the reply and want have the same formatted text.
func checkReply(ctx context.Context, r *redis.Client, want any, command ...any) error {
	got, err := r.Do(ctx, command...).Result()
	if err == nil && fmt.Sprint(got) != fmt.Sprint(want) {
		err = fmt.Errorf("wrong reply %.80s, want %.80s", fmt.Sprint(got), fmt.Sprint(want))
	}
	if err != nil {
		return fmt.Errorf("%.80s at %v: %w", fmt.Sprintf("%v", command), r, err)
	}
	return nil
}

// requireReply is like checkReply, but ends the test on an error.
func requireReply(t *testing.T, r *redis.Client, want any, command ...any) {
	t.Helper()
	if err := checkReply(t.Context(), r, want, command...); err != nil {
		t.Fatalf("broken: %v", err)
	}
}

// redisLoad has one Redis client per node, and a watcher that follows the changes in the database queueDB.
type redisLoad struct {
	t       *testing.T
	clients []*mixedClient
	// sent and acked count the increments of the one counter that all clients share.
	sent, acked atomic.Int64
	events      chan struct{} // signals that the watcher has received an event
	pace        *rate.Limiter // limits the rounds of all clients; a round has about 60 commands
}

// mixedClient sends commands of many types to one node. No other client writes its keys, so it knows what
// each reply must be.
type mixedClient struct {
	load      *redisLoad
	name, url string
	dbs       map[int]*redis.Client
	rounds    int
	watched   atomic.Int64 // the round number in the latest change event that was received for this client
}

func (c *mixedClient) key(name string) string { return name + ":" + c.name }

func (c *mixedClient) taggedKey(name string) string { return "{" + c.name + "}" + name }

func startRedisLoad(t *testing.T, s *clustertest.Cluster) *redisLoad {
	t.Helper()
	l := &redisLoad{t: t, events: make(chan struct{}, 1), pace: rate.NewLimiter(6, founders)}
	for i, url := range s.Endpoints() {
		c := &mixedClient{load: l, name: s.Slot(i).Name, url: url, dbs: make(map[int]*redis.Client)}
		for _, db := range []int{taggedDB, plainDB, queueDB} {
			c.dbs[db] = dialRedis(t, s.Slot(i).Redis, db)
		}
		l.clients = append(l.clients, c)
	}
	// This first command implicitly creates the database's bucket, with the properties that the watcher and
	// the create-only writes rely on.
	if err := l.clients[0].expect(t.Context(), "OK", "SET", "total", 0); err != nil {
		t.Fatal(err)
	}
	cl, err := client.New(s.Endpoints(), client.Config{})
	if err != nil {
		t.Fatal(err)
	}
	var watcher sync.WaitGroup
	watcher.Go(func() { l.watch(t.Context(), cl) })
	t.Cleanup(func() {
		watcher.Wait()
		cl.Close()
	})
	return l
}

// watch follows the iteration (round) numbers that the clients' scripts store, and checks that they never
// decrease.
func (l *redisLoad) watch(ctx context.Context, cl *client.Client) {
	for event, err := range cl.Watch(ctx, queueBucket, client.Watch{Prefix: "round:"}) {
		if err != nil {
			if ctx.Err() == nil {
				l.t.Errorf("broken: the watch failed: %v", err)
			}
			return
		}
		if event.Reset {
			continue
		}
		i := slices.IndexFunc(l.clients, func(c *mixedClient) bool { return c.key("round") == event.Key.Name })
		if i < 0 || len(event.Siblings) != 1 {
			l.t.Errorf("broken: the watcher received an event that no client caused: %+v", event)
			return
		}
		round, _ := strconv.ParseInt(string(event.Siblings[0].Data), 10, 64)
		if before := l.clients[i].watched.Swap(round); round < before {
			l.t.Errorf("broken: the watcher received %s = %d after %d", event.Key.Name, round, before)
		}
		select {
		case l.events <- struct{}{}:
		default:
		}
	}
}

// run keeps the given clients busy while action runs, and then for two more rounds of commands each. It then
// waits until the change feed has delivered each client's last write. Any failed command ends the test,
// because the expected values of the keys are unknown from then on.
func (l *redisLoad) run(phase string, clients []*mixedClient, action func()) {
	l.t.Helper()
	var workers sync.WaitGroup
	var done atomic.Bool
	for _, c := range clients {
		workers.Go(func() {
			for after := 0; after < 2 && !l.t.Failed() && l.pace.Wait(l.t.Context()) == nil; {
				if err := l.runRound(l.t.Context(), c, clients); err != nil {
					l.t.Errorf("broken: %s, round %d of %s: %v", phase, c.rounds, c.name, err)
				}
				if done.Load() {
					after++
				}
			}
		})
	}
	func() {
		defer workers.Wait()
		defer done.Store(true)
		action()
	}()
	if l.t.Failed() {
		l.t.FailNow()
	}
	deadline := time.After(clustertest.Timeout)
	for _, c := range clients {
		if err := c.expect(l.t.Context(), l.acked.Load(), "GET", "total"); err != nil {
			l.t.Fatalf("broken: %s: %v", phase, err)
		}
		for c.watched.Load() != int64(c.rounds) {
			select {
			case <-l.events:
			case <-deadline:
				l.t.Fatalf("broken: %s: the watcher received round %d of %s, want %d", phase, c.watched.Load(), c.name, c.rounds)
			}
		}
	}
}

// runRound sends every kind of write through c, and reads the results through each of the readers.
func (l *redisLoad) runRound(ctx context.Context, c *mixedClient, readers []*mixedClient) error {
	c.rounds++
	for _, db := range []int{taggedDB, plainDB} {
		if err := c.sendBatch(ctx, db); err != nil {
			return fmt.Errorf("database %d: %w", db, err)
		}
	}
	for _, step := range []func(context.Context, []*mixedClient) error{c.processJob, c.setLargeValue, c.raceForLocks} {
		if err := step(ctx, readers); err != nil {
			return err
		}
	}
	l.sent.Add(1)
	if err := c.dbs[queueDB].Incr(ctx, "total").Err(); err != nil {
		return fmt.Errorf("INCR total: %w", err)
	}
	least := l.acked.Add(1)
	for _, r := range readers {
		total, err := r.dbs[queueDB].Get(ctx, "total").Int64()
		if most := l.sent.Load(); err != nil || total < least || total > most {
			return errors.Join(fmt.Errorf("GET total at %s: %d, want %d to %d", r.name, total, least, most), err)
		}
		if n, err := r.dbs[taggedDB].Get(ctx, c.taggedKey("count")).Int(); err != nil || n != c.rounds {
			return errors.Join(fmt.Errorf("the counter in database %d at %s: %d, want %d", taggedDB, r.name, n, c.rounds), err)
		}
	}
	return nil
}

// expect checks the reply to a command in queueDB.
func (c *mixedClient) expect(ctx context.Context, want any, command ...any) error {
	return checkReply(ctx, c.dbs[queueDB], want, command...)
}

// finishJob takes a job from the list KEYS[1], records it in the hash KEYS[2], and counts it in KEYS[3].
const finishJob = `local job = redis.call('RPOP', KEYS[1])
redis.call('HSET', KEYS[2], 'last', job)
return {job, redis.call('HINCRBY', KEYS[2], 'done', 1), redis.call('INCR', KEYS[3])}`

// processJob moves one job through a queue. After each write, it reads the changed keys through all readers.
func (c *mixedClient) processJob(ctx context.Context, readers []*mixedClient) error {
	n, ready, active, stats, round := c.rounds, c.key("ready"), c.key("active"), c.key("stats"), c.key("round")
	type exchange struct {
		command []any
		reply   any
	}
	for _, step := range []struct {
		write exchange
		reads []exchange
	}{
		{exchange{[]any{"LPUSH", ready, n}, 1}, []exchange{
			{[]any{"LRANGE", ready, 0, -1}, []int{n}},
		}},
		{exchange{[]any{"LMOVE", ready, active, "RIGHT", "LEFT"}, n}, []exchange{
			{[]any{"LLEN", ready}, 0},
			{[]any{"LRANGE", active, 0, -1}, []int{n}},
		}},
		{exchange{[]any{"EVAL", finishJob, 3, active, stats, round}, []int{n, n, n}}, []exchange{
			{[]any{"GET", round}, n},
			{[]any{"HMGET", stats, "last", "done"}, []int{n, n}},
			{[]any{"LLEN", active}, 0},
		}},
	} {
		if err := c.expect(ctx, step.write.reply, step.write.command...); err != nil {
			return err
		}
		for _, r := range readers {
			for _, read := range step.reads {
				if err := r.expect(ctx, read.reply, read.command...); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// setLargeValue writes a 2 MB value in every tenth round of commands. Such a value is too large to be stored
// inside its record.
func (c *mixedClient) setLargeValue(ctx context.Context, readers []*mixedClient) error {
	if c.rounds%10 != 1 {
		return nil
	}
	large := strings.Repeat(fmt.Sprintf("%7d,", c.rounds), 250_000)
	if err := c.expect(ctx, "OK", "SET", c.key("large"), large); err != nil {
		return err
	}
	for _, r := range readers {
		if err := r.expect(ctx, large, "GET", c.key("large")); err != nil {
			return err
		}
	}
	return nil
}

// raceForLocks sends an exclusive (create-only) write of one new key through all nodes concurrently. It does
// so in an ordinary bucket and in a linearizable one. Exactly one write must succeed in the linearizable bucket.
// In the other, the writes may also all withdraw.
func (c *mixedClient) raceForLocks(ctx context.Context, nodes []*mixedClient) error {
	web := rawClient{t: c.load.t, http: http.DefaultClient}
	for _, bucket := range []string{"locks", queueBucket} {
		path := fmt.Sprintf("/kv/%s/lock-%s-%d?exclusive=true", bucket, c.name, c.rounds)
		replies := make([]reply, len(nodes))
		var writers sync.WaitGroup
		for i, node := range nodes {
			writers.Go(func() { replies[i] = web.send(ctx, node.url, http.MethodPut, path, node.name, "") })
		}
		writers.Wait()
		winners := 0
		for i, r := range replies {
			if r.ok() {
				winners++
			} else if r.status != http.StatusPreconditionFailed {
				return fmt.Errorf("PUT %s at %s: %d %s", path, nodes[i].name, r.status, r.body)
			}
		}
		if winners > 1 || winners == 0 && bucket == queueBucket {
			return fmt.Errorf("PUT %s succeeded at %d nodes, want 1", path, winners)
		}
	}
	return nil
}

// sendBatch sends several commands and checks the replies. In a database with key groups, it alternates between a pipeline
// and a transaction from round to round.
func (c *mixedClient) sendBatch(ctx context.Context, db int) error {
	n, key := strconv.Itoa(c.rounds), c.taggedKey
	p := c.dbs[db].Pipeline()
	if db == taggedDB && c.rounds%2 == 0 {
		p = c.dbs[db].TxPipeline()
	}
	want := map[*redis.Cmd]string{
		p.Do(ctx, "INCR", key("count")):                    n,
		p.Do(ctx, "SET", key("value"), n, "EX", 1000):      "OK",
		p.Do(ctx, "GET", key("value")):                     n,
		p.Do(ctx, "SADD", key("set"), n):                   "1",
		p.Do(ctx, "SCARD", key("set")):                     n,
		p.Do(ctx, "HINCRBY", key("hash"), "count", 1):      n,
		p.Do(ctx, "HSET", key("hash"), "a"+n, n, "b"+n, n): "2",
		p.Do(ctx, "ZADD", key("jobs"), n, n):               "1",
		p.Do(ctx, "ZREM", key("jobs"), n):                  "1",
	}
	if db == taggedDB {
		want[p.Do(ctx, "SETNX", key("lock"), n)] = "1"
		want[p.Do(ctx, "DEL", key("lock"))] = "1"
		want[p.Do(ctx, "EVAL", "return redis.call('INCR', KEYS[1])", 1, key("script"))] = n
		want[p.Do(ctx, "MGET", key("count"), key("value"))] = fmt.Sprint([]string{n, n})
	}
	if _, err := p.Exec(ctx); err != nil {
		return err
	}
	for cmd, reply := range want {
		if fmt.Sprint(cmd.Val()) != reply {
			return fmt.Errorf("%v, want %s", cmd, reply)
		}
	}
	return nil
}
