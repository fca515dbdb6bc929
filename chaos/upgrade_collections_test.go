//go:build e2e

package chaos

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"golang.org/x/time/rate"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/kv"
)

// manyItems is more than one page of a collection or a listing, and more than one batch of a delete.
const manyItems = max(message.MaxRange, message.MaxList, message.MaxOps) + 100

// TestUpgradeWithLargeCollections reads and deletes collections of several pages in a mixed cluster. The client's node
// and the key's home share that work, and releases divide it differently.
func TestUpgradeWithLargeCollections(t *testing.T) {
	t.Parallel()
	s := startPreviousRelease(t, founders)
	first := listReplicas(s.nodes[0], queueBucket, "any")[0].Node
	slot := slices.IndexFunc(s.nodes, func(n *clustertest.Node) bool { return n.Name == first })
	home, upgraded, old := s.nodes[slot], s.nodes[(slot+1)%founders], s.nodes[(slot+2)%founders]
	checkThrough := func(name string, node *clustertest.Node) {
		t.Run(name, func(t *testing.T) {
			c := &collectionClient{t: t, node: node, redis: dialRedis(t, node.Redis, taggedDB), key: findKey(node, taggedBucket, "k", first)}
			for _, n := range s.nodes {
				c.everywhere = append(c.everywhere, dialRedis(t, n.Redis, taggedDB))
			}
			c.checkHash()
			c.checkSet()
			c.checkSortedSet()
			c.checkList()
			c.checkDatabase(s.nodes)
		})
	}
	s.restartAs(clustertest.Binary, upgraded)
	checkThrough("new node, old home", upgraded)
	s.restartAs(clustertest.Binary, home)
	checkThrough("old node, new home", old)
	checkThrough("new node, new home", upgraded)
}

// collectionClient stores one collection after another under the same key, through one node.
type collectionClient struct {
	t          *testing.T
	node       *clustertest.Node
	key        string
	redis      *redis.Client
	everywhere []*redis.Client // one client for each node
}

// makeArguments returns the words of format for each number below count.
func makeArguments(format string, count int) (words []any) {
	for i := range count {
		words = append(words, splitCommand(fmt.Sprintf(format, i))...)
	}
	return words
}

func (c *collectionClient) expect(want any, command string, args ...any) {
	c.t.Helper()
	requireReply(c.t, c.redis, want, append([]any{command, c.key}, args...)...)
}

// checkHash reads a hash while a writer changes its first and last field together, which sends the reads to the home.
func (c *collectionClient) checkHash() {
	c.expect(manyItems, "HSET", makeArguments("%04d 0", manyItems)...)
	first, last := "0000", fmt.Sprintf("%04d", manyItems-1)
	ctx, stop := context.WithCancel(c.t.Context())
	var writer sync.WaitGroup
	defer writer.Wait()
	defer stop()
	writer.Go(func() {
		for n, pace := 1, rate.NewLimiter(100, 1); pace.Wait(ctx) == nil; n++ {
			if err := checkReply(context.WithoutCancel(ctx), c.redis, 0, "HSET", c.key, first, n, last, n); err != nil {
				c.t.Errorf("broken: %v", err)
				return
			}
		}
	})
	for range 5 {
		fields, err := c.redis.HGetAll(ctx, c.key).Result()
		if err != nil || len(fields) != manyItems || fields[first] != fields[last] {
			c.t.Fatalf("broken: HGETALL: %d fields, the first is %q and the last %q, error %v", len(fields), fields[first], fields[last], err)
		}
		c.checkPages("hash", "")
	}
	stop()
	writer.Wait()
	c.expect(1, "DEL")
	c.checkDeleted("HLEN", "HSET", "new", 1)
}

