package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/kv"
)

var key = kv.Key{Bucket: "b", Name: "k"}

// step is the scripted reaction of a fake transport to one request.
type step struct {
	status int
	header string // one response header, as "Name: value"
	body   string
	err    error // returned instead of a response
	hang   bool  // block until the request is canceled
}

var errRefused = &net.OpError{Op: "dial", Net: "tcp", Err: syscall.ECONNREFUSED}

// transport is a fake transport that responds from a script and records the requests.
type transport struct {
	steps    []step
	requests []sentRequest
	closed   int // number of calls to CloseIdleConnections
}

func (tr *transport) CloseIdleConnections() { tr.closed++ }

type sentRequest struct {
	host, method, query, body string
	header                    http.Header
	at                        time.Time
	path                      string
}

func (tr *transport) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.URL.Path == "/v1/livez" {
		return &http.Response{StatusCode: http.StatusOK, Body: http.NoBody}, nil
	}
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return nil, err
	}
	tr.requests = append(tr.requests, sentRequest{r.URL.Host, r.Method, r.URL.RawQuery, string(body), r.Header, time.Now(), r.URL.Path})
	if len(tr.requests) > len(tr.steps) {
		return nil, fmt.Errorf("request %d is not in the script", len(tr.requests))
	}
	s := tr.steps[len(tr.requests)-1]
	switch {
	case s.hang:
		<-r.Context().Done()
		return nil, r.Context().Err()
	case s.err != nil:
		return nil, s.err
	}
	resp := &http.Response{StatusCode: s.status, Header: http.Header{}, ContentLength: int64(len(s.body))}
	resp.Body = io.NopCloser(strings.NewReader(s.body))
	if name, value, ok := strings.Cut(s.header, ": "); ok {
		resp.Header.Set(name, value)
	}
	if s.status == http.StatusOK && resp.Header.Get(headerContext) == "" {
		resp.Header.Set(headerContext, "") // a node's response has this header
	}
	if strings.HasPrefix(s.body, "{") || s.status == http.StatusNotFound {
		resp.Header.Set("Content-Type", "application/json")
	}
	return resp, nil
}

func (tr *transport) hosts() string {
	hosts := make([]string, len(tr.requests))
	for i, a := range tr.requests {
		hosts[i] = a.host
	}
	return strings.Join(hosts, " ")
}

// newScriptedClient returns a client with the endpoints a, b and c, whose transport plays the given steps.
func newScriptedClient(t *testing.T, steps ...step) (*Client, *transport) {
	t.Helper()
	tr := &transport{steps: steps}
	cfg := Config{Transport: tr, Random: func() uint64 { return 0 }, DisableSteering: true} // probes would take steps out of turn
	return newTestClient(t, cfg, "http://a", "http://b", "http://c"), tr
}

// writeValue responds like a node.
func writeValue(w http.ResponseWriter, value string) {
	w.Header().Set(headerContext, "c")
	_, _ = io.WriteString(w, value)
}

func quorumErrorJSON(outcome kv.Outcome) string {
	return fmt.Sprintf(`{"code":"quorum_unreached","message":"1 of 2","outcome":%q,"n":3,"w":2,"acked":["n1"],
		"failed":[{"node":"n2","reason":"refused"}]}`, outcome)
}

