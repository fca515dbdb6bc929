//go:build e2e

package chaos

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/rig"
)

const (
	regionCount, regionNodes = 3, 9
	homeTermsMetric          = "starling_coordinator_home_terms_total"
)

// regions is a cluster in three regions whose clients increment one Redis key.
type regions struct {
	t       *testing.T
	network *rig.Network
	nodes   []*clustertest.Node
	clients []*redis.Client // one for each node
	home    int             // the index of the key's usual home
}

// TestRegions increments one key from three regions for CHAOS_ROUNDS times 30 seconds, at each of two distances and with 1%
// packet loss. No command may fail, and the key's home may not change. The test also measures failovers.
func TestRegions(t *testing.T) {
	duration := time.Duration(scorecardRounds(t, 37)) * 30 * time.Second
	if !runIsolated(t) {
		return
	}
	r := startRegions(t)
	local := r.timeFailover(500 * time.Millisecond)
	r.setRoundTrip(250 * time.Millisecond)
	commands := r.incrementFor(duration)
	distant := r.timeFailover(4 * time.Second)
	r.setRoundTrip(400 * time.Millisecond)
	commands += r.incrementFor(duration)
	if !t.Failed() {
		t.Logf("figure: 0 of %s commands failed, 0 changes of home, failover in %.2f s locally and %.1f s at 250 ms",
			formatCount(commands), local.Seconds(), distant.Seconds())
	}
}

func startRegions(t *testing.T) *regions {
	t.Helper()
	r := &regions{t: t, network: newTestNetwork(t, regionNodes).network}
	c := clustertest.New(t, regionNodes, regionNodes)
	c.Host, c.Prefix, c.Redis, c.IsOpen = r.network.Address, r.network.CommandPrefix, true, true
	for i := range regionNodes {
		n := c.NewNode(i, fmt.Sprintf("--zone=z%d", i%regionCount))
		client := redis.NewClient(&redis.Options{Addr: n.Redis, Dialer: r.newDialer(i), DB: 8, MaxRetries: -1, ReadTimeout: time.Minute})
		t.Cleanup(func() { _ = client.Close() })
		r.nodes, r.clients = append(r.nodes, n), append(r.clients, client)
	}
	clustertest.StartAll(r.nodes...)
	for _, n := range r.nodes {
		c.MustCLI(n.URL, "cluster", "ok-to-stop", n.Name, "--wait=1m")
	}
	r.awaitIncrement(0)
	r.home = slices.IndexFunc(r.nodes, func(n *clustertest.Node) bool { return n.Metric(homeTermsMetric) > 0 })
	return r
}

// newDialer connects from a node's own host, because the Redis port listens only on the loopback interface.
func (r *regions) newDialer(host int) func(context.Context, string, string) (net.Conn, error) {
	return func(ctx context.Context, network, address string) (conn net.Conn, err error) {
		err = r.network.RunOn(host, func() (failure error) {
			conn, failure = new(net.Dialer).DialContext(ctx, network, address)
			return failure
		})
		return conn, err
	}
}

func (r *regions) awaitIncrement(node int) time.Duration {
	return clustertest.Await(r.t, "INCR succeeds", func() bool { return r.clients[node].Incr(r.t.Context(), "orders").Err() == nil })
}

func (r *regions) setRoundTrip(roundTrip time.Duration) {
	r.network.SetNoise(rig.Noise{Delay: roundTrip / 2, Loss: 0.01, Regions: regionCount})
	pause(r.t, 15*time.Second) // the nodes must measure the new distance, and a paused home must take its key back
	for node := range r.nodes {
		r.awaitIncrement(node)
	}
}

func (r *regions) countTerms() (terms float64) {
	for _, n := range r.nodes {
		terms += n.Metric(homeTermsMetric)
	}
	return terms
}

// incrementFor runs two clients in each region, and returns the number of successful commands.
func (r *regions) incrementFor(duration time.Duration) int {
	terms := r.countTerms()
	end := time.Now().Add(duration)
	replies := make([][]int64, 2*regionCount)
	var clients sync.WaitGroup
	for i := range replies {
		clients.Go(func() {
			for time.Now().Before(end) {
				number, err := r.clients[i].Incr(r.t.Context(), "orders").Result()
				if err != nil {
					r.t.Errorf("broken: INCR failed on a healthy cluster: %v", err)
					return
				}
				replies[i] = append(replies[i], number)
			}
		})
	}
	clients.Wait()
	if changes := r.countTerms() - terms; changes > 0 {
		r.t.Errorf("broken: the home changed %.0f times on a healthy cluster", changes)
	}
	numbers := slices.Concat(replies...)
	slices.Sort(numbers)
	for i := 1; i < len(numbers); i++ {
		if numbers[i] != numbers[i-1]+1 {
			r.t.Fatalf("broken: the counter went from %d to %d", numbers[i-1], numbers[i])
		}
	}
	return len(numbers)
}

// timeFailover pauses the home, which unlike a kill leaves its connections open, and times a command from another region.
func (r *regions) timeFailover(goal time.Duration) time.Duration {
	other := (r.home + 1) % regionNodes
	r.awaitIncrement(other)
	terms := r.countTerms()
	r.nodes[r.home].Signal(syscall.SIGSTOP)
	pause(r.t, 10*time.Millisecond) // the signal stops the threads one by one
	took := r.awaitIncrement(other)
	r.nodes[r.home].Signal(syscall.SIGCONT)
	if r.countTerms() == terms {
		r.t.Errorf("broken: no node took over from %s", r.nodes[r.home].Name)
	}
	if took > goal {
		r.t.Logf("missed: a failover took %v, the goal is %v", took.Round(time.Millisecond), goal)
	}
	return took
}