func (c *collectionClient) checkSet() {
	members := makeArguments("%04d", manyItems)
	c.expect(manyItems, "SADD", members...)
	c.expect(members, "SMEMBERS")
	c.checkPages("set", "")
	if got := c.send(http.MethodDelete, "set", ""); got != fmt.Sprintf(`{"removed":%d}`, manyItems) {
		c.t.Errorf("broken: the delete of %d members returned %s", manyItems, got)
	}
	c.checkDeleted("SCARD", "SADD", "new")
}

func (c *collectionClient) checkSortedSet() {
	c.expect(manyItems, "ZADD", makeArguments("%d m%[1]d", manyItems)...)
	c.expect(makeArguments("m%d %[1]d", manyItems), "ZRANGE", 0, -1, "WITHSCORES")
	c.checkPages("zset", "by=score")
	c.send(http.MethodDelete, "kv", "items=true")
	c.checkDeleted("ZCARD", "ZADD", 1, "new")
}

func (c *collectionClient) checkList() {
	elements := makeArguments("%d", 66_000) // more chunks than one page holds, or one step removes
	c.expect(len(elements), "RPUSH", elements...)
	c.expect(elements, "LRANGE", 0, -1)
	c.expect(1, "DEL")
	c.checkDeleted("LLEN", "RPUSH", "new")
}

// checkDatabase lists and flushes a database whose keys all have the same home.
func (c *collectionClient) checkDatabase(nodes []*clustertest.Node) {
	r := dialRedis(c.t, c.node.Redis, queueDB)
	requireReply(c.t, r, "OK", append([]any{"MSET"}, makeArguments("%04d v", manyItems)...)...)
	requireReply(c.t, r, manyItems, "DBSIZE")
	requireReply(c.t, r, makeArguments("%04d", manyItems), "KEYS", "*")
	requireReply(c.t, r, "OK", "FLUSHDB")
	for _, node := range nodes {
		requireReply(c.t, dialRedis(c.t, node.Redis, queueDB), 0, "DBSIZE")
	}
}

// checkDeleted checks that no node shows the key, and that none shows an old item after a command has added a new one.
// It then deletes the key again.
func (c *collectionClient) checkDeleted(count, add string, item ...any) {
	c.t.Helper()
	for _, r := range c.everywhere {
		requireReply(c.t, r, 0, "EXISTS", c.key)
	}
	c.expect(1, add, item...)
	for _, r := range c.everywhere {
		requireReply(c.t, r, 1, count, c.key)
	}
	c.expect(1, "DEL")
}

// checkPages reads the collection over HTTP, and checks the total number of items in its pages.
func (c *collectionClient) checkPages(route, query string) {
	c.t.Helper()
	total := 0
	for after := ""; total <= manyItems; {
		var page struct {
			Items any    `json:"items"` // an object for a hash, and otherwise an array
			Next  string `json:"next"`
		}
		if err := json.Unmarshal([]byte(c.send(http.MethodGet, route, strings.TrimPrefix(query+after, "&"))), &page); err != nil {
			c.t.Fatal(err)
		}
		members, _ := page.Items.([]any)
		fields, _ := page.Items.(map[string]any)
		if total += len(members) + len(fields); page.Next == "" {
			break
		}
		after = "&after=" + url.QueryEscape(page.Next)
	}
	if total != manyItems {
		c.t.Fatalf("broken: the pages of the %s have %d items, want %d", route, total, manyItems)
	}
}

// send sends an HTTP request for the key, and returns the response's body. A write has an ID, as from the Go client.
func (c *collectionClient) send(method, route, query string) string {
	c.t.Helper()
	web, id := rawClient{t: c.t, http: http.DefaultClient}, ""
	if method != http.MethodGet {
		id = kv.NewWriteID(time.Now(), rand.Uint64).String()
	}
	path := fmt.Sprintf("/%s/%s/%s?%s", route, taggedBucket, c.key, query)
	r := web.send(c.t.Context(), c.node.URL, method, path, "", id)
	if !r.ok() {
		c.t.Fatalf("broken: %s %s: %d %s", method, path, r.status, r.body)
	}
	return strings.TrimSpace(string(r.body))
}
