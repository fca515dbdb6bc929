//go:build e2e

package promises

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/session"
)

var (
	sessionTime      = flag.Duration("sessions.for", time.Minute, "how long each phase of a test of sessions is measured")
	sessionKeys      = flag.Int("sessions.keys", 100000, "number of keys in TestSessionWriteCost")
	sessionRoundTrip = flag.Duration("sessions.latency", 80*time.Millisecond, "round-trip time between the zones")
)

// zonedCluster has one node in each of three zones, and a client for each node that never retries.
type zonedCluster struct {
	nodes   []*node
	clients []*client.Client
}

func startZonedCluster(t *testing.T) (z zonedCluster) {
	t.Helper()
	c := newCluster(t, 3)
	for i := range 3 {
		n := c.NewNode(i, fmt.Sprint("--zone=z", i), "--dev-latency="+sessionRoundTrip.String())
		n.Start()
		cl, err := client.New([]string{n.URL}, client.Config{Attempts: 1, Transport: &http.Transport{MaxIdleConnsPerHost: 1000}})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(cl.Close)
		z.nodes, z.clients = append(z.nodes, &node{n}), append(z.clients, cl)
	}
	for _, n := range z.nodes {
		n.AwaitReady()
	}
	return z
}

func (z zonedCluster) sumMetric(name string) (sum float64) {
	for _, n := range z.nodes {
		sum += n.Metric(name)
	}
	return sum
}

// runEachSecond makes each client call send once a second, and returns the numbers of successes and failures.
func runEachSecond(t *testing.T, clients int, period time.Duration, send func(client int) error) (ok, failed int64) {
	t.Helper()
	var running sync.WaitGroup
	var successes, failures atomic.Int64
	began := time.Now()
	for i := range clients {
		running.Go(func() {
			for due := rand.N(time.Second); max(due, time.Since(began)) < period; due += time.Second {
				_ = deadline.Sleep(t.Context(), due-time.Since(began))
				if err := send(i); err == nil || client.IsNotFound(err) {
					successes.Add(1)
				} else if failures.Add(1) == 1 {
					t.Log("first failure:", err)
				}
			}
		})
	}
	running.Wait()
	return successes.Load(), failures.Load()
}

func userKey(i int) client.Key { return client.Key{Bucket: "users", Name: strconv.Itoa(i)} }

// zonedUsers each write their own key once a minute. Half of their reads are of that key, and half of any user's.
type zonedUsers struct {
	zonedCluster

	tokens []string
}

// runPhase returns the median time of a read, and the number of failed requests. Reads with r=quorum use no session.
func (u *zonedUsers) runPhase(t *testing.T, r string, period time.Duration) (median time.Duration, failed int64) {
	t.Helper()
	times := make([][]time.Duration, len(u.tokens))
	_, failed = runEachSecond(t, len(u.tokens), period, func(i int) error {
		cl := u.clients[i%len(u.nodes)]
		s := cl.Session(u.tokens[i])
		defer func() { u.tokens[i] = s.Token() }()
		if rand.IntN(60) == 0 {
			if _, err := s.Put(t.Context(), userKey(i), client.Value{Data: make([]byte, 100)}, client.Write{}); err != nil {
				return err
			}
		}
		get, began := s.Get, time.Now()
		if r == "quorum" {
			get = cl.Get
		}
		_, err := get(t.Context(), userKey([]int{i, rand.IntN(len(u.tokens))}[rand.IntN(2)]), client.Read{R: r})
		times[i] = append(times[i], time.Since(began))
		return err
	})
	all := slices.Sorted(slices.Values(slices.Concat(times...)))
	return all[len(all)/2], failed
}

