package node

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/watermark"
)

// If MinFree is less than the disk space that the storage engine needs, the node raises it and logs a
// warning. Metadata writes are exempt from the raised limit, so that the node can still start. Their limit is
// half the configured MinFree.
func TestSmallMinFreeIsRaised(t *testing.T) {
	const reserve = 100 << 20
	least := watermark.MinLow(reserve)
	for _, tt := range []struct {
		requested, low, facts uint64
		warned                int
	}{
		{requested: 60 << 20, low: least, facts: 30 << 20, warned: 1},
		{requested: least, low: least},
		{requested: 1 << 40, low: 1 << 40},
	} {
		core, logs := observer.New(zap.WarnLevel)
		n := &Node{cfg: Config{MinFree: tt.requested}, log: zap.New(core)}
		var o storage.Options
		n.setWatermarks(1<<40, reserve, &o)
		if o.LowWater != tt.low || o.MetaWater != tt.facts || logs.Len() != tt.warned {
			t.Errorf("asked for %d: low %d, facts %d, %d warnings; want %d, %d, %d",
				tt.requested, o.LowWater, o.MetaWater, logs.Len(), tt.low, tt.facts, tt.warned)
		}
	}
}

// If the write-ahead log of a killed node is damaged, the node does not count toward read quorums until it
// has recovered its acknowledged writes from the others. With an undamaged log, it counts immediately.
func TestDamagedLog(t *testing.T) {
	t.Parallel()
	nodes, cfgs := startReaping(t, 3)
	const keys = 200
	for round, damaged := range []bool{false, true} {
		for i := range keys {
			url := nodes[0].ClientURL() + "/v1/kv/b/" + strconv.Itoa(round*keys+i) + "?w=3"
			if res := doRequest(t, http.MethodPut, url, nil, strings.NewReader("milk")); res.status != http.StatusNoContent {
				t.Fatalf("put: %d %s", res.status, res.body)
			}
		}
		killed := t.TempDir() + "/killed"
		if err := os.CopyFS(killed, os.DirFS(cfgs[2].Dir)); err != nil {
			t.Fatal(err)
		}
		if damaged {
			damageLogs(t, killed)
		}
		rollBackDataDir(t, nodes[2], killed)
		nodes[2] = startNode(t, cfgs[2])
		if fallen := nodes[2].Tracker().Stats().Cause == recovery.CauseUnsynced; fallen != damaged {
			t.Errorf("log damaged: %v, data loss detected: %v", damaged, fallen)
		}
		waitReady(t, nodes[2])
		waitFor(t, "the node is in sync", func() bool { return nodes[2].Tracker().Stats().OutOfSync == 0 })
		for i := range (round + 1) * keys {
			url := nodes[2].AdminURL() + "/v1/replica/b/" + strconv.Itoa(i)
			if res := doRequest(t, http.MethodGet, url, nil, nil); strings.Contains(res.body, `"record":null`) {
				t.Fatalf("damaged: %v: key %d is missing: %s", damaged, i, res.body)
			}
		}
	}
}

