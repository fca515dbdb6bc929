package client

import (
	"context"
	"io"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
)

// grayCluster is a transport to the nodes a, b and c. Its function react says how long a node takes for a request, and how it responds.
type grayCluster struct {
	mu       sync.Mutex
	react    func(r *http.Request) (time.Duration, step)
	requests []sentRequest
}

const forever = time.Hour

func respondIn(d time.Duration) func(*http.Request) (time.Duration, step) {
	return func(*http.Request) (time.Duration, step) { return d, step{} }
}

// pauseA returns a reaction in which node a is silent until the given time.
func pauseA(until time.Time) func(*http.Request) (time.Duration, step) {
	return func(r *http.Request) (time.Duration, step) {
		if r.URL.Host == "a" {
			return max(time.Millisecond, time.Until(until)), step{}
		}
		return time.Millisecond, step{}
	}
}

func (g *grayCluster) RoundTrip(r *http.Request) (*http.Response, error) {
	g.mu.Lock()
	g.requests = append(g.requests, sentRequest{host: r.URL.Host, method: r.Method, header: r.Header, at: time.Now(), path: r.URL.Path})
	delay, s := g.react(r)
	g.mu.Unlock()
	select {
	case <-time.After(delay):
	case <-r.Context().Done():
		return nil, r.Context().Err()
	}
	switch {
	case s.status != 0:
	case r.Method == http.MethodGet:
		s.status = http.StatusOK
	default:
		s.status = http.StatusNoContent
	}
	resp, err := (&transport{steps: []step{s}}).RoundTrip(r)
	if err == nil {
		resp.Header = resp.Header.Clone()
		if resp.Header == nil {
			resp.Header = http.Header{}
		}
		resp.Header.Set("Date", time.Now().UTC().Format(http.TimeFormat))
	}
	return resp, err
}

// change sets the nodes' reaction, and returns the requests since the last change. With nil the reaction
// stays, because a probe may still arrive.
func (g *grayCluster) change(react func(*http.Request) (time.Duration, step)) []sentRequest {
	g.mu.Lock()
	defer g.mu.Unlock()
	sent := g.requests
	if g.requests = nil; react != nil {
		g.react = react
	}
	return sent
}

func countSent(sent []sentRequest, host, pathPrefix string) (n int) {
	for _, r := range sent {
		if r.host == host && strings.HasPrefix(r.path, pathPrefix) {
			n++
		}
	}
	return n
}

func newGrayClient(t *testing.T, cfg Config) (*Client, *grayCluster) {
	t.Helper()
	g := &grayCluster{react: respondIn(time.Millisecond)}
	cfg.Transport = g
	return newTestClient(t, cfg, "http://a", "http://b", "http://c"), g
}

// newWarmClient returns a client that has measured reads and writes, and whose next request goes to node a.
func newWarmClient(t *testing.T, cfg Config) (*Client, *grayCluster) {
	t.Helper()
	c, g := newGrayClient(t, cfg)
	for range 15 {
		timeCall(t, t.Context(), c, getKey)
		timeCall(t, t.Context(), c, putKey)
	}
	g.change(respondIn(time.Millisecond))
	return c, g
}

func getKey(ctx context.Context, c *Client) error {
	_, err := c.Get(ctx, key, Read{})
	return err
}

func putKey(ctx context.Context, c *Client) error {
	_, err := c.Put(ctx, key, Value{}, Write{Blind: true})
	return err
}

//nolint:revive // the test comes first, as in other helpers
func timeCall(t *testing.T, ctx context.Context, c *Client, call func(context.Context, *Client) error) time.Duration {
	t.Helper()
	began := time.Now()
	if err := call(ctx, c); err != nil {
		t.Error(err)
	}
	return time.Since(began)
}

