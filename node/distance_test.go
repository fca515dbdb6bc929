package node

import (
	"encoding/json"
	"net/http"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/node/api/schema"
)

// The nodes must measure an added latency between zones, and none within a zone.
func TestRoundTripsBetweenZones(t *testing.T) {
	t.Parallel()
	const latency = 60 * time.Millisecond
	nodes, seeds := make([]*Node, 3), make([]string, 0, 3)
	for i, zone := range []string{"east", "east", "west"} {
		cfg := testConfig(t, i, len(nodes), seeds)
		cfg.Zone, cfg.DevLatency = zone, latency
		nodes[i] = startNode(t, cfg)
		seeds = append(seeds, nodes[i].gossip.Address())
	}
	waitReady(t, nodes[0])
	var state schema.Nodes
	var nearby time.Duration
	for began := time.Now(); len(state.RoundTrips) == 0 || nearby == 0 || nearby >= latency; {
		if time.Since(began) > time.Minute || deadline.Sleep(t.Context(), latency) != nil {
			t.Fatalf("round trips: %v between zones, and %v within one", state.RoundTrips, nearby)
		}
		if err := json.Unmarshal([]byte(doRequest(t, http.MethodGet, nodes[0].AdminURL()+"/v1/nodes", nil, nil).body), &state); err != nil {
			t.Fatal(err)
		}
		nearby = nodes[0].RoundTrip(nodes[1].ID())
	}
	if r := state.RoundTrips[0]; len(state.RoundTrips) != 1 || r.From != "east" || r.To != "west" || r.Seconds < latency.Seconds() {
		t.Errorf("round trips between zones: %v", state.RoundTrips)
	}
}