// A write is retried at the next endpoint with the same write id, and the error reports the combined outcome
// of all attempts.
func TestWriteAttempts(t *testing.T) {
	ok := step{status: 204}
	reset := step{err: errors.New("connection reset by peer")}
	tests := []struct {
		name    string
		steps   []step
		hosts   string
		outcome kv.Outcome // expected outcome; empty if the write succeeds
		code    kv.Code
	}{
		{"first", []step{ok}, "a", "", ""},
		{"refused connection", []step{{err: errRefused}, ok}, "a b", "", ""},
		{"lost connection", []step{reset, ok}, "a b", "", ""},
		{"unavailable", []step{{status: 503, body: quorumErrorJSON(kv.NotApplied)}, ok}, "a b", "", ""},
		{"timeout", []step{{status: 504, body: quorumErrorJSON(kv.Unknown)}, ok}, "a b", "", ""},
		{"overloaded", []step{{status: 429}, {status: 429}, {status: 429}, ok}, "a b c a", "", ""},
		{"bad gateway", []step{{status: 502, body: "<html>"}, ok}, "a b", "", ""},
		{"unknown for another reason", []step{{status: 500, body: quorumErrorJSON(kv.Unknown)}, ok}, "a b", "", ""},
		{"hanging", []step{{hang: true}, ok}, "a b", "", ""},

		{"bad request", []step{{status: 400}}, "a", kv.NotApplied, kv.CodeBadRequest},
		{"condition", []step{{status: 412}}, "a", kv.NotApplied, kv.CodePrecondition},
		{"too large", []step{{status: 413}}, "a", kv.NotApplied, kv.CodeTooLarge},
		{"disk full", []step{{status: 507, body: `{"code":"disk_full","outcome":"not_applied"}`}}, "a", kv.NotApplied, kv.CodeDiskFull},
		{"internal error, not applied", []step{{status: 500, body: quorumErrorJSON(kv.NotApplied)}}, "a", kv.NotApplied, kv.CodeQuorumUnreached},
		{"condition fails after an unknown attempt", []step{reset, {status: 412}}, "a b", kv.Unknown, kv.CodePrecondition},
		{
			"final refusal after an unknown attempt",
			[]step{reset, {status: 412, body: `{"code":"precondition","outcome":"not_applied","final":true}`}},
			"a b", kv.NotApplied, kv.CodePrecondition,
		},
		{
			"unknown stays unknown",
			slices.Concat([]step{{hang: true}}, slices.Repeat([]step{{status: 503, body: quorumErrorJSON(kv.NotApplied)}}, 7)),
			"a b c b c b a c", kv.Unknown, kv.CodeQuorumUnreached,
		},
		{"all connections refused", slices.Repeat([]step{{err: errRefused}}, 8), "a b c a b c a b", kv.NotApplied, ""},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, tr := newScriptedClient(t, tt.steps...)
				_, err := c.Put(t.Context(), key, Value{Data: []byte("v")}, Write{Blind: true})
				if (err == nil) != (tt.outcome == "") || err != nil && OutcomeOf(err) != tt.outcome || CodeOf(err) != tt.code {
					t.Errorf("put: %v; want outcome %q and code %q", err, tt.outcome, tt.code)
				}
				if got := tr.hosts(); got != tt.hosts {
					t.Errorf("requests went to %s, want %s", got, tt.hosts)
				}
				id := tr.requests[0].header.Get("X-Starling-Write-Id")
				if _, err := kv.ParseWriteID(id); err != nil {
					t.Error(err)
				}
				for i, a := range tr.requests {
					if a.header.Get("X-Starling-Write-Id") != id || a.body != "v" || a.method != http.MethodPut {
						t.Errorf("attempt %d differs from the first: %+v", i+1, a)
					}
				}
			})
		})
	}
}

func TestReadAttempts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, tr := newScriptedClient(t, step{status: 500}, step{status: 504}, step{status: 200, body: "v"})
		if o, err := c.Get(t.Context(), key, Read{}); err != nil || string(o.Siblings[0].Data) != "v" || tr.hosts() != "a b c" {
			t.Errorf("get: %+v, %v, asked %s", o, err, tr.hosts())
		}
		c, tr = newScriptedClient(t, step{status: 404})
		if _, err := c.Get(t.Context(), key, Read{}); !IsNotFound(err) || len(tr.requests) != 1 {
			t.Errorf("get: %v, asked %s", err, tr.hosts())
		}
	})
}

// Retry delays double up to a limit. After a refused connection there is no delay until all endpoints have
// been tried.
func TestBackoff(t *testing.T) {
	tests := []struct {
		name string
		step step
		want []time.Duration
	}{
		{"error responses", step{status: 503}, []time.Duration{50 * ms, 100 * ms, 200 * ms, 400 * ms, 800 * ms, 1600 * ms, 2000 * ms}},
		{"refusals", step{err: errRefused}, []time.Duration{0, 0, 200 * ms, 400 * ms, 800 * ms, 1600 * ms, 2000 * ms}},
		{
			"timeouts",
			step{hang: true},
			[]time.Duration{10050 * ms, 10100 * ms, 10200 * ms, 10400 * ms, 10800 * ms, 11600 * ms, 12000 * ms},
		},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, tr := newScriptedClient(t, slices.Repeat([]step{tt.step}, 8)...)
				if _, err := c.Get(t.Context(), key, Read{}); err == nil {
					t.Fatal("Get succeeded, although every attempt fails")
				}
				var got []time.Duration
				for i := 1; i < len(tr.requests); i++ {
					got = append(got, tr.requests[i].at.Sub(tr.requests[i-1].at))
				}
				if !slices.Equal(got, tt.want) {
					t.Errorf("waits %v, want %v", got, tt.want)
				}
			})
		})
	}
}

const ms = time.Millisecond

