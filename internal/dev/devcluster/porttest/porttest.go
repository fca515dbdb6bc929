// Package porttest reserves ranges of TCP and UDP ports for tests whose nodes need fixed addresses.
//
// It is not enough that the ports are free when a test starts. go test runs several packages at once, and another
// test could take the ports of a node that is still starting, or that is stopped for a moment.
package porttest

import (
	"net"
	"os"
	"strconv"
	"sync/atomic"
	"testing"
)

// The default ranges are large enough for starling bench compare. They lie below the kernel's ephemeral ports, because an
// outgoing connection could otherwise take the port of a stopped node.
const firstPort, rangeSize, rangeCount = 10000, 600, 36

// attempts counts the ranges tried so far, so that a test does not get the range that the previous test has just released.
var attempts atomic.Int32

// Reserve returns a port base for which isFree returns true. No other test gets that base, in this or any other process,
// until t has ended. The test may use the ports above the base, but not the base itself, on which Reserve listens as a lock.
//
// If the environment variable CHAOS_PORTS is set, the bases start at that port and are only 20 apart.
func Reserve(t *testing.T, isFree func(base int) bool) int {
	t.Helper()
	first, step, count := firstPort, rangeSize, rangeCount
	if base, err := strconv.Atoi(os.Getenv("CHAOS_PORTS")); err == nil {
		first, step, count = base, 20, 25
	}
	start := int(attempts.Add(1) - 1)
	for i := range count {
		base := first + (start+i)%count*step
		lock, err := new(net.ListenConfig).Listen(t.Context(), "tcp", net.JoinHostPort("127.0.0.1", strconv.Itoa(base)))
		if err != nil {
			continue
		}
		if isFree(base) {
			t.Cleanup(func() { _ = lock.Close() })
			return base
		}
		_ = lock.Close()
	}
	t.Fatalf("no free ports at or above %d", first)
	return 0
}
