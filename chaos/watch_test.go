//go:build e2e

package chaos

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"math"
	"math/rand/v2"
	"net/http"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

const (
	watchedBucket = "redis-0~one" // the bucket of Redis database 0, so that all watchers follow the same writes
	watchedKeys   = 10_000
	// hotKeys is the number of keys that are rewritten constantly, so that an event delivered late would show up
	// as a stale value.
	hotKeys      = 20
	otherKeys    = "other:" // the prefix of keys that are written and never deleted, and whose values are not checked
	deleted      = math.MaxInt
	watchTimeout = 4 * time.Minute
)

// willBeDeleted reports whether the test eventually deletes the key with the given number.
func willBeDeleted(key int) bool { return key >= hotKeys && key%10 == 0 }

// TestEveryWayToWatch follows changes to 10,000 keys through each public watch interface while nodes are
// killed. Every watcher must reach the current state. Those that can resume from a cursor also disconnect in
// the middle of a batch, and resume at any node.
func TestEveryWayToWatch(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, 5, 5)
	c.Redis = true
	nodes := c.StartFounders()
	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	defer running.Wait()
	defer stop()
	// The Redis client uses nodes[0], which is never killed, because a Redis subscriber loses the messages
	// that are sent while it is disconnected.
	w := &versionWriter{t: t, versions: make([]int, watchedKeys), redis: redis.NewClient(&redis.Options{
		Addr: nodes[0].Redis, ReadTimeout: time.Minute,
	})}
	defer w.redis.Close()
	w.write(0, watchedKeys)

	views := make([]*watchView, 0, 4)
	for name, connect := range map[string]func(context.Context, *clustertest.Cluster, *watchView){
		"server-sent events": watchStream, "long poll": watchPoll, "Go client": watchClient, "CLI": watchCommand,
	} {
		v := &watchView{t: t, name: name, versions: make([]int, watchedKeys), cursorFile: filepath.Join(t.TempDir(), "cursor")}
		views = append(views, v)
		running.Go(func() {
			for ctx.Err() == nil {
				connect(ctx, c, v)
				pause(t, 10*time.Millisecond)
			}
		})
	}
	awaitViews(t, views, func(v *watchView) bool { return v.events > 0 })
	nodes[1].Kill() // kill this node while the watchers are still receiving their initial list of keys
	awaitViews(t, views, func(v *watchView) bool { return slices.Equal(v.versions, w.versions) })
	clustertest.StartAll(nodes[1])

	notified := &watchView{t: t, name: "Redis", versions: make([]int, watchedKeys)}
	sub := w.redis.PSubscribe(ctx, "__keyspace@0__:*")
	defer sub.Close()
	running.Go(func() { notified.followRedis(ctx, sub) })
	awaitViews(t, []*watchView{notified}, func(v *watchView) bool {
		w.redis.Set(ctx, "0", w.versions[0], 0)
		return v.events > 0
	})
	for i, victim := range nodes[2:4] {
		const half = watchedKeys / 2
		w.write(i*half, i*half+half/3)
		victim.Kill()
		w.write(i*half+half/3, i*half+2*half/3)
		clustertest.StartAll(victim)
		w.write(i*half+2*half/3, (i+1)*half)
	}
	awaitViews(t, views, func(v *watchView) bool { return slices.Equal(v.versions, w.versions) })
	awaitViews(t, []*watchView{notified}, func(v *watchView) bool {
		return slices.EqualFunc(v.versions, w.versions, func(got, want int) bool { return got != 0 && (got == deleted) == (want == deleted) })
	})
}

// versionWriter writes increasing version numbers to keys. Each key is named by its index in versions.
type versionWriter struct {
	t        *testing.T
	redis    *redis.Client
	versions []int
}

