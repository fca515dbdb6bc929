//go:build e2e

package promises

import (
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// memoryMB returns a field of the node's /proc/PID/status, such as VmRSS, in megabytes.
func (n *node) memoryMB(name string) float64 {
	n.T.Helper()
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", n.PID()))
	m := regexp.MustCompile(name + `:\s+(\d+) kB`).FindSubmatch(text)
	if m == nil {
		n.T.Fatalf("broken: the node has exited, or this is not Linux: %v\n%s", err, n.Log())
	}
	kib, _ := strconv.Atoi(string(m[1]))
	return float64(kib<<10) / 1e6
}

// measureMemoryGrowth calls do, and returns the peak increase of the node's resident memory during the call,
// in megabytes.
func (n *node) measureMemoryGrowth(do func()) float64 {
	n.T.Helper()
	const resetPeak = "5"
	if err := os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", n.PID()), []byte(resetPeak), 0o600); err != nil {
		n.T.Skip("skipped: measuring peak memory needs Linux:", err)
	}
	before := n.memoryMB("VmRSS")
	do()
	return max(0, n.memoryMB("VmHWM")-before)
}

func dial(t *testing.T, network, address string) net.Conn {
	t.Helper()
	c, err := net.Dial(network, address)
	if err != nil {
		t.Fatal("broken: cannot connect to the node:", err)
	}
	t.Cleanup(func() { c.Close() })
	_ = c.SetDeadline(time.Now().Add(clustertest.Timeout))
	return c
}

func (n *node) mustSend(want int, method, target, body string) string {
	n.T.Helper()
	status, text := clustertest.Send(method, n.Listen, target, body)
	if status != want {
		n.T.Fatalf("broken: %s %s returned %d %.200s\n%s", method, target, status, text, n.Log())
	}
	return text
}

// measureP99 reads a small value up to a thousand times per second for the given duration, and returns the
// 99th percentile of the latency.
func (n *node) measureP99(during time.Duration) time.Duration {
	var all []time.Duration
	pace := time.NewTicker(time.Millisecond)
	defer pace.Stop()
	for start := time.Now(); time.Since(start) < during; <-pace.C {
		sentAt := time.Now()
		n.mustSend(http.StatusOK, http.MethodGet, "/v1/kv/b/small", "")
		all = append(all, time.Since(sentAt))
	}
	slices.Sort(all)
	return all[len(all)*99/100]
}

// TestSlowClients opens as many connections as the -size flag says. They stall in the request headers, in the
// request body, or without reading the response. The test measures the node's memory and the latency for
// other clients.
func TestSlowClients(t *testing.T) {
	const phase = 4 * time.Second // shorter than the node's timeout for reading request headers
	n := startNodes(newCluster(t, 1))[0]
	n.mustSend(http.StatusNoContent, http.MethodPut, "/v1/kv/b/small", "milk")
	n.mustSend(http.StatusNoContent, http.MethodPut, "/v1/kv/b/large", strings.Repeat("x", 4<<20))
	for _, stall := range []struct{ name, sent string }{
		{"headers", "GET /v1/kv/b/small HTTP/1.1\r\nHost: a\r\nX: "},
		{"bodies", "PUT /v1/kv/b/k HTTP/1.1\r\nHost: a\r\nContent-Length: 4000000\r\n\r\nx"},
		{"readers", "GET /v1/kv/b/large HTTP/1.1\r\nHost: a\r\n\r\n"},
	} {
		n.Restart() // so that this case cannot reuse memory that the previous one allocated
		baseline, loaded := n.measureP99(phase), time.Duration(0)
		conns := make([]net.Conn, *size)
		grown := n.measureMemoryGrowth(func() {
			for i := range conns {
				conns[i] = dial(t, "tcp", n.Listen)
				if _, err := io.WriteString(conns[i], stall.sent); err != nil {
					t.Fatal(err)
				}
			}
			loaded = n.measureP99(phase)
		})
		for _, c := range conns {
			c.Close()
		}
		ratio := float64(loaded) / float64(baseline)
		t.Logf("figure: %s slow %s: +%.0f MB, p99 of others %.1f times", formatCount(*size), stall.name, grown, ratio)
		checkGoalf(t, grown <= 64, "slow %s took %.0f MB", stall.name, grown)
		checkGoalf(t, ratio <= 2, "slow %s raised p99 from %v to %v",
			stall.name, baseline.Round(time.Microsecond), loaded.Round(time.Microsecond))
	}
}

// hostileTargets returns count distinct keys in their URL-encoded form. The keys are built from fragments
// that a careless server would normalize, or that a careless store would mistake for a field separator.
func hostileTargets(count int) []string {
	pieces := strings.Fields(`.. . / // %252f %2500 %00 %00%00 %00%01 %00%ff %01 %ff %c0%af %5c %3f %23 & ; %20 + %25 %0d%0a a A ` +
		`%c3%a4 a%cc%88 { } ~ * livez metrics kv replica`)
	random, seen := rand.New(rand.NewPCG(26, 0)), make(map[string]bool)
	all := make([]string, 0, count)
	for len(all) < count {
		chosen := make([]string, 1+random.IntN(6))
		for i := range chosen {
			chosen[i] = pieces[random.IntN(len(pieces))]
		}
		name := strings.Join(chosen, "")
		if decoded, _ := url.PathUnescape(name); !seen[decoded] {
			seen[decoded] = true
			all = append(all, name)
		}
	}
	return all
}

// TestHostileKeys checks that keys with unusual characters stay distinct. It writes as many keys as the -size
// flag says, without a causal context, so that two colliding keys would show up as siblings. It then restarts
// the node, so that reads come from the disk, and reads the keys with slashes and dots percent-encoded.
func TestHostileKeys(t *testing.T) {
	n := startNodes(newCluster(t, 1), "--durability=async")[0]
	names := hostileTargets(*size)
	each := func(do func(name, value string) error) {
		var clients errgroup.Group
		clients.SetLimit(16)
		for i, name := range names {
			clients.Go(func() error { return do(name, strconv.Itoa(i)) })
		}
		if err := clients.Wait(); err != nil {
			t.Fatal("broken:", err)
		}
	}
	each(func(name, value string) error {
		if status, text := clustertest.Send(http.MethodPut, n.Listen, "/v1/kv/b/"+name, value); status != http.StatusNoContent {
			return fmt.Errorf("PUT of %s: %d %s", name, status, text)
		}
		return nil
	})
	n.Restart()
	encoded := strings.NewReplacer("/", "%2F", ".", "%2e")
	each(func(name, value string) error {
		status, text := clustertest.Send(http.MethodGet, n.Listen, "/v1/kv/b/"+encoded.Replace(name), "")
		if status != http.StatusOK || text != value {
			return fmt.Errorf("GET of %s: %d %q, want %s", name, status, text, value)
		}
		return nil
	})
	if !haveSameRecords([]*node{n}, *size) {
		t.Fatalf("broken: the node does not list %d records", *size)
	}
	t.Logf("figure: %s hostile keys written to a node and read after its restart, no collision", formatCount(*size))
}
