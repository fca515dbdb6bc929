package node

import (
	"context"
	"net/http"
	"strings"
	"testing"
	"time"
)

func TestMajorityDecidesWhetherANodeIsReached(t *testing.T) {
	reached, refused := callBackResult{}, callBackResult{peer: "refused"}
	tests := []struct {
		name      string
		requested int
		replies   []callBackResult
		failed    int
	}{
		{"no other nodes", 0, nil, 0},
		{"no replies", 3, nil, 0},
		{"the only other node fails", 1, []callBackResult{refused}, 1},
		{"one of two fails", 2, []callBackResult{refused, reached}, 0},
		{"one fails, and the other is silent", 2, []callBackResult{refused}, 0},
		{"two of three fail", 3, []callBackResult{refused, reached, refused}, 2},
		{"two of four fail", 4, []callBackResult{refused, reached, refused, reached}, 0},
	}
	for _, tt := range tests {
		failed, why := majorityFailure(tt.requested, tt.replies, func(a callBackResult) string { return a.peer })
		if failed != tt.failed || (failed > 0) != (why == "refused") {
			t.Errorf("%s: %d fail (%q), want %d", tt.name, failed, why, tt.failed)
		}
	}
}

func TestCallBackEncoding(t *testing.T) {
	want := callBackResult{peer: "refused", gossip: "another process"}
	if got, err := decodeCallBack(want.encode()); err != nil || got != want {
		t.Errorf("%+v, %v", got, err)
	}
	if token, err := decodeCallBackRequest(encodeCallBackRequest(7)); err != nil || token != 7 {
		t.Errorf("token %d, %v", token, err)
	}
	if _, err := decodeCallBackRequest([]byte{1}); err == nil {
		t.Error("a truncated request was accepted")
	}
}

// A node that advertises an address on which it does not listen reports that it is not ready, with a remedy.
// The other nodes stay ready.
func TestNodeWithAWrongAddressKnowsIt(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("waits for several rounds of calls")
	}
	nodes := make([]*Node, 0, 3)
	seeds := make([]string, 0, 3)
	for i := range 3 {
		cfg := testConfig(t, i, 3, seeds)
		if i == 2 {
			cfg.AdvertiseHost = "127.0.0.9"
		}
		nodes = append(nodes, startNode(t, cfg))
		seeds = append(seeds, nodes[i].gossip.Address())
	}
	waitReady(t, nodes[0])
	waitReady(t, nodes[1])
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	poll := time.NewTicker(50 * time.Millisecond)
	defer poll.Stop()
	const want = "[-] reached: 2 of 2 other nodes cannot reach this node at 127.0.0.9:"
	for {
		// Use the admin URL, because the advertised client URL is wrong too.
		res := doRequest(t, http.MethodGet, nodes[2].AdminURL()+"/readyz", nil, nil)
		if res.status == http.StatusServiceUnavailable && strings.Contains(res.body, want) &&
			strings.Contains(res.body, "--advertise-host") {
			break
		}
		select {
		case <-ctx.Done():
			t.Fatalf("the node does not report that it is unreachable: %d %s", res.status, res.body)
		case <-poll.C:
		}
	}
	for _, n := range nodes[:2] {
		if res := doRequest(t, http.MethodGet, n.ClientURL()+"/readyz", nil, nil); res.status != http.StatusOK {
			t.Errorf("%s is not ready: %s", n.cfg.Name, res.body)
		}
	}
}
