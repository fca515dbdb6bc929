//go:build clients

package clients

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

const maxSentinelPause = 15 * time.Second

// The libraries that depend on Sentinel's events continue after two failures of the master. The first master is also their first Sentinel.
func TestSentinelClients(t *testing.T) {
	installLibraries(t)
	for port, access := range map[string]string{"redis-port": "open", "sentinel-port": "closed"} {
		t.Run(port, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 4*time.Minute) // ends a library that hangs
			defer cancel()
			c := clustertest.New(t, 3, 3)
			c.Sentinel = port == "sentinel-port"
			d := startRedisNodes(t, c, "standalone", access)
			d.movePrimaryFirst(t)
			loads := make([]*load, len(sentinelLibraries))
			for i, library := range sentinelLibraries {
				loads[i] = startLoad(ctx, t, d, library)
			}
			for _, fault := range []string{"freeze", "kill"} {
				checkMasterFault(ctx, t, d, loads, fault)
			}
		})
	}
}

//nolint:contextcheck // the helpers use the test's context
func checkMasterFault(ctx context.Context, t *testing.T, d *deployment, loads []*load, fault string) {
	t.Helper()
	d.movePrimaryFirst(t)
	for _, l := range loads {
		l.awaitRound(ctx)
	}
	t.Log(fault, d.nodes[0].Name)
	repair := injectFault(t, d.nodes[0], fault)
	var running sync.WaitGroup
	for _, l := range loads {
		running.Go(func() { l.measurePause(ctx, maxSentinelPause) })
	}
	_ = deadline.Sleep(ctx, faultDuration)
	repair()
	running.Wait()
	for _, l := range loads {
		l.checkScan(ctx)
	}
}
