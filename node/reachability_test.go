package node

import (
	"context"
	"net/http"
	"strings"
	"testing"
	"time"
)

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