// TestSessionsAcrossZones measures the reads of -size sessions, first with all nodes and then with one killed.
func TestSessionsAcrossZones(t *testing.T) {
	const allReads, localReads = "starling_session_reads_total", `starling_session_reads_total\{path="replica"\}`
	u := zonedUsers{zonedCluster: startZonedCluster(t), tokens: make([]string, *size)}
	u.runPhase(t, "local_quorum", 3*session.Interval) // starts the rounds
	quorumTime, _ := u.runPhase(t, "quorum", 5*time.Second)
	for i, phase := range []string{"all nodes up", "one node down"} {
		if i > 0 {
			u.nodes[2].Kill()
			u.nodes = u.nodes[:2]
		}
		all, local := u.sumMetric(allReads), u.sumMetric(localReads)
		median, failed := u.runPhase(t, "local_quorum", *sessionTime)
		share := 100 * (u.sumMetric(localReads) - local) / (u.sumMetric(allReads) - all)
		t.Logf("figure: %s: %.1f%% of the reads of %d sessions stay in their zone, median %v against %v for a quorum, %d requests failed",
			phase, share, *size, median.Round(10*time.Microsecond), quorumTime.Round(time.Millisecond), failed)
		checkGoalf(t, i > 0 || share >= 80, "fewer than 80%% of the reads stay in their zone")
		checkGoalf(t, 10*median <= quorumTime, "%s: the median read is not ten times as fast as a quorum read", phase)
		if failed > 0 {
			t.Errorf("broken: %s: %d requests failed", phase, failed)
		}
	}
}

// TestSessionWriteCost sends -size writes per second to each of two clusters, of which one uses sessions. Both run at the
// same time, so that other load on the machine affects them alike.
func TestSessionWriteCost(t *testing.T) {
	clusters := []zonedCluster{startZonedCluster(t), startZonedCluster(t)}
	for _, z := range clusters {
		z.fillKeys(t)
	}
	tokens := make([]string, *size)
	var writes [2]atomic.Int64
	send := func(i int) error {
		user, key := i/2, userKey(rand.IntN(*sessionKeys))
		cl := clusters[i%2].clients[user%3]
		get, put := cl.Get, cl.Put
		if i%2 == 1 {
			s := cl.Session(tokens[user])
			get, put = s.Get, s.Put
			defer func() { tokens[user] = s.Token() }()
		}
		if user < 3 { // reads keep the rounds running
			_, err := get(t.Context(), key, client.Read{R: "1"})
			return err
		}
		writes[i%2].Add(1)
		_, err := put(t.Context(), key, client.Value{Data: make([]byte, 100)}, client.Write{Overwrite: true})
		return err
	}
	runEachSecond(t, 2**size, 2*session.Interval, send)
	var micros [2]float64
	for i, z := range clusters {
		micros[i] = z.sumMetric("process_cpu_seconds_total")
		writes[i].Store(0)
	}
	ok, failed := runEachSecond(t, 2**size, *sessionTime, send)
	for i, z := range clusters {
		micros[i] = 1e6 * (z.sumMetric("process_cpu_seconds_total") - micros[i]) / float64(writes[i].Load())
	}
	t.Logf("figure: a write takes %.0f µs of CPU time with sessions and %.0f µs without (%+.1f%%); %d requests succeeded, %d failed",
		micros[1], micros[0], 100*(micros[1]/micros[0]-1), ok, failed)
	checkGoalf(t, micros[1] <= 1.1*micros[0] && failed == 0, "with sessions, writes fail or cost over 10%% more CPU time")
}

// fillKeys writes all keys, because the cost of comparing replicas grows with the keys in a Merkle leaf.
func (z zonedCluster) fillKeys(t *testing.T) {
	t.Helper()
	const writers = 600
	var running sync.WaitGroup
	for w := range writers {
		running.Go(func() {
			for i := w; i < *sessionKeys; i += writers {
				// A key that fails here is created by a later write.
				_, _ = z.clients[w%3].Put(t.Context(), userKey(i), client.Value{Data: make([]byte, 100)}, client.Write{Overwrite: true})
			}
		})
	}
	running.Wait()
}
