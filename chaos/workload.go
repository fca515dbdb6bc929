package chaos

import (
	"context"
	"fmt"
	"math/bits"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/starling-kv/starling/chaos/history"
	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/kv"
)

const (
	replicas       = 3
	quorum         = "2"
	requestTimeout = 2 * time.Second // server-side timeout; the client waits one second longer
	maxInFlight    = 64              // maximum number of concurrent operations per node
)

var (
	strictRead  = client.Read{N: replicas, R: quorum, Timeout: requestTimeout}
	strictWrite = client.Write{N: replicas, W: quorum, Timeout: requestTimeout, Durability: client.Sync}
)

// workload sends HTTP operations to all nodes at a fixed rate, and records their history. Each operation goes
// to one node and does not fail over to another. A fault on one node therefore does not slow down the load on
// the others, and the report can distinguish the two sides of a network partition.
type workload struct {
	t *tester
	// bucket is an ordinary bucket. homeBucket is a linearizable bucket, or "" if the run may not create one.
	bucket, homeBucket string
	pace               *rate.Limiter

	mu          sync.Mutex
	lastName    int
	keys        []*trackedKey
	old         []*trackedKey // write-once keys that were acknowledged and are not chosen for deletion yet
	registers   [256]*trackedKey
	counters    [4]history.Counter
	allocations []history.Allocation
	contests    []history.Contest
	dots        history.Dots
	samples     []sample
}

// sample records the timing and the outcome of one request.
type sample struct {
	history.Span

	host *host
	hash uint64 // hash of the key for a plain get, put or delete; 0 for other requests
	ok   bool
}

func (t *tester) newWorkload(ctx context.Context) (_ *workload, err error) {
	w := &workload{t: t, bucket: fmt.Sprintf("chaos-%08x", rand.Uint32()), pace: rate.NewLimiter(rate.Limit(t.Rate), 1+t.Rate/50)}
	for i := range w.counters {
		w.counters[i].Name = fmt.Sprintf("counter-%d", i)
	}
	transport, token := new(http.Transport), ""
	if t.Staging != nil {
		transport, token = t.Staging.Transport.Clone(), t.Staging.Token
	}
	transport.DisableKeepAlives, transport.MaxIdleConnsPerHost = false, maxInFlight
	for _, h := range t.hosts {
		h.inFlight = make(chan struct{}, maxInFlight)
		h.client, err = client.New([]string{h.url}, client.Config{Attempts: 1, Transport: workloadTransport{transport}, Token: token})
		if err != nil {
			return nil, err
		}
	}
	if t.Staging != nil && !t.Staging.Homes {
		t.skipped = append(t.skipped, "homes: needs --homes")
		return w, nil
	}
	w.homeBucket = w.bucket + "-homes"
	return w, retry(ctx, func() error {
		_, err := t.hosts[0].client.PutBucket(ctx, w.homeBucket, client.Properties{N: replicas, Home: true})
		if code := client.CodeOf(err); code == kv.CodeNoAccess || code == kv.CodeLacksRole {
			return permanentError{err}
		}
		return err
	})
}

// noIDSuffix marks the keys that are written without a write ID. Nodes keep a tombstone with a write ID for
// four minutes, so in a short run only the tombstones of these keys are garbage-collected.
const noIDSuffix = "-bare"

// workloadTransport removes the write ID from requests for keys with noIDSuffix. It also removes Retry-After
// from responses, because otherwise one key without a quorum would delay all requests to a node.
type workloadTransport struct{ *http.Transport }

// RoundTrip implements [http.RoundTripper].
func (b workloadTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if strings.Contains(r.URL.RequestURI(), noIDSuffix) {
		r = r.Clone(r.Context())
		r.Header.Del("X-Starling-Write-Id")
		r.Header.Del("X-Starling-Attempt")
	}
	resp, err := b.Transport.RoundTrip(r)
	if err == nil {
		resp.Header.Del("Retry-After")
	}
	return resp, err
}

func (w *workload) setRate(perSecond int) { w.pace.SetLimit(rate.Limit(perSecond)) }

// start starts the load. The returned function stops it, but lets running operations finish, because
// canceling them would make their outcomes unknown.
func (w *workload) start(ctx context.Context) (stop func()) {
	pacing, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() {
		for w.pace.Wait(pacing) == nil {
			if w.t.paused.Load() {
				continue
			}
			h := w.randomHost()
			select {
			case h.inFlight <- struct{}{}:
				running.Go(func() {
					w.runOperation(ctx, h)
					<-h.inFlight
				})
			default: // skip the operation: the node is stuck, and its pending requests are about to fail
			}
		}
	})
	return func() {
		cancel()
		running.Wait()
	}
}

// randomHost returns a random host whose node is running. If no node is running, it returns any host.
func (w *workload) randomHost() *host {
	order := rand.Perm(len(w.t.hosts))
	for _, i := range order {
		if h := w.t.hosts[i]; h.serving.Load() {
			return h
		}
	}
	return w.t.hosts[order[0]]
}

// timeRequest calls request with a timeout, and records a sample for the report. Canceling ctx does not
// interrupt the request.
func (w *workload) timeRequest(ctx context.Context, h *host, hash uint64, request func(context.Context) error) (history.Span, error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), requestTimeout+time.Second)
	defer cancel()
	span := history.Span{Start: w.t.now()}
	err := request(ctx)
	span.End = w.t.now()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.samples = append(w.samples, sample{span, h, hash, err == nil || client.CodeOf(err) == kv.CodePrecondition})
	return span, err
}

func outcomeOf(err error) history.Outcome {
	switch {
	case err == nil:
		return history.Acknowledged
	case client.OutcomeOf(err) == kv.NotApplied:
		return history.Refused
	}
	return history.Unknown
}

// partitionOf returns the partition of a key with the given hash. The number of partitions must be a power of
// two.
func partitionOf(hash uint64, partitions int) int {
	return int(hash >> (64 - bits.TrailingZeros(uint(partitions))))
}

// runOperation runs one random operation on h. The cases give each operation's share in percent.
func (w *workload) runOperation(ctx context.Context, h *host) {
	switch n := rand.IntN(100); {
	case n < 30:
		w.writeNewKey(ctx, h, w.newKey(""))
	case n < 35:
		w.writeNewKey(ctx, h, w.newKey(fmt.Sprintf("set-%d", w.t.now()/time.Minute)))
	case n < 45:
		_ = w.readOld(ctx, h)
	case n < 53:
		w.deleteOld(ctx, h)
	case n < 80:
		w.updateRegister(ctx, h)
	case n < 90:
		_, _ = w.readKey(ctx, h, w.pickRegister(), history.Read{Monotonic: n%2 == 0})
	case n < 94:
		w.incrementCounter(ctx, h)
	case n < 98 && w.homeBucket != "":
		w.allocateNumber(ctx, h)
	default:
		w.runContest(ctx, h)
	}
}
