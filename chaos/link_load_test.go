//go:build e2e

package chaos

import (
	"flag"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/valyala/fasthttp"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

var linkMeasure = flag.Duration("link-measure", 0, "duration of each measurement in TestLinkLatency, which is skipped without it")

const (
	maxLinkRequests = 256 // concurrent ones of each writer
	// The arrival of every probeEvery-th write is timed. The number is prime, so that the samples do not follow the sender's rhythm.
	probeEvery, probeInterval = 97, 50 * time.Millisecond
)

// linkLoad writes new keys at a fixed rate, without waiting for earlier responses and without retries.
type linkLoad struct {
	t        *testing.T
	prefix   string
	duration time.Duration
	model    bucketModel
	isProbed bool
	client   fasthttp.Client // takes less CPU time from the nodes than net/http

	mu                  sync.Mutex
	latencies, arrivals []time.Duration
	failures            []string
}

// runWriters runs one writer on each of two clusters, which may be the same.
func (l *linkLoad) runWriters(east, west *linkSite) {
	l.t.Helper()
	sites := slices.Compact([]*linkSite{east, west})
	cpu, began := sumMetric(cpuMetric, sites...), time.Now()
	var writers sync.WaitGroup
	writers.Go(func() { l.runWriter("a", east, west) })
	writers.Go(func() { l.runWriter("b", west, east) })
	writers.Wait()
	l.client.CloseIdleConnections()
	took := time.Since(began).Seconds()
	l.t.Logf("figure: %s: %d of %d writes failed in %.1f s, median %v, p99 %v, the nodes used %.2f cores", l.prefix, len(l.failures),
		len(l.latencies), took, findPercentile(l.latencies, 50), findPercentile(l.latencies, 99), (sumMetric(cpuMetric, sites...)-cpu)/took)
	if len(l.failures) > 0 {
		l.t.Errorf("broken: writes have failed, first with %s", l.failures[0])
	}
}

func (l *linkLoad) runWriter(writer string, site, peer *linkSite) {
	var requests errgroup.Group
	var probes sync.WaitGroup
	requests.SetLimit(maxLinkRequests)
	began, interval := time.Now(), time.Second/chooseLinkSize[time.Duration](100, 1000)
	for i := range int(l.duration / interval) {
		<-time.After(time.Until(began.Add(time.Duration(i) * interval)))
		key, isShared, started := nameLinkedKey(l.prefix, i), i%10 == 0, time.Now()
		if !isShared { // both writers write the other keys, which get siblings
			key += writer
		}
		requests.Go(func() error {
			l.putKey(site.nodes[i%len(site.nodes)], key, makeLinkedValue(writer, key), started)
			if l.isProbed && !isShared && i%probeEvery == 0 {
				probes.Go(func() { l.timeArrival(peer.nodes[i%len(peer.nodes)], key, started) })
			}
			return nil
		})
	}
	_ = requests.Wait()
	probes.Wait()
}

func (l *linkLoad) sendRequest(n *clustertest.Node, method, key, value string) error {
	req, resp := fasthttp.AcquireRequest(), fasthttp.AcquireResponse()
	defer fasthttp.ReleaseRequest(req)
	defer fasthttp.ReleaseResponse(resp)
	req.SetRequestURI(n.URL + "/v1/kv/" + linkedBucket + "/" + key)
	req.Header.SetMethod(method)
	req.SetBodyString(value)
	err := l.client.DoTimeout(req, resp, time.Minute)
	if err == nil && resp.StatusCode() >= http.StatusMultipleChoices {
		err = fmt.Errorf("status %d: %s", resp.StatusCode(), resp.Body())
	}
	return err
}

func (l *linkLoad) putKey(n *clustertest.Node, key, value string, started time.Time) {
	err := l.sendRequest(n, http.MethodPut, key, value)
	took := time.Since(started)
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.latencies = append(l.latencies, took); err != nil {
		l.failures = append(l.failures, started.Format(time.TimeOnly)+" "+err.Error())
	} else if l.model != nil {
		l.model[key] = append(l.model[key], value)
		slices.Sort(l.model[key])
	}
}

func (l *linkLoad) timeArrival(n *clustertest.Node, key string, started time.Time) {
	for hasArrived := false; !hasArrived && time.Since(started) < time.Minute; {
		<-time.After(probeInterval)
		hasArrived = l.sendRequest(n, http.MethodGet, key, "") == nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.arrivals = append(l.arrivals, time.Since(started))
}

func findPercentile(times []time.Duration, percent int) time.Duration {
	slices.Sort(times)
	return times[(len(times)-1)*percent/100].Round(10 * time.Microsecond)
}

// TestLinkLatency is a benchmark. It puts the same load on one cluster, on two without a link, and on two linked ones.
// The second measurement shows how much of the difference comes from sharing a machine.
func TestLinkLatency(t *testing.T) {
	if *linkMeasure < time.Second {
		t.Skip("this test is a benchmark: add -link-full -link-measure 1m")
	}
	measureLoad := func(name string, east, west *linkSite, isLinked bool) *linkLoad {
		newLinkLoad(t, "warmup", 3*time.Second).runWriters(east, west)
		l := newLinkLoad(t, name, *linkMeasure)
		l.isProbed = isLinked
		l.runWriters(east, west)
		east.killNodes()
		west.killNodes()
		return l
	}
	only := startLinkSite(t, "only", founders)
	single := measureLoad("single", only, only, false)
	measureLoad("unlinked", startLinkSite(t, "north", founders), startLinkSite(t, "south", founders), false)
	east, west := startLinkedPair(t)
	linked := measureLoad("linked", east, west, true)
	t.Logf("figure: %d sampled writes arrived after %v to %v, median %v", len(linked.arrivals),
		findPercentile(linked.arrivals, 0), findPercentile(linked.arrivals, 100), findPercentile(linked.arrivals, 50))
	reportTime(t, "p99 of arrival", findPercentile(linked.arrivals, 99), time.Second)
	reportTime(t, "p99 of writes", findPercentile(linked.latencies, 99), findPercentile(single.latencies, 99)*5/4)
	if findPercentile(linked.arrivals, 0) < linkRoundTripMS*time.Millisecond*3/2 {
		t.Error("broken: a write arrived faster than an offer and a merge can travel, so the delay is not in force")
	}
}

func newLinkLoad(t *testing.T, prefix string, duration time.Duration) *linkLoad {
	t.Helper()
	return &linkLoad{t: t, prefix: prefix, duration: duration, client: fasthttp.Client{MaxIdemponentCallAttempts: 1}}
}
