package cli

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node"
)

// This file draws the histories of [TestRestoreRandomHistories].

// historyBuckets lists three buckets for HTTP, and then those of [backupCluster.redis].
var historyBuckets = []string{"plain", "latest", "homed", "redis-0~slot", "redis-8~one"}

const httpBuckets = 3

// In these writes, @ precedes a key's name, # is a random digit, and LONG is too long to be stored inline. Each succeeds if they
// run in order.
//
//nolint:dupword // commands repeat their arguments
var (
	httpWrites = []string{
		"put @value v#", "delete @value", "put @value #LONG", "put @value v# --ttl=#h --type=text/x-# --meta=by=#",
		"put @siblings a# --blind", "put @siblings b# --blind --ttl=#h", "counter add @counter #", "expire @counter #h",
		"set add @set m# n# #LONG", "set remove @set m#", "expire @set #h", "expire @set never",
		"hash set @hash f#=#", "delete @hash --items", "hash set @hash f#=# long=#LONG", "hash add @hash count #", "hash remove @hash f#",
		"zset set @zset m#=#.5", "zset remove @zset m#", "zset add @zset m# #",
	}
	redisWrites = []string{
		"MSET @value v# @counter #", "DEL @value @counter", "SET @value #LONG", "RENAME @value @siblings", "SET @value v# EX #0000",
		"INCRBY @counter #", "PFADD @visitors m#", "SADD @set m# m# #LONG", "SREM @set m#", "EXPIRE @set #0000", "PERSIST @set",
		"DEL @hash @list", "HSET @hash f# # long #LONG", "HINCRBY @hash count #", "HDEL @hash f#", "EXPIRE @hash #0000",
		"ZADD @zset # m# #.5 n#", "ZPOPMIN @zset", "RPUSH @list # # #LONG #", "LPOP @list", "LMOVE @list @done LEFT RIGHT", "EXPIRE @list #0000",
		"XGROUP CREATE @stream workers 0 MKSTREAM", "XADD @stream 1-* job #", "XREADGROUP GROUP workers w# COUNT 1 STREAMS @stream >",
		"XACK @stream workers 1-#", "XTRIM @stream MAXLEN 1",
	}
	keyPrefixes = []string{"{a}", "{b}"}
	keyNames    = []string{"value", "siblings", "counter", "set", "hash", "zset", "list", "stream"}
	placeholder = regexp.MustCompile(`@\w+|#|LONG`)
)

// visibleData holds the lines that starling export prints for each key.
type visibleData map[kv.Key]string

// pastPoint is a backup or restore point, with the data that restoring it must yield.
type pastPoint struct {
	repository, at   string
	data             visibleData
	minKeys, maxKeys int // they differ only if keys expired while the point was stored
	isIncomplete     bool
	isDamaged        bool
}

// history is a cluster with a follower, and the points that were stored so far.
type history struct {
	*backupCluster

	random       *rand.Rand
	began        time.Time
	points       []pastPoint
	reports      lastReport
	stopFollower func()
}

func pickOne[T any](h *history, from []T) T { return from[h.random.IntN(len(from))] }

// drawHistory plays each kind of event once, in random order, between random writes.
func drawHistory(t *testing.T, seed uint64) *history {
	t.Helper()
	const often = 500 * time.Millisecond
	repairs := node.RepairOptions{ReapEvery: often, Chapter: often, Reap: reap.Rules{After: time.Second, IDMemory: time.Second}}
	h := &history{backupCluster: startBackupCluster(t, repairs), random: rand.New(rand.NewPCG(seed, 0)), began: time.Now()}
	h.run("bucket", "set", "latest", "--policy=lww")
	h.run("bucket", "set", "homed", "--home")
	for b := range historyBuckets {
		for _, write := range listWrites(b) {
			h.check(h.sendWrite(b, strings.ReplaceAll(write, "@", "@0")))
		}
	}
	h.startFollower()
	h.recordPoint()
	events := []func(){h.collectDeletes, h.expireKeys, h.setDefaultTTLs, h.interruptFollower, h.interruptNode, h.interruptMajority}
	for _, i := range h.random.Perm(len(events)) {
		events[i]()
		h.writeRandomly()
		h.recordPoint()
	}
	h.stopFollower()
	return h
}

