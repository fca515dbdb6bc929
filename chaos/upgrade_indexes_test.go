//go:build e2e

package chaos

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// TestUpgradeWithIndexes indexes the data of the previous release, kills all nodes during the build, and rolls back after a drop.
func TestUpgradeWithIndexes(t *testing.T) {
	t.Parallel()
	s := startPreviousRelease(t, founders)
	first, last := s.nodes[0], s.nodes[founders-1]
	expect := func(node *clustertest.Node, method, target, body, want string) {
		t.Helper()
		if _, text := clustertest.Send(method, node.Listen, "/v1"+target, body); !strings.Contains(text, want) {
			t.Fatalf("broken: %s %s at %s: got %.300s, want %s", method, target, node.Name, text, want)
		}
	}
	for i := range 20 {
		expect(first, http.MethodPut, fmt.Sprintf("/kv/users/%02d?w=all", i), fmt.Sprintf(`{"age": %d, "x": "%*s"}`, 20-i, i*4000, ""), "")
	}
	s.restartAs(clustertest.Binary, first)
	expect(first, http.MethodPut, "/buckets/users/indexes/age", `{"json": "/age", "type": "number"}`, "finish the upgrade")
	for _, node := range s.nodes[1:] {
		s.restartAs(clustertest.Binary, node)
	}
	expect(first, http.MethodPut, "/buckets/users/indexes/age", `{"json": "/age", "type": "number"}`, `"name":"age"`)
	for _, node := range s.nodes {
		node.Kill()
	}
	clustertest.StartAll(s.nodes...)
	awaitStable(s.nodes)
	s.MustCLI(s.Endpoints()[0], "index", "create", "users", "age", "--json=/age", "--type=number") // waits for the build
	expect(last, http.MethodGet, "/kv/users?index=age&end=4&r=all", "", `{"keys":["19","18","17"]}`)

	s.MustCLI(s.Endpoints()[0], "index", "drop", "users", "age")
	s.restartAs(s.previous, last)
	expect(last, http.MethodPut, "/buckets/users", `{"max_siblings": 7}`, `"max_siblings":7,"strict"`)
	expect(last, http.MethodPut, "/kv/users/19?w=all&overwrite=true", `{"age": 50}`, "")
	s.restartAs(clustertest.Binary, last)
	s.MustCLI(s.Endpoints()[0], "index", "create", "users", "age", "--json=/age", "--type=number")
	expect(last, http.MethodGet, "/kv/users?index=age&start=20&r=all", "", `{"keys":["00","19"]}`)
}
