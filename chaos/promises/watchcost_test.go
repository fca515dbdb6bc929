//go:build e2e

package promises

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// costMeter sends requests to the first of three nodes, and measures the CPU time of all three.
type costMeter struct {
	t     *testing.T
	nodes []*node
}

var costClient = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: writerCount}}

func startCostMeter(t *testing.T) costMeter {
	t.Helper()
	// With the 448 MiB of other tests, 5,000 connections fill the heap, and garbage collection triples the cost of a write.
	return costMeter{t, startNodes(newCluster(t, 3), "--memory-limit=1GiB", "--durability=async", fmt.Sprint("--partitions=", *partitions))}
}

func (m costMeter) check(err error) {
	m.t.Helper()
	if err != nil {
		m.t.Fatal(err)
	}
}

// send returns the body of a successful response.
func (m costMeter) send(method, target, body string) (string, error) {
	req, err := http.NewRequestWithContext(m.t.Context(), method, m.nodes[0].URL+target, strings.NewReader(body))
	if err != nil {
		return "", err
	}
	res, err := costClient.Do(req)
	if err != nil {
		return "", err
	}
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	if res.StatusCode >= http.StatusMultipleChoices {
		return "", fmt.Errorf("%s %s: %s", method, target, text)
	}
	return string(text), err
}

// runConcurrently calls do with the numbers below count, on several goroutines.
func (m costMeter) runConcurrently(count int, do func(number int) error) {
	group, ctx := errgroup.WithContext(m.t.Context())
	group.SetLimit(writerCount)
	for i := 0; i < count && ctx.Err() == nil; i++ {
		group.Go(func() error { return do(i) })
	}
	m.check(group.Wait())
}

// measure repeats an operation for a while, and returns its CPU time in milliseconds.
func (m costMeter) measure(length time.Duration, operation func()) float64 {
	pids := []int{m.nodes[0].PID(), m.nodes[1].PID(), m.nodes[2].PID()}
	before, err := bench.CPUOf(pids)
	m.check(err)
	count := 0
	for began := time.Now(); time.Since(began) < length; count++ {
		operation()
	}
	after, err := bench.CPUOf(pids)
	m.check(err)
	return (after - before).Seconds() * 1000 / float64(count)
}

func findMedian(samples []float64) float64 {
	return slices.Sorted(slices.Values(samples))[len(samples)/2]
}

// openStream watches a user's prefix until the test ends. It returns after the first cursor.
func (m costMeter) openStream(user int) error {
	target := fmt.Sprintf("%s/v1/watch/notes?from=now&prefix=user%d/", m.nodes[0].URL, user)
	req, err := http.NewRequestWithContext(m.t.Context(), http.MethodGet, target, http.NoBody)
	if err != nil {
		return err
	}
	res, err := costClient.Do(req)
	if err != nil {
		return err
	}
	m.t.Cleanup(func() { _ = res.Body.Close() })
	for in, line := bufio.NewReader(res.Body), ""; !strings.HasPrefix(line, "id: "); {
		if line, err = in.ReadString('\n'); err != nil || res.StatusCode != http.StatusOK {
			return errors.Join(fmt.Errorf("watcher %d: %s %s", user, res.Status, line), err)
		}
	}
	return nil
}

