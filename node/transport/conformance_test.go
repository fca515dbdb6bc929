package transport_test

import (
	"testing"
	"testing/synctest"

	"go.uber.org/goleak"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/node/transport/transporttest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestNetworkConforms(t *testing.T) {
	transporttest.Run(t, inProcess)
}

// Inside a synctest bubble time is virtual, so this test hangs if the network waits on anything but a
// channel.
func TestNetworkConformsInVirtualTime(t *testing.T) {
	for _, c := range transporttest.Cases() {
		t.Run(c.Name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { c.Run(t, inProcess(t)) })
		})
	}
}

func inProcess(t *testing.T) transporttest.Join {
	t.Helper()
	network := transporttest.NewNetwork()
	return func(id kv.NodeID, h transport.Handler) transport.Transport {
		return closeOnCleanup(t, network.Join(id, h))
	}
}

// closeOnCleanup closes a transport when the test ends, and returns the transport.
func closeOnCleanup[T transport.Transport](tb testing.TB, tr T) T {
	tb.Helper()
	tb.Cleanup(func() {
		if err := tr.Close(); err != nil {
			tb.Errorf("close: %v", err)
		}
	})
	return tr
}

func TestTCPConforms(t *testing.T) {
	transporttest.Run(t, func(t *testing.T) transporttest.Join {
		t.Helper()
		return newCluster(t).join
	})
}

func TestTCPConformsWithMixedTLS(t *testing.T) {
	transporttest.Run(t, func(t *testing.T) transporttest.Join {
		t.Helper()
		c := newCluster(t)
		return func(id kv.NodeID, h transport.Handler) transport.Transport {
			change := func(o *transport.Options) { o.Plain = true }
			if id%2 == 0 {
				change = nil
			}
			return c.start(id, h, "127.0.0.1:0", change)
		}
	})
}