func TestJitterTakesUpToHalf(t *testing.T) {
	c := newTestClient(t, Config{}, "http://a")
	for range 1000 {
		if wait := c.backoffDelay(&attemptLog{attempts: 3}); wait <= 100*ms || wait > 200*ms {
			t.Fatalf("wait %v, want within (100ms, 200ms]", wait)
		}
	}
}

func TestRetryAfter(t *testing.T) {
	tests := []struct {
		header string
		want   time.Duration
	}{
		{"Retry-After: 7", 7 * time.Second},
		{"Retry-After: 86400", maxRetryAfter},
		{"Retry-After: soon", 50 * ms},
		{"Retry-After: -1", 50 * ms},
	}
	for _, tt := range tests {
		synctest.Test(t, func(t *testing.T) {
			tr := &transport{steps: []step{{status: 503, header: tt.header}, {status: 200}}}
			c := newTestClient(t, Config{Transport: tr, Random: func() uint64 { return 0 }}, "http://a")
			if _, err := c.Get(t.Context(), key, Read{}); err != nil {
				t.Fatal(err)
			}
			if got := tr.requests[1].at.Sub(tr.requests[0].at); got != tt.want {
				t.Errorf("%s: waited %v, want %v", tt.header, got, tt.want)
			}
		})
	}
}

// If the context's deadline is too close for the next retry delay, the request fails immediately with the
// error of its last attempt.
func TestContextEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := newScriptedClient(t, step{status: 503, body: quorumErrorJSON(kv.Unknown)})
		ctx, cancel := context.WithTimeout(t.Context(), 20*ms)
		defer cancel()
		start := time.Now()
		_, err := c.Put(ctx, key, Value{}, Write{Blind: true})
		told := CodeOf(err) == kv.CodeQuorumUnreached && errors.Is(err, context.DeadlineExceeded) && OutcomeOf(err) == kv.Unknown
		if !told || time.Since(start) != 0 {
			t.Errorf("after %v: %v", time.Since(start), err)
		}

		c, _ = newScriptedClient(t, step{hang: true})
		ctx, stop := context.WithCancel(t.Context())
		time.AfterFunc(time.Second, stop)
		start = time.Now()
		_, err = c.Put(ctx, key, Value{}, Write{Blind: true})
		if !errors.Is(err, context.Canceled) || OutcomeOf(err) != kv.Unknown || time.Since(start) != time.Second {
			t.Errorf("after %v: %v", time.Since(start), err)
		}

		c, tr := newScriptedClient(t)
		_, err = c.Put(ctx, key, Value{}, Write{Blind: true})
		if !errors.Is(err, context.Canceled) || OutcomeOf(err) != kv.NotApplied || len(tr.requests) != 0 {
			t.Errorf("%d requests were sent: %v", len(tr.requests), err)
		}
	})
}

func TestOnRetry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var retries atomic.Int32
		tr := &transport{steps: []step{{status: 503}, {err: errRefused}, {status: 204}}}
		c := newTestClient(t, Config{Transport: tr, OnRetry: func(error) { retries.Add(1) }}, "http://a", "http://b")
		if _, err := c.Put(t.Context(), key, Value{}, Write{Blind: true}); err != nil || retries.Load() != 2 {
			t.Errorf("OnRetry was called %d times, %v; want 2", retries.Load(), err)
		}
	})
}

func TestAttemptsAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tr := &transport{steps: slices.Repeat([]step{{status: 503}}, 3)}
		c := newTestClient(t, Config{Transport: tr, Attempts: 3}, "http://a")
		var failed *Error
		if _, err := c.Get(t.Context(), key, Read{}); !errors.As(err, &failed) || failed.Attempts != 3 || len(tr.requests) != 3 {
			t.Errorf("%d attempts: %v", len(tr.requests), err)
		}
	})
}