// TestIdleWatchCost compares the CPU time of a write in two clusters: one has a single watcher of another prefix, and the
// other has -size such watchers. The figures include the heartbeats, which weigh more if the machine manages few writes.
func TestIdleWatchCost(t *testing.T) {
	const heartbeatInterval, burst = 10 * time.Second, 200
	meters := []costMeter{startCostMeter(t), startCostMeter(t)}
	m, written := meters[1], 0
	m.check(meters[0].openStream(0))
	m.runConcurrently(*size, m.openStream)
	var samples [2][]float64
	for round := range 6 {
		m = meters[round%2]
		samples[round%2] = append(samples[round%2], m.measure(heartbeatInterval, func() {
			m.runConcurrently(burst, func(i int) error {
				_, err := m.send(http.MethodPut, fmt.Sprintf("/v1/kv/notes/other/%d?timeout=60s", written+i), "v")
				return err
			})
			written += burst
		})/burst)
	}
	pause := func() { <-time.After(time.Second) }
	t.Logf("%d writes; samples in ms: %.3f; without writes, the clusters use %.0f and %.0f ms a second",
		written, samples, meters[0].measure(heartbeatInterval, pause), meters[1].measure(heartbeatInterval, pause))
	if open := m.nodes[0].Metric("starling_http_connections"); open < float64(*size) {
		t.Errorf("only %.0f connections are still open", open)
	}
	one, many := findMedian(samples[0]), findMedian(samples[1])
	t.Logf("figure: a write takes %.2f ms of CPU time with one idle watcher, and %.2f ms with %s: %.2f times as much",
		one, many, formatCount(*size), many/one)
	checkGoalf(t, many <= 1.2*one, "idle watchers raise the cost of a write by more than a fifth")
}

// fillKeys writes count keys, whose names are the pattern applied to their numbers.
func (m costMeter) fillKeys(pattern string, count int) {
	const batch = 250
	m.runConcurrently((count+batch-1)/batch, func(number int) error {
		requests := make([]string, min(batch, count-number*batch))
		for i := range requests {
			requests[i] = fmt.Sprintf(`{"put": "notes/`+pattern+`", "value": "v"}`, number*batch+i)
		}
		if !clustertest.Poll(func() bool {
			text, _ := m.send(http.MethodPost, "/v1/batch?w=all&timeout=60s", `{"requests": [`+strings.Join(requests, ",")+`]}`)
			return strings.Count(text, `"status":204`) == len(requests)
		}) {
			return fmt.Errorf("batch %d keeps failing", number)
		}
		return nil
	})
}

// catchUp watches the prefix ann/ until it has caught up, checks the number of keys, and returns the new cursor.
func (m costMeter) catchUp(cursor string, want int) string {
	keys := make(map[string]bool)
	for synced := false; !synced; {
		var page struct {
			Cursor string `json:"cursor"`
			Events []struct {
				Key    string `json:"key"`
				Synced bool   `json:"synced"`
			} `json:"events"`
		}
		text, err := m.send(http.MethodGet, "/v1/watch/notes?prefix=ann/&wait=5m&synced=true&since="+cursor, "")
		m.check(err)
		m.check(json.Unmarshal([]byte(text), &page))
		for _, e := range page.Events {
			if synced = e.Synced; !synced {
				keys[e.Key] = true
			}
		}
		cursor = page.Cursor
	}
	if len(keys) != want {
		m.t.Fatalf("the watcher received %v, want %d keys", keys, want)
	}
	return cursor
}

// TestResumeWatchCost compares the CPU time of resuming a watch of 20 keys with that of starting over. Since the cursor was
// issued, one of those keys and -size others in the same bucket have been written.
func TestResumeWatchCost(t *testing.T) {
	const watched = 20
	m := startCostMeter(t)
	m.fillKeys("ann/%d", watched)
	cursor := m.catchUp("", watched)
	m.fillKeys("ann/%d", 1)
	m.fillKeys("user%d/0", *size)
	var samples [2][]float64
	for range 5 { // in turns, because both figures include background work, such as compactions
		samples[0] = append(samples[0], m.measure(2*time.Second, func() { m.catchUp("", watched) }))
		samples[1] = append(samples[1], m.measure(2*time.Second, func() { m.catchUp(cursor, 1) }))
	}
	fresh, resumed := findMedian(samples[0]), findMedian(samples[1])
	t.Logf("samples in ms: %.1f", samples)
	t.Logf("figure: among %s keys, a watch of %d takes %.1f ms of CPU time to start over, and %.1f ms to resume: %.2f times as much",
		formatCount(*size), watched, fresh, resumed, resumed/fresh)
	checkGoalf(t, resumed <= 2*fresh, "resuming costs more than twice as much as starting over")
}
