package admincmd

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/node/api/schema"
)

// distantCluster answers admin requests in memory. Each hop takes three seconds, as a new TLS connection with a large response
// does at 400 ms. Node n3 never sends its report.
type distantCluster struct{ state schema.Cluster }

func (d distantCluster) RoundTrip(r *http.Request) (*http.Response, error) {
	wait := 3 * time.Second
	if rest, forwarded := strings.CutPrefix(r.URL.Path, "/v1/node/"); forwarded {
		d.state.Node, _, _ = strings.Cut(rest, "/")
		wait *= 2
	}
	var body any = d.state
	switch {
	case r.URL.Path == "/v1/node/n3/repairs":
		wait = time.Hour
	case r.URL.Path == "/v1/repairs":
		body = schema.RepairState{UnstableHomes: []int{7}, Machine: &schema.Machine{RoundTrips: map[string]float64{"z0": 0.4}}}
	case strings.HasSuffix(r.URL.Path, "/repairs"):
		body = schema.RepairState{}
	}
	if deadline.Sleep(r.Context(), wait) != nil {
		return nil, context.Cause(r.Context())
	}
	w := httptest.NewRecorder()
	err := json.NewEncoder(w).Encode(body)
	return w.Result(), err
}

func TestStatusOfDistantMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := schema.Cluster{Node: "n1"}
		for i := 1; i <= 30; i++ {
			c.Nodes = append(c.Nodes, schema.Node{Name: fmt.Sprint("n", i), Zone: fmt.Sprint("z", i%2), Member: true, Alive: true})
		}
		c.Nodes[0].AdminAddr = "n1:1"
		caller, began := base.NewCaller(""), time.Now()
		caller.HTTPClient = &http.Client{Transport: distantCluster{c}}
		state, err := fetchClusterState(base.WithCaller(t.Context(), caller), c, base.IsMember)
		if err != nil || len(state.Repairs) != 29 || time.Since(began) > 20*time.Second {
			t.Fatalf("%d reports after %v: %v, %v", len(state.Repairs), time.Since(began), err, state.Unresponsive)
		}
		var out strings.Builder
		if err := base.PrintPage(&out, func(p *base.Page) { printNodes(p, state) }); err != nil {
			t.Fatal(err)
		}
		for _, want := range []string{"n2    alive", "n3    late", "round trip between z0 and z1: 400 ms", "keeps changing in 1 partition"} {
			if !strings.Contains(out.String(), want) {
				t.Errorf("%q is missing from:\n%s", want, &out)
			}
		}
	})
}
