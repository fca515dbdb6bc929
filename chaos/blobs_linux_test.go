//go:build e2e

package chaos

import (
	"fmt"
	"net/http"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// largeValues writes and checks values of 700 KB, which a node splits into three pieces.
type largeValues struct {
	t    *testing.T
	web  rawClient
	want map[int]string // the current value of each key
}

const largeValueBytes = 700_000

func newLargeValues(t *testing.T) *largeValues {
	t.Helper()
	return &largeValues{t: t, web: rawClient{t: t, http: http.DefaultClient}, want: make(map[int]string)}
}

// write overwrites the first count keys on all replicas.
func (v *largeValues) write(node *clustertest.Node, count, revision int) {
	v.t.Helper()
	for key := range count {
		v.want[key] = strings.Repeat(fmt.Sprintf("%04d/%04d ", key, revision), largeValueBytes/10)
		v.mustSend(node, http.MethodPut, key, v.want[key])
	}
}

func (v *largeValues) mustSend(node *clustertest.Node, method string, key int, body string) {
	v.t.Helper()
	path := fmt.Sprintf("/kv/large/%d?overwrite=true&w=all", key)
	clustertest.Await(v.t, method+" "+path, func() bool { return v.web.send(v.t.Context(), node.URL, method, path, body, "").ok() })
}

// check reads every key from each node's own copy.
func (v *largeValues) check(nodes []*clustertest.Node) {
	v.t.Helper()
	for _, node := range nodes {
		for key, want := range v.want {
			r := v.web.send(v.t.Context(), node.URL, http.MethodGet, fmt.Sprintf("/kv/large/%d?r=1", key), "", "")
			if string(r.body) != want {
				v.t.Fatalf("key %d at %s: %d %.80q, want %.10q", key, node.Name, r.status, r.body, want)
			}
		}
	}
}

// blobBytes returns the disk space that a node's blob files occupy.
func blobBytes(node *clustertest.Node) (bytes int64) {
	paths, _ := filepath.Glob(filepath.Join(node.DataDir(), "engine", "blobs", "*.blob")) // the pattern is valid
	for _, path := range paths {
		var st syscall.Stat_t
		if syscall.Stat(path, &st) == nil {
			bytes += st.Blocks * 512
		}
	}
	return bytes
}

// awaitBlobFiles overwrites a large value until every node stores it in a blob file.
func (v *largeValues) awaitBlobFiles(nodes []*clustertest.Node) {
	v.t.Helper()
	for _, node := range nodes {
		clustertest.Await(v.t, node.Name+" uses blob files", func() bool {
			v.write(node, 1, 0)
			return blobBytes(node) > 0
		})
	}
}

// Overwriting and deleting large values returns their disk space, even if a node is killed before it has
// freed them.
func TestLargeValuesFreeTheirSpace(t *testing.T) {
	const count = 60 // more than fit into one blob file
	s := clustertest.New(t, founders, founders)
	nodes, values := s.StartFounders(), newLargeValues(t)
	awaitSpace := func(count int64) {
		t.Helper()
		for _, node := range nodes {
			clustertest.Await(t, fmt.Sprintf("%s keeps the space of %d values", node.Name, count), func() bool {
				return blobBytes(node) >= count*largeValueBytes && blobBytes(node) <= count*largeValueBytes*105/100+(64<<10)
			})
		}
	}
	values.awaitBlobFiles(nodes)
	values.write(nodes[0], count, 1)
	values.write(nodes[1], count, 2)
	nodes[2].Kill()
	clustertest.StartAll(nodes[2])
	awaitSpace(count)
	values.check(nodes)
	for key := range count {
		values.mustSend(nodes[0], http.MethodDelete, key, "")
	}
	awaitSpace(0)
}

// TestUpgradeWithLargeValues upgrades two nodes, downgrades them, and then upgrades all. Each release must read the
// blob files that the other has written, and add values to them.
func TestUpgradeWithLargeValues(t *testing.T) {
	t.Parallel()
	s, values := startPreviousRelease(t, founders), newLargeValues(t)
	values.awaitBlobFiles(s.nodes)
	values.write(s.nodes[0], 4, 1)
	for i, step := range []struct {
		program string
		nodes   int
	}{{clustertest.Binary, founders - 1}, {s.previous, founders - 1}, {clustertest.Binary, founders}} {
		for _, node := range s.nodes[:step.nodes] {
			s.restartAs(step.program, node)
		}
		values.check(s.nodes)
		values.write(s.nodes[i], 3-i, 2+i) // fewer keys each time, so that a value of every step remains
	}
	values.check(s.nodes)
	for _, node := range s.nodes {
		if used, want := blobBytes(node), int64(len(values.want))*largeValueBytes; used < want {
			t.Errorf("%s has %d bytes in blob files, want at least %d", node.Name, used, want)
		}
	}
}