func TestErrorText(t *testing.T) {
	id, err := kv.ParseWriteID("01890a5d-ac96-774b-bcce-b302099a8057")
	if err != nil {
		t.Fatal(err)
	}
	e := &Error{
		Op: "put", Key: key, Attempts: 1, Endpoint: "http://a", Outcome: kv.NotApplied, WriteID: id, Err: fmt.Errorf("a: %w", errRefused),
	}
	if got, want := e.Error(), "put b/k: a: dial tcp: connection refused; outcome not_applied"; got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
	late := &kv.Error{Code: kv.CodeTimeout, Message: "late", Outcome: kv.Unknown}
	e = &Error{Op: "put", Key: key, Attempts: 3, Endpoint: "http://a", Outcome: kv.Unknown, WriteID: id, Err: late}
	const want = "put b/k: timeout: late: outcome unknown; after 3 attempts, the last at http://a; " +
		"retry it with write id 01890a5d-ac96-774b-bcce-b302099a8057"
	if got := e.Error(); got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

func TestEscape(t *testing.T) {
	tests := []struct{ name, want string }{
		{"a", "a"},
		{"src/net/http.go", "src/net/http.go"},
		{"a b", "a%20b"},
		{"50%", "50%25"},
		{"a+b?c=d&e#f", "a%2Bb%3Fc%3Dd%26e%23f"},
		{"żółw", "%C5%BC%C3%B3%C5%82w"},
		{"\x00\xff", "%00%FF"},
		{".", "%2E"},
		{"..", "%2E%2E"},
		{"../admin", "%2E%2E%2Fadmin"},
		{"a/./b.go", "a%2F%2E%2Fb%2Ego"},
		{"a//b", "a%2F%2Fb"},
		{"/a", "%2Fa"},
		{"a/", "a%2F"},
		{"...", "..."},
		{".gitignore", ".gitignore"},
		{"%2e%2e", "%252e%252e"},
	}
	for _, tt := range tests {
		if got := Escape(tt.name); got != tt.want {
			t.Errorf("Escape(%q) = %q, want %q", tt.name, got, tt.want)
		}
	}
}

// An escaped key name must decode to the original, and have no segments that URL path normalization would
// change.
func TestEscapeIsFaithful(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		name := string(rapid.SliceOfN(rapid.OneOf(rapid.Byte(), rapid.SampledFrom([]byte("./%"))), 1, 64).Draw(t, "name"))
		got := Escape(name)
		back, err := url.PathUnescape(got)
		if err != nil || back != name {
			t.Fatalf("Escape(%q) = %q, which reads as %q, %v", name, got, back, err)
		}
		for segment := range strings.SplitSeq(got, "/") {
			if segment == "" || segment == "." || segment == ".." {
				t.Fatalf("Escape(%q) = %q has the segment %q", name, got, segment)
			}
		}
	})
}

// The server receives exactly the path that Escape produced.
func TestTargetOnTheWire(t *testing.T) {
	var got string
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if got = r.RequestURI; strings.HasPrefix(got, "/v1/kv/") {
			writeValue(w, "")
			return
		}
		w.Header().Set("Content-Type", typeJSON)
		w.WriteHeader(http.StatusNotFound)
		_, _ = io.WriteString(w, `{"code":"no_route"}`)
	}))
	defer server.Close()
	c := newTestClient(t, Config{}, server.URL)
	names := []string{
		"..", ".", "a//b", "/", "//", "../../cluster", "\x00", "a\r\nb", "\xff/é", "?n=1", "#", "%2e%2e", strings.Repeat("/", 2048),
	}
	for _, name := range names {
		if _, err := c.Get(t.Context(), kv.Key{Bucket: "b", Name: name}, Read{N: 3}); err != nil {
			t.Fatalf("get %q: %v", name, err)
		}
		if want := "/v1/kv/b/" + Escape(name) + "?n=3"; got != want {
			t.Errorf("get %q requested %q, want %q", name, got, want)
		}
	}
}

func TestEndpoints(t *testing.T) {
	good := map[string]string{
		"http://127.0.0.1:8701":  "http://127.0.0.1:8701",
		"127.0.0.1:8701":         "http://127.0.0.1:8701",
		"localhost:8701":         "http://localhost:8701",
		"n1.example:8701/":       "http://n1.example:8701",
		"[::1]:8701":             "http://[::1]:8701",
		"http://[::1]:8701/":     "http://[::1]:8701",
		"https://node.example":   "https://node.example",
		"http://starling/":       "http://starling",
		"https://127.0.0.1:8701": "https://127.0.0.1:8701",
	}
	for s, want := range good {
		if u, err := ParseEndpoint(s); err != nil || u.String() != want {
			t.Errorf("endpoint %q: %v, %v; want %s", s, u, err, want)
		}
	}
	for _, bad := range []string{
		"", "localhost", "127.0.0.1", ":8701", "a:b", "a:1/kv",
		"ftp://a", "http://", "http://:8701", "http://a/db?n=1", "http://a?n=1", "http://u@a", "http://a:b",
	} {
		if _, err := New([]string{bad}, Config{}); err == nil || !strings.Contains(err.Error(), "host:port") {
			t.Errorf("endpoint %q: error %v, want one that says how to write it", bad, err)
		}
	}
	if _, err := New(nil, Config{}); err == nil {
		t.Error("an empty list of endpoints was accepted")
	}
}

