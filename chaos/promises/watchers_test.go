//go:build e2e

package promises

import (
	"bufio"
	"context"
	"encoding/json"
	"flag"
	"math/rand/v2"
	"net/http"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

var (
	calm         = flag.Bool("calm", false, "TestWatchers: no faults, watchers that stay, and 200 changes a second")
	watcherCount = flag.Int("watchers", 20, "TestWatchers: the number of watchers")
	partitions   = flag.Int("partitions", 1024, "TestWatchers: the number of partitions")
)

const (
	writerCount = 16
	// watchedKeys is the number of distinct keys. A full run makes five times as many writes, so most of them
	// replace a value.
	watchedKeys = 20_000
)

// TestWatchers makes as many writes as the -size flag says, while random nodes of a five-node cluster are
// killed and a sixth node joins. Each watcher reconnects to another node every few seconds, and must end up
// with the last value of every key.
func TestWatchers(t *testing.T) {
	cluster := newCluster(t, 5)
	all := startNodes(cluster, "--partitions="+strconv.Itoa(*partitions))
	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	defer running.Wait()
	defer stop()
	w := &writeLog{acked: make([]atomic.Int64, *size+1), last: make([]atomic.Int64, watchedKeys)}
	watchers := make([]*watcher, *watcherCount)
	for i := range watchers {
		watchers[i] = &watcher{writeLog: w, latest: make([]atomic.Int64, watchedKeys)}
		running.Go(func() { watchers[i].run(ctx, all) })
	}
	clustertest.Await(t, "all watchers have a cursor", func() bool {
		return !slices.ContainsFunc(watchers, func(v *watcher) bool { return v.cursor.Load() == nil })
	})
	kills := w.runWithFaults(t, all, cluster.NewNode(5, "--join=manual"))
	t.Log("all writes are acknowledged; waiting for the watchers")
	took := clustertest.Await(t, "every watcher knows every last value", func() bool {
		return !slices.ContainsFunc(watchers, (*watcher).isBehind)
	})
	stop()
	running.Wait()
	var delays []time.Duration
	connections := 0
	for _, v := range watchers {
		delays, connections = append(delays, v.delays...), connections+v.connections
	}
	slices.Sort(delays)
	at := func(percent int) time.Duration {
		return delays[(len(delays)-1)*percent/100].Round(100 * time.Microsecond)
	}
	t.Logf("figure: %s changes, %d kills: %d watchers over %d connections miss none, %.1f s after the last write",
		formatCount(*size), kills, len(watchers), connections, took.Seconds())
	t.Logf("figure: from acknowledgement to event: median %v, p99 %v", at(50), at(99))
}

// writeLog numbers and records the writes of the test. Each key has a single writer, so the numbers written
// to a key increase.
type writeLog struct {
	next  atomic.Int64
	acked []atomic.Int64 // time of each write's acknowledgement in Unix nanoseconds, indexed by the write's sequence number
	last  []atomic.Int64 // sequence number of the last acknowledged write, indexed by key
}

// runWithFaults makes all writes while it kills and restarts nodes. Halfway through, it adds the spare node
// to the cluster. It returns the number of kills.
func (w *writeLog) runWithFaults(t *testing.T, all []*node, spare *clustertest.Node) (kills int) {
	t.Helper()
	c, err := client.New([]string{all[0].Listen, all[1].Listen}, client.Config{})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	ctx, stop := context.WithCancel(t.Context())
	var writers sync.WaitGroup
	for i := range writerCount {
		writers.Go(func() { w.write(ctx, c, i) })
	}
	defer writers.Wait()
	defer stop()
	const rounds = 10
	for round := 1; round < rounds && !*calm; round++ {
		clustertest.Await(t, "the writers make progress", func() bool { return int(w.next.Load()) > *size*round/rounds })
		if round == rounds/2 {
			joinNode(t, spare, all[0])
		}
		victim := all[rand.IntN(len(all))]
		victim.Kill()
		kills++
		clustertest.Await(t, "the writers make progress", func() bool { return int(w.next.Load()) > *size*(2*round+1)/(2*rounds) })
		clustertest.StartAll(victim.Node)
	}
	writers.Wait()
	return kills
}

// joinNode starts n and adds it to the cluster through an existing member.
func joinNode(t *testing.T, n *clustertest.Node, member *node) {
	t.Helper()
	n.Start()
	clustertest.Await(t, "n6 joins", func() bool {
		return exec.Command(clustertest.Binary, "cluster", "join", "n6", "--yes", "--endpoint="+member.Listen).Run() == nil
	})
}

func (w *writeLog) write(ctx context.Context, c *client.Client, writer int) {
	for n := w.next.Add(1); int(n) <= *size; n = w.next.Add(1) {
		if *calm {
			<-time.After(rand.N(2 * writerCount * time.Second / 200))
		}
		k := rand.IntN(watchedKeys/writerCount)*writerCount + writer
		key, value := client.Key{Bucket: "watched", Name: strconv.Itoa(k)}, client.Value{Data: strconv.AppendInt(nil, n, 10)}
		for ctx.Err() == nil {
			if _, err := c.Put(ctx, key, value, client.Write{Overwrite: true}); err == nil {
				break
			}
		}
		w.acked[n].Store(time.Now().UnixNano())
		w.last[k].Store(n)
	}
}

// watcher follows the bucket through server-sent events, as a browser does.
type watcher struct {
	*writeLog

	latest      []atomic.Int64 // sequence number of the last write received, indexed by key
	cursor      atomic.Pointer[string]
	connections int
	delays      []time.Duration
}

func (v *watcher) isBehind() bool {
	for k := range v.last {
		if v.latest[k].Load() != v.last[k].Load() {
			return true
		}
	}
	return false
}

func (v *watcher) run(ctx context.Context, all []*node) {
	for ctx.Err() == nil {
		stay := rand.N(4 * time.Second)
		if *calm {
			stay = clustertest.Timeout
		}
		limited, cancel := context.WithTimeout(ctx, stay)
		v.watch(limited, all[rand.IntN(len(all))].Listen)
		cancel()
		<-time.After(20 * time.Millisecond)
	}
}

func (v *watcher) watch(ctx context.Context, address string) {
	req, _ := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+"/v1/watch/watched", nil)
	if cursor := v.cursor.Load(); cursor != nil {
		req.Header.Set("Last-Event-ID", *cursor)
	}
	resp, err := clustertest.HTTPClient.Do(req)
	if err != nil {
		return
	}
	defer resp.Body.Close()
	v.connections++
	id := ""
	for lines := bufio.NewScanner(resp.Body); lines.Scan(); {
		switch field, value, _ := strings.Cut(lines.Text(), ": "); {
		case field == "id":
			id = value
		case field == "data":
			v.applyEvent(value)
		case field == "" && id != "":
			v.cursor.Store(new(id))
		}
	}
}

func (v *watcher) applyEvent(data string) {
	var e struct {
		Key    int  `json:"key,string"`
		Reset  bool `json:"reset"`
		Values []struct {
			Number int64 `json:"data,string"`
		} `json:"values"`
	}
	if json.Unmarshal([]byte(data), &e) != nil { // the connection was closed in the middle of the line
		return
	}
	if e.Reset {
		for k := range v.latest {
			v.latest[k].Store(0)
		}
		return
	}
	var n int64
	for _, value := range e.Values {
		n = max(n, value.Number)
	}
	if v.latest[e.Key].Swap(n) == n {
		return
	}
	delay := time.Duration(0) // stays 0 if the watcher received the event before the write was acknowledged
	if at := v.acked[n].Load(); at != 0 {
		delay = time.Since(time.Unix(0, at))
	}
	v.delays = append(v.delays, delay)
}