// write increments the versions of the keys in [from, to) in batches. Every batch also rewrites the first
// hotKeys keys. A key for which willBeDeleted is true is deleted, not rewritten, once it has been written.
func (w *versionWriter) write(from, to int) {
	w.t.Helper()
	const batch = 100
	for ; from < to; from += batch {
		var keys []int
		for key := range watchedKeys {
			if key < hotKeys || key >= from && key < min(from+batch, to) {
				keys = append(keys, key)
			}
		}
		for _, key := range keys {
			if w.versions[key]++; w.versions[key] > 1 && willBeDeleted(key) {
				w.versions[key] = deleted
			}
		}
		for began := time.Now(); ; pause(w.t, 50*time.Millisecond) {
			err := w.send(keys)
			if err == nil {
				break
			}
			if time.Since(began) > watchTimeout {
				w.t.Fatal(err)
			}
		}
	}
}

func (w *versionWriter) send(keys []int) error {
	ctx, p := w.t.Context(), w.redis.Pipeline()
	for _, key := range keys {
		if w.versions[key] == deleted {
			p.Del(ctx, strconv.Itoa(key))
		} else {
			p.Set(ctx, strconv.Itoa(key), w.versions[key], 0)
		}
	}
	// The first write to a list and a multi-key write both store internal bookkeeping records. Watchers must
	// not receive those as deletes.
	p.RPush(ctx, otherKeys+strconv.Itoa(keys[len(keys)-1]), "x")
	p.MSet(ctx, otherKeys+"{group}a", 1, otherKeys+"{group}b", 2)
	_, err := p.Exec(ctx)
	return err
}

// watchView holds the version of each key according to the events that one watcher has received.
type watchView struct {
	t                  *testing.T
	name               string
	cursor, cursorFile string

	mu       sync.Mutex
	versions []int
	events   int
}

// record checks that an event is valid and not stale, and updates the key's version as this watcher knows it.
func (v *watchView) record(name, value string, gone bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.events++
	version, _ := strconv.Atoi(value)
	if gone {
		version = deleted
	}
	switch key, err := strconv.Atoi(name); {
	case strings.HasPrefix(name, otherKeys) && !gone:
	case err != nil || key >= watchedKeys:
		v.t.Errorf("%s: unexpected event for the key %q (deleted: %v)", v.name, name, gone)
	case gone && !willBeDeleted(key):
		v.t.Errorf("%s: a delete of key %d, which the test never deletes", v.name, key)
	case version < v.versions[key]:
		v.t.Errorf("%s: key %d went back from %d to %d", v.name, key, v.versions[key], version)
	default:
		v.versions[key] = version
	}
}

// awaitViews waits until a condition holds for the state that each watcher has received.
func awaitViews(t *testing.T, views []*watchView, condition func(*watchView) bool) {
	t.Helper()
	holds := func(v *watchView) bool {
		v.mu.Lock()
		defer v.mu.Unlock()
		return condition(v)
	}
	began := time.Now()
	defer func() { t.Logf("waited %v", time.Since(began).Round(time.Millisecond)) }()
	for _, v := range views {
		for ; !holds(v); pause(t, 20*time.Millisecond) {
			if t.Failed() {
				t.FailNow()
			}
			if time.Since(began) > watchTimeout {
				t.Fatalf("%s: keys are still missing or out of date", v.name)
			}
		}
	}
}

// httpEvent is an event as the HTTP API sends it.
type httpEvent struct {
	Key    string `json:"key"`
	Values []struct {
		Data string `json:"data"`
	} `json:"values"`
	Deleted bool `json:"deleted"`
}

func (e httpEvent) recordIn(v *watchView) {
	value := ""
	if len(e.Values) > 0 {
		value = e.Values[0].Data
	}
	v.record(e.Key, value, e.Deleted)
}

// eventsPerConnection returns a random number of events after which a watcher disconnects.
func eventsPerConnection() int { return 1 + rand.IntN(4000) }

func randomAddress(c *clustertest.Cluster) string { return c.Slot(rand.IntN(c.Slots)).Listen }