// Headers that HTTP cannot carry, and invalid keys, are rejected before anything is sent.
func TestUnsendable(t *testing.T) {
	c := newTestClient(t, Config{}, "http://127.0.0.1:1")
	for _, v := range []Value{
		{Meta: map[string]string{"two words": "x"}},
		{Meta: map[string]string{"naïve": "x"}},
		{Meta: map[string]string{"a": "x\r\nX-Evil: y"}},
		{ContentType: "text/plain\n"},
	} {
		_, err := c.Put(t.Context(), kv.Key{Bucket: "b", Name: "k"}, v, Write{Blind: true})
		if err == nil || !strings.Contains(err.Error(), "header field") || OutcomeOf(err) != kv.NotApplied {
			t.Errorf("put %+v: %v, want an error about a header field", v, err)
		}
	}
	for _, key := range []kv.Key{{}, {Bucket: "b"}, {Bucket: "a b", Name: "k"}, {Bucket: "b", Name: strings.Repeat("k", 3000)}} {
		if _, err := c.Get(t.Context(), key, Read{}); err == nil {
			t.Errorf("key %v was accepted", key)
		}
	}
}

// newTestClient returns a client that is closed when the test ends.
func newTestClient(t *testing.T, c Config, endpoints ...string) *Client {
	t.Helper()
	cl, err := New(endpoints, c)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(cl.Close)
	return cl
}

// closedPortURL returns the URL of a local port on which no server listens.
func closedPortURL(t *testing.T) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	return "http://" + l.Addr().String()
}

// The client fails over, on real sockets, past a closed port, a truncated response and a dropped connection.
func TestRealFailures(t *testing.T) {
	cut := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Length", "100")
		_, _ = w.Write([]byte("only this"))
	}))
	defer cut.Close()
	hangup := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }))
	defer hangup.Close()
	var served atomic.Int32
	good := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		served.Add(1)
		writeValue(w, "whole")
	}))
	defer good.Close()

	gone := closedPortURL(t)
	c := newTestClient(t, Config{}, gone, cut.URL, hangup.URL, good.URL)
	o, err := c.Get(t.Context(), key, Read{})
	if err != nil || string(o.Siblings[0].Data) != "whole" || served.Load() != 1 {
		t.Fatalf("got %+v, %v", o, err)
	}
	if _, err := newTestClient(t, Config{Attempts: 2}, gone).Get(t.Context(), key, Read{}); !isDialError(err) {
		t.Errorf("%v is not reported as a dial error", err)
	}
}

// FuzzResponse checks that any response is parsed into a valid result or an error.
func FuzzResponse(f *testing.F) {
	f.Add(200, "text/plain", "c", "1", []byte("v"))
	f.Add(300, "application/json", "c", "2", []byte(listOfTwo))
	f.Add(503, "application/json", "", "-1", []byte(quorumErrorJSON("unknown")))
	f.Add(404, "text/html; charset=\xff", "", "x", []byte("\xff"))
	f.Fuzz(func(t *testing.T, status int, contentType, context, number string, body []byte) {
		h := http.Header{}
		for name, value := range map[string]string{
			"Content-Type": contentType, headerContext: context, headerSiblings: number, "Retry-After": number, headerMeta + "A": context,
		} {
			h.Set(name, value)
		}
		a := response{status: status, header: newHeader(h), length: int64(len(body)), body: body}
		if e := a.toError(); e != nil {
			if e.Code == "" || e.Message == "" && !a.isJSON() || e.RetryAfter < 0 || e.RetryAfter > time.Minute {
				t.Fatalf("failure %+v", e)
			}
			return
		}
		if s := a.parseSummary(); s.Siblings < 0 {
			t.Fatalf("summary %+v", s)
		}
		if o, err := a.parseObject(); err == nil && o.Context != context {
			t.Fatalf("object %+v", o)
		}
	})
}

func TestProxyPageEndsWatch(t *testing.T) {
	c, _ := newScriptedClient(t, step{status: 202, body: `{"status":"ok"}`})
	for _, err := range c.Watch(t.Context(), "b", Watch{}) {
		if err == nil || !strings.Contains(err.Error(), "leads to Starling") {
			t.Fatalf("got %v", err)
		}
	}
}

func TestProxyPageConfirmsNoManagementRequest(t *testing.T) {
	page := step{status: 202, body: `{"status":"ok"}`} // with 200, the transport would add a node's header
	c, _ := newScriptedClient(t, page, page)
	_, deleteErr := c.DeleteBucket(t.Context(), "b", false)
	_, deriveErr := c.DeriveToken(t.Context(), Grant{Role: "read", Bucket: "b", Prefix: "ann/"})
	for _, err := range []error{deleteErr, deriveErr} {
		if err == nil || !strings.Contains(err.Error(), "leads to Starling") {
			t.Errorf("got %v", err)
		}
	}
}
