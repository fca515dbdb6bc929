package node

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"unsafe"

	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/node/api/schema"
)

// Every replica lists a key at /siblings while the key has siblings, and stops listing it once the conflict
// is resolved.
func TestKeysWithSiblings(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 2)
	put := func(n *Node, target, body string, header map[string]string) {
		t.Helper()
		res := doRequest(t, http.MethodPut, n.ClientURL()+target, header, strings.NewReader(body))
		if res.status != http.StatusNoContent {
			t.Fatalf("%d %s", res.status, res.body)
		}
	}
	listed := func(n *Node) string {
		t.Helper()
		return doRequest(t, http.MethodGet, n.AdminURL()+"/v1/siblings", nil, nil).body
	}
	put(nodes[0], "/v1/kv/carts/ann", "milk", nil)
	put(nodes[0], "/v1/kv/carts/bob", "tea", nil)
	put(nodes[1], "/v1/kv/carts/ann", "eggs", nil)
	for _, n := range nodes {
		if got := listed(n); !strings.Contains(got, `"key":"ann","values":2`) || strings.Contains(got, "bob") {
			t.Errorf("%s lists %s", n.cfg.Name, got)
		}
	}
	both := doRequest(t, http.MethodGet, nodes[0].ClientURL()+"/v1/kv/carts/ann", nil, nil)
	put(nodes[0], "/v1/kv/carts/ann?w=all", "milk, eggs", map[string]string{"X-Starling-Context": both.header.Get("X-Starling-Context")})
	if got := listed(nodes[0]); strings.Contains(got, "ann") {
		t.Errorf("after the merge: %s", got)
	}
}

// The history keeps one hour in less than 256 KiB, and reports the activity between consecutive samples.
func TestHistoryKeepsAnHour(t *testing.T) {
	if size := (samplesPerHour + 1) * int(unsafe.Sizeof(sample{})); size > 256<<10 {
		t.Errorf("%d bytes", size)
	}
	var h history
	const all = int64(samplesPerHour + 100)
	for i := range all {
		s := sample{at: 5 * i, pendingHints: uint32(i)}
		s.Reads[3], s.Failed = uint32(2*i), uint32(i)
		h.add(s)
	}
	got := h.History(0)
	if len(got.At) != samplesPerHour || got.At[0] != 5*(all-int64(samplesPerHour)) ||
		got.At[samplesPerHour-1] != 5*(all-1) || got.PendingHints[samplesPerHour-1] != uint32(all-1) {
		t.Errorf("%d samples, from %v to %v", len(got.At), got.At[0], got.At[samplesPerHour-1])
	}
	if s := fmt.Sprint(got.Reads[0], got.Writes[0], got.Refused[0]); s != "[0 0 0 2] [] 1" {
		t.Errorf("the first interval is %s", s)
	}
	if later := h.History(5 * (all - 3)); len(later.At) != 2 {
		t.Errorf("History with a start time returned %v, want 2 samples", later.At)
	}
}

// Client requests are counted as reads or writes, and /history returns the history by node.
func TestHistoryCountsRequests(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1)[0]
	for range 3 {
		doRequest(t, http.MethodPut, n.ClientURL()+"/v1/kv/b/k", nil, strings.NewReader("v"))
	}
	doRequest(t, http.MethodGet, n.ClientURL()+"/v1/kv/b/k", nil, nil)
	doRequest(t, http.MethodGet, n.ClientURL()+"/v1/kv/b/k?n=3&r=3&timeout=50ms", nil, nil)
	sum := func(l api.Latencies) (all uint32) {
		for _, c := range l {
			all += c
		}
		return all
	}
	if l := n.api.Load(); sum(l.Writes) != 3 || sum(l.Reads) != 2 {
		t.Errorf("%+v", l)
	}
	var result struct {
		Nodes map[string]schema.History `json:"nodes"`
	}
	res := doRequest(t, http.MethodGet, n.AdminURL()+"/v1/history", nil, nil)
	if err := json.Unmarshal([]byte(res.body), &result); err != nil || result.Nodes["n1"].At == nil {
		t.Errorf("%v: %s", err, res.body)
	}
}
