//go:build e2e

package promises

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/devcluster/clustertest"
)

type request struct {
	Get       string  `json:"get,omitempty"`
	Put       string  `json:"put,omitempty"`
	Delete    string  `json:"delete,omitempty"`
	Value     *string `json:"value,omitempty"`
	Overwrite bool    `json:"overwrite,omitempty"`
}

type answer struct {
	Status   int             `json:"status"`
	Value    string          `json:"value"`
	Siblings []string        `json:"siblings"`
	Error    json.RawMessage `json:"error"`
}

func key(i int) string { return fmt.Sprintf("b/key-%07d", i) }

func get(i int) request { return request{Get: key(i)} }

// each sends one request for each of the first keys, in batches, and returns the answers.
func (n *node) each(keys int, query string, of func(i int) request) (all []answer) {
	n.T.Helper()
	const together = 250
	for first := 0; first < keys; first += together {
		var list []request
		for i := first; i < min(keys, first+together); i++ {
			list = append(list, of(i))
		}
		body, err := json.Marshal(map[string][]request{"requests": list})
		if err != nil {
			n.T.Fatal(err)
		}
		var out struct {
			Answers []answer `json:"answers"`
		}
		status, text := clustertest.Send(http.MethodPost, n.Listen, "/batch?timeout=60s&"+query, string(body))
		if json.Unmarshal([]byte(text), &out) != nil || len(out.Answers) != len(list) {
			n.T.Fatalf("broken: %s answered a batch with %d %.200s\n%s", n.Name, status, text, n.Log())
		}
		all = append(all, out.Answers...)
	}
	return all
}

// expect is each for requests that must all get one status.
func (n *node) expect(status, keys int, query string, of func(i int) request) {
	n.T.Helper()
	for i, a := range n.each(keys, query, of) {
		if a.Status != status {
			n.T.Fatalf("broken: %s answered %d, not %d, for %s with %s: %.40q %s", n.Name, a.Status, status, key(i), query, a.Value, a.Error)
		}
	}
}

// records returns a line with key and hash for each record of the node. It repairs nothing.
func (n *node) records() (lines []string, ok bool) {
	status, text := clustertest.Send(http.MethodGet, n.Admin, "/replica?partition=0-1023&brief=true", "")
	return slices.Sorted(strings.Lines(text)), status == http.StatusOK
}

// alike reports whether all nodes hold so many records, with the same bytes.
func alike(all []*node, records int) bool {
	want, ok := all[len(all)-1].records()
	return ok && len(want) == records && !slices.ContainsFunc(all[:len(all)-1], func(n *node) bool {
		got, ok := n.records()
		return !ok || !slices.Equal(got, want)
	})
}

// awaitPeers waits until the node reaches all owners: a write right after a restart may not.
func (n *node) awaitPeers(t *testing.T) {
	t.Helper()
	clustertest.Await(t, n.Name+" reaches all owners", func() bool {
		status, _ := clustertest.Send(http.MethodGet, n.Listen, "/kv/b/none?r=all", "")
		return status == http.StatusNotFound
	})
}
