package node

import (
	"bytes"
	"errors"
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
			url := nodes[0].ClientURL() + "/kv/b/" + strconv.Itoa(round*keys+i) + "?w=3"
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
			url := nodes[2].AdminURL() + "/replica/b/" + strconv.Itoa(i)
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

// A node refuses another default replication factor until every bucket with records sets its own.
func TestDefaultNChange(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t, 0, 1, nil)
	restart := func(n *Node, defaultN int) (*Node, error) {
		if err := n.Close(); err != nil {
			t.Fatal(err)
		}
		cfg.Defaults.N = defaultN
		return Start(t.Context(), cfg, zap.NewNop())
	}
	mustRestart := func(n *Node, defaultN int) *Node {
		n, err := restart(n, defaultN)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = n.Close() })
		waitReady(t, n)
		return n
	}
	n := mustRestart(startNode(t, cfg), 1) // a node without data accepts the change
	for _, path := range []string{"PUT /kv/carts/ann", "PUT /kv/emptied/bob", "DELETE /kv/emptied/bob"} {
		method, path, _ := strings.Cut(path, " ")
		if res := doRequest(t, method, n.ClientURL()+path+"?overwrite=true", nil, nil); res.status >= http.StatusMultipleChoices {
			t.Fatalf("%s %s: %+v", method, path, res)
		}
	}
	for _, tt := range []struct{ listed, fix string }{{"(carts, emptied)", "carts"}, {"(emptied)", "emptied"}} {
		changed, err := restart(n, 3)
		if err == nil {
			t.Fatalf("the node started with another default-n; closing it: %v", changed.Close())
		}
		if _, ok := errors.AsType[*ConfigError](err); !ok || !strings.Contains(err.Error(), tt.listed) {
			t.Fatalf("got %v, want a configuration error that lists %s", err, tt.listed)
		}
		n = mustRestart(n, 1)
		if _, err := n.PutBucket(t.Context(), tt.fix, bucket.Change{Properties: bucket.Properties{N: 3}}); err != nil {
			t.Fatal(err)
		}
	}
	n = mustRestart(n, 3)
	if res := doRequest(t, http.MethodGet, n.ClientURL()+"/kv/carts/ann", nil, nil); res.status != http.StatusOK {
		t.Errorf("GET after the change: %+v", res)
	}
}
