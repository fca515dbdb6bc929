//go:build e2e

package redisimport

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

func TestSourceIsCheckedAtTheEnd(t *testing.T) {
	t.Parallel()
	node := startNode(t)
	source, replica := openDatabase(t, startRedis(t, "--repl-diskless-sync-delay", "0"), 0), openDatabase(t, startRedis(t), 0)
	source.run("SET k 1")
	attach := func() {
		replica.run("REPLICAOF 127.0.0.1 " + source.address.Port)
		clustertest.Await(t, "the replica is in sync", func() bool {
			return strings.Contains(source.run("INFO"), "state=online") && strings.Contains(replica.run("INFO"), "link_status:up")
		})
	}
	promote := func() { replica.run("REPLICAOF NO ONE", "SET k 2") }
	// The target's second scan follows the verification.
	importWithLateStep := func(number int, step func()) (*Result, error) {
		var scans atomic.Int32
		return runImport(t, Config{Source: source.address, Target: startProxy(t, openDatabase(t, node, number).address, func(sent string) bool {
			if strings.Contains(sent, "\nSCAN") && scans.Add(1) == 2 {
				step()
			}
			return true
		})})
	}

	attach()
	r, err := importWithLateStep(0, func() { source.run("SET late 1", "CLIENT KILL TYPE replica") })
	if !strings.HasPrefix(fmt.Sprint(err), "the source accepted writes") {
		t.Errorf("got %+v, %v; want a failure for the write, and none for a replica that reconnects", r, err)
	}
	attach()
	if r, err = importWithLateStep(1, promote); !strings.Contains(fmt.Sprint(err), "has become a primary") {
		t.Errorf("got %+v, %v; want the import to fail", r, err)
	}
	attach()
	r, err = runFollow(t, source.address, openDatabase(t, node, 2).address, promote)
	if !strings.Contains(fmt.Sprint(err), "has become a primary") {
		t.Errorf("got %+v, %v; want the cutover to fail", r, err)
	}
}
