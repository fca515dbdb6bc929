package core

import (
	"math/rand/v2"
	"testing"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/ring"
)

// A node that restarts while a backup is being restored keeps tombstone garbage collection suspended.
func TestRestoreStateSurvivesRestart(t *testing.T) {
	disk := memory.New()
	withCore := func(fn func(c *Core)) {
		t.Helper()
		c, err := Open(1, World{Engine: disk.Open(), Binder: noCluster{}, Now: time.Now, Random: rand.Uint64, Log: zap.NewNop()}, Options{})
		if err != nil {
			t.Fatal(err)
		}
		fn(c)
		if err := c.Close(); err != nil {
			t.Fatal(err)
		}
	}
	for _, over := range []bool{false, true} {
		withCore(func(c *Core) {
			if err := c.backupState.ReportRestore(over); err != nil {
				t.Fatal(err)
			}
		})
		withCore(func(c *Core) {
			if got := (repairAdapter{Core: c}).Restoring(); got == over {
				t.Errorf("after a restart, Restoring() = %t, want %t", got, !over)
			}
		})
	}
}

// noCluster is the [membership.Binder] of a node that has not joined a cluster.
type noCluster struct{ membership.Binder }

func (noCluster) Cluster() (ring.ClusterID, bool) { return ring.ClusterID{}, false }