func TestCallsAvoidASilentNodeUntilItRecovers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, g := newWarmClient(t, Config{})
		resume := time.Now().Add(40 * time.Second)
		g.change(pauseA(resume))
		if took := timeCall(t, t.Context(), c, getKey); took != minLateDelay+time.Millisecond {
			t.Errorf("the hedged read took %v", took)
		}
		for time.Until(resume) > time.Second {
			if took := timeCall(t, t.Context(), c, putKey); took != time.Millisecond {
				t.Fatalf("a write took %v", took)
			}
			time.Sleep(50 * time.Millisecond)
		}
		sent := g.change(pauseA(resume))
		if calls, probes := countSent(sent, "a", "/v1/kv"), countSent(sent, "a", "/v1/readyz"); calls != 1 || probes < 10 || probes > 40 {
			t.Errorf("the silent node got %d calls and %d probes", calls, probes)
		}
		for range 50 {
			timeCall(t, t.Context(), c, putKey)
			time.Sleep(50 * time.Millisecond)
		}
		if countSent(g.change(nil), "a", "/v1/kv") == 0 {
			t.Error("the client has not returned to the node")
		}
	})
}

func TestCanceledCallCountsAgainstItsNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, g := newWarmClient(t, Config{})
		g.change(pauseA(time.Now().Add(forever)))
		failed := 0
		for range 30 {
			ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
			if putKey(ctx, c) != nil {
				failed++
			}
			cancel()
		}
		if failed != 1 {
			t.Errorf("%d calls failed", failed)
		}
	})
}

func TestSmallWriteLeavesASilentNodeAsARetry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, g := newWarmClient(t, Config{})
		g.change(pauseA(time.Now().Add(forever)))
		took, sent := timeCall(t, t.Context(), c, putKey), g.change(nil)
		if len(sent) != 2 || took != minRetryDelay+time.Millisecond {
			t.Fatalf("%d attempts took %v", len(sent), took)
		}
		if first, second := sent[0].header, sent[1].header; first.Get(headerWriteID) != second.Get(headerWriteID) ||
			first.Get(headerAttempt) != "1" || second.Get(headerAttempt) != "2" {
			t.Errorf("the attempts had the headers %v and %v", first, second)
		}
	})
}

// A paused node resumes after two seconds, while the retry of its write is under way or has been refused.
func TestOverlappingAttemptsAtAWrite(t *testing.T) {
	expired := step{status: 409, body: `{"code":"write_id_expired","outcome":"not_applied"}`}
	refused := step{status: 412, body: `{"code":"precondition","outcome":"not_applied"}`}
	final := step{status: 412, body: `{"code":"precondition","outcome":"not_applied","final":true}`}
	for name, tt := range map[string]struct {
		first, retry step
		retryTakes   time.Duration
		code         kv.Code
		outcome      kv.Outcome
	}{
		"a busy key refuses the retry":       {retry: expired},
		"the first attempt is quicker":       {retryTakes: forever},
		"the retry succeeds after a refusal": {first: refused, retryTakes: 3 * time.Second / 2},
		"the first succeeds after a refusal": {retry: refused},
		"both are refused":                   {first: refused, retry: refused, code: kv.CodePrecondition, outcome: kv.NotApplied},
		"the first may be applied":           {first: step{status: 504}, retry: refused, code: kv.CodePrecondition, outcome: kv.Unknown},
		"the refusal is final":               {first: step{status: 504}, retry: final, code: kv.CodePrecondition, outcome: kv.NotApplied},
		"the retry may be applied":           {first: refused, retry: step{status: 504}, code: kv.CodeTimeout, outcome: kv.Unknown},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, g := newWarmClient(t, Config{Attempts: 2})
				g.change(func(r *http.Request) (time.Duration, step) {
					if r.URL.Host == "a" {
						return 2 * time.Second, tt.first
					}
					return tt.retryTakes, tt.retry
				})
				err := putKey(t.Context(), c)
				if CodeOf(err) != tt.code || (err == nil) != (tt.code == "") || (err != nil && OutcomeOf(err) != tt.outcome) {
					t.Errorf("the write returned %v", err)
				}
				if sent := g.change(nil); countSent(sent, "b", "/v1/kv")+countSent(sent, "c", "/v1/kv") != 1 {
					t.Errorf("the client sent %v", sent)
				}
			})
		})
	}
}

