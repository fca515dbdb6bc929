//go:build e2e

package promises

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

type batchRequest struct {
	Get       string  `json:"get,omitempty"`
	Put       string  `json:"put,omitempty"`
	Delete    string  `json:"delete,omitempty"`
	Value     *string `json:"value,omitempty"`
	Overwrite bool    `json:"overwrite,omitempty"`
}

type batchResult struct {
	Status int `json:"status"`
	Values []struct {
		Data string `json:"data"`
	} `json:"values"`
	Error json.RawMessage `json:"error"`
}

// joinValues returns the data of a read's values, sorted and separated by commas.
func (r batchResult) joinValues() string {
	all := make([]string, len(r.Values))
	for i, v := range r.Values {
		all[i] = v.Data
	}
	slices.Sort(all)
	return strings.Join(all, ",")
}

func key(i int) string { return fmt.Sprintf("b/key-%07d", i) }

func get(i int) batchRequest { return batchRequest{Get: key(i)} }

// sendBatches sends one request per key, in batches, and returns the results in order. The function "of"
// builds the request for each index in [0, keys).
func (n *node) sendBatches(keys int, query string, of func(i int) batchRequest) (all []batchResult) {
	n.T.Helper()
	const together = 250
	for first := 0; first < keys; first += together {
		var list []batchRequest
		for i := first; i < min(keys, first+together); i++ {
			list = append(list, of(i))
		}
		body, err := json.Marshal(map[string][]batchRequest{"requests": list})
		if err != nil {
			n.T.Fatal(err)
		}
		var out struct {
			Answers []batchResult `json:"answers"`
		}
		status, text := clustertest.Send(http.MethodPost, n.Listen, "/v1/batch?timeout=60s&"+query, string(body))
		if json.Unmarshal([]byte(text), &out) != nil || len(out.Answers) != len(list) {
			n.T.Fatalf("broken: %s answered a batch with %d %.200s\n%s", n.Name, status, text, n.Log())
		}
		all = append(all, out.Answers...)
	}
	return all
}

// expectStatus is like sendBatches, but fails the test unless every result has the given status.
func (n *node) expectStatus(status, keys int, query string, of func(i int) batchRequest) {
	n.T.Helper()
	for i, a := range n.sendBatches(keys, query, of) {
		if a.Status != status {
			n.T.Fatalf("broken: %s answered %d, not %d, for %s with %s: %.40q %s", n.Name, a.Status, status, key(i), query, a.Values, a.Error)
		}
	}
}

// recordHashes returns one line with the key and the hash of each record on the node, sorted. Unlike a read,
// it triggers no repair.
func (n *node) recordHashes() (lines []string, ok bool) {
	status, text := clustertest.Send(http.MethodGet, n.Admin, "/v1/replica?partition=0-1023&brief=true", "")
	return slices.Sorted(strings.Lines(text)), status == http.StatusOK
}

// haveSameRecords reports whether all nodes hold identical records, and exactly the given number of them.
func haveSameRecords(all []*node, records int) bool {
	want, ok := all[len(all)-1].recordHashes()
	return ok && len(want) == records && !slices.ContainsFunc(all[:len(all)-1], func(n *node) bool {
		got, ok := n.recordHashes()
		return !ok || !slices.Equal(got, want)
	})
}

// awaitPeers waits until a read with r=all succeeds through the node. Right after a restart, the node may not
// be connected to all replicas yet.
func (n *node) awaitPeers(t *testing.T) {
	t.Helper()
	clustertest.Await(t, n.Name+" reaches all owners", func() bool {
		status, _ := clustertest.Send(http.MethodGet, n.Listen, "/v1/kv/b/none?r=all", "")
		return status == http.StatusNotFound
	})
}