// getWatch sends a watch request to any node. It returns nil if that fails.
func getWatch(ctx context.Context, c *clustertest.Cluster, query, lastID string) *http.Response {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+randomAddress(c)+"/v1/watch/"+watchedBucket+query, nil)
	if err != nil {
		return nil
	}
	req.Header.Set("Last-Event-ID", lastID)
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil
	}
	return resp
}

func watchStream(ctx context.Context, c *clustertest.Cluster, v *watchView) {
	resp := getWatch(ctx, c, "", v.cursor)
	if resp == nil {
		return
	}
	defer resp.Body.Close()
	id, data := v.cursor, ""
	for lines, left := bufio.NewScanner(resp.Body), eventsPerConnection(); left > 0 && lines.Scan(); {
		switch field, value, _ := strings.Cut(lines.Text(), ": "); field {
		case "id":
			id = value
		case "data":
			data = value
		case "": // an empty line completes an event
			var e httpEvent
			if json.Unmarshal([]byte(data), &e) == nil {
				e.recordIn(v)
				left--
			}
			v.cursor, data = id, ""
		}
	}
}

func watchPoll(ctx context.Context, c *clustertest.Cluster, v *watchView) {
	resp := getWatch(ctx, c, "?wait=10s&since="+v.cursor, "")
	if resp == nil {
		return
	}
	defer resp.Body.Close()
	var page struct {
		Events []httpEvent `json:"events"`
		Cursor string      `json:"cursor"`
	}
	if resp.StatusCode != http.StatusOK || json.NewDecoder(resp.Body).Decode(&page) != nil {
		return
	}
	for _, e := range page.Events {
		e.recordIn(v)
	}
	v.cursor = page.Cursor
}

func watchClient(ctx context.Context, c *clustertest.Cluster, v *watchView) {
	cl, err := client.New([]string{randomAddress(c), randomAddress(c), c.Slot(0).Listen}, client.Config{})
	if err != nil {
		v.t.Error(err)
		return
	}
	defer cl.Close()
	left := eventsPerConnection()
	for e, err := range cl.Watch(ctx, watchedBucket, client.Watch{Cursor: v.cursor}) {
		if err != nil {
			if ctx.Err() == nil {
				v.t.Errorf("%s: %v", v.name, err)
			}
			return
		}
		value := ""
		if len(e.Siblings) > 0 {
			value = string(e.Siblings[0].Data)
		}
		v.record(e.Key.Name, value, e.Deleted)
		if v.cursor, left = e.Cursor, left-1; left == 0 {
			return
		}
	}
}

func watchCommand(ctx context.Context, c *clustertest.Cluster, v *watchView) {
	ctx, kill := context.WithCancel(ctx)
	defer kill()
	endpoints := fmt.Sprintf("--endpoint=%s,%s", randomAddress(c), c.Slot(0).Listen)
	cmd := exec.CommandContext(ctx, clustertest.Binary, "watch", watchedBucket, "-o", "json", "--cursor", v.cursorFile, endpoints)
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return
	}
	for lines, left := bufio.NewScanner(out), eventsPerConnection(); lines.Scan(); left-- {
		var e struct {
			Key     string   `json:"key"`
			Values  []string `json:"values"`
			Deleted bool     `json:"deleted"`
		}
		if json.Unmarshal(lines.Bytes(), &e) == nil {
			v.record(e.Key, strings.Join(e.Values, ","), e.Deleted)
		}
		if left == 0 {
			kill() // keep reading: the events that the command has already printed still count
		}
	}
	_ = cmd.Wait()
}

// followRedis records keyspace notifications. They carry no value, so every write counts as version 1.
func (v *watchView) followRedis(ctx context.Context, sub *redis.PubSub) {
	for messages := sub.Channel(redis.WithChannelSize(10 * watchedKeys)); ; {
		select {
		case m, open := <-messages:
			if !open {
				return
			}
			v.record(strings.TrimPrefix(m.Channel, "__keyspace@0__:"), "1", m.Payload == "del" || m.Payload == "expired")
		case <-ctx.Done():
			return
		}
	}
}