func TestFinalRefusalEndsTheWaitForASilentNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, g := newWarmClient(t, Config{})
		g.change(func(r *http.Request) (time.Duration, step) {
			if r.URL.Host == "a" {
				return forever, step{}
			}
			return 0, step{status: 412, body: `{"code":"precondition","outcome":"not_applied","final":true}`}
		})
		begun := time.Now()
		err := putKey(t.Context(), c)
		if took := time.Since(begun); CodeOf(err) != kv.CodePrecondition || OutcomeOf(err) != kv.NotApplied || took > 2*time.Second {
			t.Errorf("the write returned %v after %v", err, took)
		}
	})
}

func TestBatchWaitsForItsFirstAttemptIfABusyKeyRefusesTheRetry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, g := newWarmClient(t, Config{})
		g.change(func(r *http.Request) (time.Duration, step) {
			if r.URL.Host == "a" {
				return 3 * time.Second, step{status: 200, body: `{"answers":[{"status":204}]}`}
			}
			return 0, step{status: 200, body: `{"answers":[{"status":409,"error":{"code":"write_id_expired"}}]}`}
		})
		results, err := c.Batch(t.Context(), []BatchRequest{{Op: BatchPut, Key: key}}, Batch{})
		if err != nil || results[0].Err != nil || countSent(g.change(nil), "b", "/v1/batch") != 1 {
			t.Errorf("the batch returned %+v, %v", results, err)
		}
	})
}

func TestLongWriteLeavesOnlyANodeThatFailsAProbe(t *testing.T) {
	for probeTakes, attempts := range map[time.Duration]int{time.Millisecond: 1, forever: 2} {
		synctest.Test(t, func(t *testing.T) {
			c, g := newWarmClient(t, Config{})
			g.change(func(r *http.Request) (time.Duration, step) {
				if r.URL.Path == "/v1/readyz" {
					return probeTakes, step{}
				}
				return 20 * time.Second, step{}
			})
			_, err := c.Delete(t.Context(), key, Write{Items: true})
			sent := slices.DeleteFunc(g.change(nil), func(r sentRequest) bool { return r.method != http.MethodDelete })
			if err != nil || len(sent) < attempts || (attempts == 1 && len(sent) > 1) {
				t.Errorf("if a probe takes %v, the client sends %d attempts: %v", probeTakes, len(sent), err)
			}
		})
	}
}

func TestFailedHedgeDoesNotFailTheRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, g := newWarmClient(t, Config{Attempts: 2})
		g.change(func(r *http.Request) (time.Duration, step) {
			if r.URL.Host == "a" {
				return 100 * time.Millisecond, step{}
			}
			return 0, step{err: errRefused}
		})
		timeCall(t, t.Context(), c, getKey)
	})
}

func TestNewClientLeavesASilentNodeWithOneWriteID(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, g := newGrayClient(t, Config{})
		g.change(pauseA(time.Now().Add(3 * time.Second)))
		took := timeCall(t, t.Context(), c, putKey)
		time.Sleep(time.Minute)
		writes := slices.DeleteFunc(g.change(nil), func(r sentRequest) bool { return r.method != http.MethodPut })
		if took > 2*firstLateDelay+time.Second/10 || len(writes) != 1 || writes[0].header.Get(headerAttempt) != "1" {
			t.Errorf("the call took %v, and sent %v", took, writes)
		}
	})
}

func TestRequestsThatStayWithTheirNode(t *testing.T) {
	for name, tt := range map[string]struct {
		cfg   Config
		pause time.Duration
		call  func(context.Context, *Client) error
	}{
		"steering is off": {Config{DisableSteering: true}, 5 * time.Second, getKey},
		"one attempt":     {Config{Attempts: 1}, 5 * time.Second, getKey},
		"hedge=off": {Config{}, time.Second / 2, func(ctx context.Context, c *Client) error {
			_, err := c.Get(ctx, key, Read{Hedge: "off"})
			return err
		}},
		"a large upload": {Config{}, 5 * time.Second, func(ctx context.Context, c *Client) error {
			_, err := c.Put(ctx, key, Value{Data: make([]byte, largeBody+1)}, Write{Blind: true})
			return err
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, g := newWarmClient(t, tt.cfg)
				g.change(pauseA(time.Now().Add(tt.pause)))
				if took, sent := timeCall(t, t.Context(), c, tt.call), g.change(nil); took != tt.pause || len(sent) != 1 {
					t.Errorf("%d requests took %v", len(sent), took)
				}
			})
		})
	}
}

