//go:build e2e

package chaos

import (
	"net/http"
	"os"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/rig"
)

func moveDataDirAway(n *clustertest.Node) (heal func()) {
	if err := os.Rename(n.DataDir(), n.DataDir()+".moved"); err != nil {
		n.T.Fatal(err)
	}
	return func() {
		if err := os.Rename(n.DataDir()+".moved", n.DataDir()); err != nil {
			n.T.Fatal(err)
		}
	}
}

func makeSyncsFail(n *clustertest.Node) (heal func()) {
	if err := rig.CheckInstalled("strace"); err != nil {
		n.T.Skipf("the test %v", err)
	}
	heal, err := rig.FailSyncs(n.T.Context(), n.PID())
	if err != nil {
		n.T.Fatal(err)
	}
	return heal
}

// All nodes fail together, so no intact replica could hide the loss of a write.
func TestFailedNodesExitOnceTheCauseIsGone(t *testing.T) { //nolint:tparallel // each subtest runs several processes
	t.Parallel()
	for name, inject := range map[string]func(*clustertest.Node) func(){"moved": moveDataDirAway, "syncs": makeSyncsFail} {
		t.Run(name, func(t *testing.T) {
			nodes := clustertest.New(t, founders, founders).StartFounders("--partitions=16")
			put := func(n *clustertest.Node, key string) bool {
				status, _ := clustertest.Send(http.MethodPut, n.Listen, "/v1/kv/carts/"+key+"?overwrite=true", "milk")
				return status == http.StatusNoContent
			}
			clustertest.Await(t, "a write succeeds", func() bool { return put(nodes[0], "ann") })
			heals := make([]func(), len(nodes))
			for i, n := range nodes {
				heals[i] = inject(n)
			}
			for i, n := range nodes {
				clustertest.Await(t, "the store of "+n.Name+" fails", func() bool {
					put(n, "probe")
					_, text := clustertest.Send(http.MethodGet, n.Admin, "/readyz", "")
					return strings.Contains(text, "[-] storage")
				})
				heals[i]()
			}
			for _, n := range nodes {
				n.AwaitExit()
			}
			nodes[0].Start()
			clustertest.Await(t, "the only running node says what to do", func() bool {
				_, text := clustertest.Send(http.MethodPut, nodes[0].Listen, "/v1/kv/carts/eve?w=1", "tea")
				return strings.Contains(text, "starling cluster confirm-start")
			})
			for _, n := range nodes[1:] {
				n.Start()
			}
			clustertest.Await(t, "the cluster has its data, and accepts writes", func() bool {
				_, got := clustertest.Send(http.MethodGet, nodes[0].Listen, "/v1/kv/carts/ann", "")
				return got == "milk" && put(nodes[0], "bob")
			})
		})
	}
}