// damageLogs overwrites a few bytes near the end of each of the engine's write-ahead logs.
func damageLogs(t *testing.T, dir string) {
	t.Helper()
	logs, err := filepath.Glob(filepath.Join(dir, "engine", "*.mem"))
	if err != nil || len(logs) == 0 {
		t.Fatal(logs, err)
	}
	for _, path := range logs {
		log, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		used := len(bytes.TrimRight(log, "\x00"))
		copy(log[used*9/10:], "damaged by the disk")
		if err := os.WriteFile(path, log, 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

// A node refuses another default-n, or the redis-n of release 0.8, until every bucket that has records and depends on it sets its own n.
func TestReplicationFactorChange(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t, 0, 1, nil)
	cfg.Redis.Listen = "127.0.0.1:0"
	n := startNode(t, cfg)
	restart := func(defaultN int) error {
		if err := n.Close(); err != nil {
			t.Fatal(err)
		}
		cfg.Defaults.N = defaultN
		started, err := Start(t.Context(), cfg, zap.NewNop())
		if err == nil {
			n = started
			t.Cleanup(func() { _ = started.Close() })
			waitReady(t, n)
		}
		return err
	}
	if err := restart(1); err != nil {
		t.Fatal("a node without data refused the change:", err)
	}
	for _, request := range []string{"PUT /v1/kv/carts/ann", "PUT /v1/kv/emptied/bob", "DELETE /v1/kv/emptied/bob"} {
		method, path, _ := strings.Cut(request, " ")
		if res := doRequest(t, method, n.ClientURL()+path+"?overwrite=true", nil, nil); res.status >= http.StatusMultipleChoices {
			t.Fatalf("%s: %+v", request, res)
		}
	}
	if _, err := n.PutBucket(t.Context(), "redis-0", bucket.Change{Policy: bucket.LWW}); err != nil {
		t.Fatal(err)
	}
	runRedis(t, n, "SET k v")
	for _, tt := range []struct{ listed, fix string }{
		{"carts --n 1, emptied --n 1, redis-0 --n 1", "carts"}, {"emptied --n 1, redis-0 --n 1", "emptied"}, {"redis-0 --n 1", "redis-0"},
	} {
		err := restart(3)
		if _, ok := errors.AsType[*ConfigError](err); !ok || !strings.HasSuffix(err.Error(), "these: "+tt.listed) {
			t.Fatalf("got %v, want a configuration error that lists %s", err, tt.listed)
		}
		if err := restart(1); err != nil {
			t.Fatal(err)
		}
		err = n.checkNoBucketChanges(replicationFactors{Default: 1, Redis: 5}, cfg.resolveFactors())
		if text := fmt.Sprint(err); !strings.Contains(text, "redis-n no longer exists") || !strings.HasSuffix(text, "these: redis-0 --n 5") {
			t.Errorf("after release 0.8 with redis-n=5: %v", err)
		}
		if _, err := n.PutBucket(t.Context(), tt.fix, bucket.Change{Properties: bucket.Properties{N: 1}, KeepPolicy: true}); err != nil {
			t.Fatal(err)
		}
	}
	if err := restart(3); err != nil {
		t.Fatal(err)
	}
	res, value := doRequest(t, http.MethodGet, n.ClientURL()+"/v1/kv/carts/ann", nil, nil), runRedis(t, n, "GET k")
	if res.status != http.StatusOK || value != "v" {
		t.Errorf("after the change, HTTP returned %+v, and Redis %q", res, value)
	}
}

func TestNumberedNodesAreStaggered(t *testing.T) {
	const largest = 32 << 20
	for _, format := range []string{"n%d", "starling-%d", "db%02d.example.com", "ip-10-0-1-%d"} {
		for nodes, minGap := range map[int]float64{3: 0.23, 5: 0.14} {
			for a := range 20 {
				for b := a + 1; b < a+nodes; b++ {
					first, second := choosePhase(fmt.Sprintf(format, a)), choosePhase(fmt.Sprintf(format, b))
					if gap := math.Abs(first - second); min(gap, 1-gap) < minGap {
						t.Errorf("%s: nodes %d and %d have the phases %v and %v", format, a, b, first, second)
					}
					if gap := staggerMemTableSize(largest, first) - staggerMemTableSize(largest, second); max(gap, -gap) < 1<<20 {
						t.Errorf("%s: the memtables of nodes %d and %d differ by %d bytes", format, a, b, gap)
					}
				}
			}
		}
	}
}

func TestAllNamesGetTheirOwnMemTableSize(t *testing.T) {
	const largest = 8 << 20
	sizes := map[int64]bool{}
	for _, name := range []string{"alpha", "beta", "a1-x1", "a2-x1", "7", "99999999999999999999999", "3f2a9c01b7de"} {
		size := staggerMemTableSize(largest, choosePhase(name))
		if sizes[size] || size > largest || size < largest/32*25 {
			t.Errorf("%s: the size %d is taken or out of range", name, size)
		}
		sizes[size] = true
	}
}