func TestHealthyClusterGetsFewExtraRequests(t *testing.T) {
	const calls = 3000
	for _, typical := range []time.Duration{time.Millisecond, 150 * time.Millisecond, 2 * time.Second} {
		for _, callers := range []int{1, 50} {
			synctest.Test(t, func(t *testing.T) {
				c, g := newGrayClient(t, Config{})
				random := rand.New(rand.NewPCG(1, 2))
				g.change(func(*http.Request) (time.Duration, step) {
					return typical + time.Duration(random.ExpFloat64()*float64(typical)/4), step{}
				})
				var running sync.WaitGroup
				for range callers {
					running.Go(func() {
						for range calls / callers / 2 {
							timeCall(t, t.Context(), c, getKey)
							timeCall(t, t.Context(), c, putKey)
						}
					})
				}
				running.Wait()
				if extra := len(g.change(nil)) - calls; extra*100 >= calls {
					t.Errorf("at %v with %d callers: %d extra requests", typical, callers, extra)
				}
			})
		}
	}
}

func TestHedgesStayWithinTheirBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const calls = 8000
		c, g := newWarmClient(t, Config{})
		count := 0
		g.change(func(r *http.Request) (time.Duration, step) {
			if count++; count%8 == 0 && r.URL.Path != "/v1/readyz" {
				return 90 * time.Millisecond, step{}
			}
			return time.Millisecond, step{}
		})
		for range calls {
			timeCall(t, t.Context(), c, getKey)
			time.Sleep(time.Second)
		}
		sent := slices.DeleteFunc(g.change(nil), func(r sentRequest) bool { return r.path == "/v1/readyz" })
		if hedges := len(sent) - calls; hedges < 100 || hedges > 100+len(sent)/requestsPerHedge {
			t.Errorf("%d hedges", hedges)
		}
	})
}

// trickle is the body of a large response on a slow link.
type trickle struct{ left int }

func (b *trickle) Read(p []byte) (int, error) {
	if b.left--; b.left < 0 {
		return 0, io.EOF
	}
	time.Sleep(time.Second / 2)
	return copy(p, "x"), nil
}

type trickleTransport struct{ *grayCluster }

func (tr trickleTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := tr.grayCluster.RoundTrip(r)
	if err == nil {
		resp.ContentLength, resp.Body = -1, io.NopCloser(&trickle{left: 10})
	}
	return resp, err
}

func TestArrivingResponseIsNotHedged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, g := newWarmClient(t, Config{})
		c.http.Transport = trickleTransport{g}
		timeCall(t, t.Context(), c, getKey)
		if sent := g.change(nil); countSent(sent, "b", "/v1/kv")+countSent(sent, "c", "/v1/kv") != 0 {
			t.Errorf("the client sent %v", sent)
		}
	})
}

func TestRetryAfterDelaysOtherRequestsOnlyIfItConcernsTheNode(t *testing.T) {
	waits := map[kv.Code]time.Duration{kv.CodeQuorumUnreached: 0, kv.CodeOverloaded: time.Second, kv.CodeNotReady: time.Second}
	for code, want := range waits {
		synctest.Test(t, func(t *testing.T) {
			failure := step{status: 503, header: "Retry-After: 1", body: `{"code":"` + string(code) + `"}`}
			tr := &transport{steps: []step{failure, failure, {status: 200}}}
			c := newTestClient(t, Config{Transport: tr, Attempts: 2, DisableSteering: true}, "http://a")
			began := time.Now()
			if err := getKey(t.Context(), c); CodeOf(err) != code || time.Since(began) != time.Second {
				t.Errorf("%s: the failing read took %v: %v", code, time.Since(began), err)
			}
			if took := timeCall(t, t.Context(), c, getKey); took != want {
				t.Errorf("%s: the next read took %v", code, took)
			}
		})
	}
}