func listWrites(b int) []string {
	if b < httpBuckets {
		return httpWrites
	}
	return redisWrites
}

// sendWrite fills in the placeholders of a write, and sends it to the bucket with index b. A digit after each @ selects the key's prefix.
func (h *history) sendWrite(b int, write string) error {
	words := strings.Fields(placeholder.ReplaceAllStringFunc(write, func(match string) string {
		switch match {
		case "#":
			return strconv.Itoa(1 + h.random.IntN(4))
		case "LONG":
			return strings.Repeat("x", 5000)
		}
		name := keyPrefixes[match[1]-'0'] + match[2:]
		if b < httpBuckets {
			return historyBuckets[b] + "/" + name
		}
		return name
	}))
	if b < httpBuckets {
		if r := h.try(words...); r.code != 0 {
			return fmt.Errorf("%s: %s", write, r.err)
		}
		return nil
	}
	args := make([]any, len(words))
	for i, w := range words {
		args[i] = w
	}
	if err := h.redis[b-httpBuckets].Do(h.t.Context(), args...).Err(); !errors.Is(err, redis.Nil) {
		return err
	}
	return nil
}

var (
	keyPlaceholder = regexp.MustCompile(`@\w+`)
	// unsuitableKey matches the errors of writes to a key that is missing or has another type.
	unsuitableKey = regexp.MustCompile(`not_found|no such key|WRONGTYPE|(BUSY|NO)GROUP|integer|number|delete --items`)
)

func (h *history) writeRandomly() {
	for range 25 {
		b, prefix := h.random.IntN(len(historyBuckets)), h.random.IntN(len(keyPrefixes))
		write := keyPlaceholder.ReplaceAllStringFunc(pickOne(h, listWrites(b)), func(key string) string {
			if h.random.IntN(4) == 0 { // mix the types
				key = "@" + pickOne(h, keyNames)
			}
			return fmt.Sprint("@", prefix, key[1:])
		})
		if err := h.sendWrite(b, write); err != nil && !unsuitableKey.MatchString(err.Error()) {
			h.t.Fatal(err)
		}
	}
}

func (h *history) collectDeletes() {
	h.run("put", "plain/collected", "v")
	h.recordBackup()
	h.deleteKeys(h.drawSelection())
	h.check(pickOne(h, h.redis).FlushDB(h.t.Context()).Err())
	h.run("delete", "plain/collected")
	h.awaitCollection("plain/collected")
}

// expireKeys stores a point with keys that have expired by the time of any restore.
func (h *history) expireKeys() {
	const ttl = 2 * time.Second
	before, earliest := h.readData(h.backupCluster), time.Now().Add(ttl)
	for _, name := range historyBuckets {
		if key := (kv.Key{Bucket: name, Name: keyPrefixes[0] + pickOne(h, keyNames)}); before[key] != "" {
			h.run("expire", name+"/"+key.Name, ttl.String())
		}
	}
	latest, at := time.Now().Add(ttl), h.awaitPoint()
	wasInTime := time.Now().Before(earliest)
	h.await("the keys expire", func() bool { return time.Now().After(latest) })
	p := h.addPoint(at)
	if p.maxKeys = len(before); wasInTime {
		p.minKeys = p.maxKeys
	}
	h.recordBackup()
}

func (h *history) setDefaultTTLs() {
	for _, b := range h.random.Perm(len(historyBuckets))[1:] {
		h.run("bucket", "set", historyBuckets[b], "--ttl=9h")
	}
}

func (h *history) interruptFollower() {
	h.writeRandomly()
	h.stopFollower()
	h.addPoint(time.Now().Add(time.Millisecond).Format(time.RFC3339Nano)) // the end of a point is rounded up
	if h.writeRandomly(); h.random.IntN(2) == 0 {
		h.recordBackup()
	}
	h.startFollower()
}

func (h *history) interruptNode() {
	i := 1 + h.random.IntN(2)
	h.check(h.nodes[i].Close())
	h.writeRandomly()
	h.recordPoint()
	h.writeRandomly()
	h.recordBackup()
	h.restartNodes(i)
}

// interruptMajority stores an incomplete backup. The preceding backup must survive a prune.
func (h *history) interruptMajority() {
	complete := h.recordBackup()
	h.check(errors.Join(h.nodes[1].Close(), h.nodes[2].Close()))
	incomplete := *complete
	incomplete.at, incomplete.isIncomplete = h.createIncompleteBackup().ID, true
	h.restartNodes(1, 2)
	h.awaitPoint()
	h.stopFollower()
	complete.repository = h.copyRepository(h.repository)
	expectOutcome(h.t, starling(h.t, "", "backup", "prune", complete.repository, "--keep=1"), 0, "")
	h.points = append(h.points, incomplete)
	h.startFollower()
}

func (h *history) restartNodes(indexes ...int) {
	for _, i := range indexes {
		h.start(i)
	}
	for _, i := range indexes {
		<-h.nodes[i].Ready()
	}
	h.await("the follower reaches all nodes", func() bool { h.awaitPoint(); return len(h.reports.Load().Unreachable) == 0 })
}

func (h *history) copyRepository(from string) string {
	to := h.t.TempDir()
	h.check(os.CopyFS(to, os.DirFS(from)))
	return to
}

// lastReport is a follower's standard output. It keeps the last line.
type lastReport struct {
	atomic.Pointer[repository.PointReport]
}

func (l *lastReport) Write(line []byte) (int, error) {
	p := new(repository.PointReport)
	err := json.Unmarshal(line, p)
	l.Store(p)
	return len(line), err
}

func (h *history) startFollower() {
	ctx, cancel := context.WithCancel(h.t.Context())
	var running sync.WaitGroup
	running.Go(func() {
		var log strings.Builder
		env := &base.Env{Stdout: &h.reports, Stderr: &log, Getenv: os.Getenv, Now: time.Now}
		if run(ctx, env, []string{"backup", "follow", h.repository, "--every=400ms", "-o", "json", "--endpoint=" + h.configs[0].Listen}) != 0 {
			h.t.Errorf("the follower has failed:\n%s", log.String()[max(0, log.Len()-2000):])
		}
	})
	h.stopFollower = func() { cancel(); running.Wait() }
	h.t.Cleanup(h.stopFollower)
	h.awaitPoint()
}

// awaitPoint returns the time of a restore point that has all earlier writes.
func (h *history) awaitPoint() string {
	now := time.Now()
	h.await("the follower stores a point", func() bool { p := h.reports.Load(); return p != nil && p.Oldest.After(now) })
	return h.reports.Load().Time.Format(time.RFC3339Nano)
}

func (h *history) recordPoint() { h.addPoint(h.awaitPoint()) }

func (h *history) recordBackup() *pastPoint {
	created := h.createBackup()
	p := h.addPoint(created.ID)
	if created.Keys != len(p.data) {
		h.t.Errorf("backup %s counts %d keys, but clients see %d", created.ID, created.Keys, len(p.data))
	}
	return p
}

func (h *history) addPoint(at string) *pastPoint {
	data := h.readData(h.backupCluster)
	h.points = append(h.points, pastPoint{repository: h.repository, at: at, data: data, minKeys: len(data), maxKeys: len(data)})
	return &h.points[len(h.points)-1]
}

func (h *history) readData(c *backupCluster) visibleData {
	data := make(visibleData)
	for _, name := range historyBuckets {
		h.parseExport(data, name, c.try("export", name))
	}
	return data
}

var (
	exportedExpiry = regexp.MustCompile(`\d{4}-\d\d-\d\dT[\d:.]+Z`)
	siblingBuckets = []string{"plain", "homed"}
)

func (h *history) parseExport(into visibleData, bucket string, export result) {
	if export.code != 0 && !strings.Contains(export.err, "does not exist") {
		h.t.Fatalf("export %s: %s", bucket, export.err)
	}
	for line := range strings.Lines(strings.ReplaceAll(export.out, strings.Repeat("x", 5000), "LONG")) {
		var entry struct {
			Key string `json:"key"`
		}
		if h.check(json.Unmarshal([]byte(line), &entry)); entry.Key == "" {
			continue
		}
		if slices.Contains(siblingBuckets, bucket) { // the expiry of a sibling may shift by the duration of its write
			line = exportedExpiry.ReplaceAllStringFunc(line, func(text string) string {
				expiry, err := time.Parse(time.RFC3339, text)
				h.check(err)
				return expiry.Sub(h.began).Round(time.Hour).String()
			})
		}
		into[kv.Key{Bucket: bucket, Name: entry.Key}] += line
	}
}
