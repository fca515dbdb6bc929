//go:build clients

package scenarios

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// defaultHoldSeconds is below a client's time limit for one attempt. A client that merely times out and retries therefore fails.
const defaultHoldSeconds = 8

// traffic is what has reached one proxy. Requests for the time and the member list count only as Expired.
type traffic struct {
	Reads  int `json:"reads"`
	Writes int `json:"writes"`
	Probes int `json:"probes"`
	// Attempts are the writes' attempt numbers.
	Attempts []string `json:"attempts"`
	// Expired counts the held requests that the client has waited for until the end.
	Expired int `json:"expired"`
	// ReadAfterProbe reports whether the proxy had forwarded a probe before the latest read.
	ReadAfterProbe bool `json:"read_after_probe"`
}

// A proxyPair is two proxies that count the requests of one client. The first can also hold requests, as a paused node does.
type proxyPair struct {
	Hold    string // "all", "writes" or ""
	Seconds int    // after this time, a held request fails with the code "held", which no client retries

	released chan struct{}

	mu             sync.Mutex
	traffic        [2]traffic
	writeIDs       map[string]bool
	hasPassedProbe [2]bool
	heldWrites     []func() (status int) // each forwards one write
}

// startPair replaces $first and $second with new proxies for nodes 2 and 3, so that earlier clients cannot affect the counts.
func (r *runner) startPair(t *testing.T, arguments string) error {
	t.Helper()
	p := &proxyPair{released: make(chan struct{}), writeIDs: map[string]bool{}}
	if err := decodeJSON(arguments, p); err != nil {
		return err
	}
	for i, name := range []string{"first", "second"} {
		r.variables[name] = startProxy(t, p.wrap(t.Context(), i, r.proxies.newHandler(t, r.survivors[i])))
	}
	r.pair = p
	return nil
}

// wrap returns the handler of proxy i, which holds no request beyond the end of ctx.
func (p *proxyPair) wrap(ctx context.Context, i int, forward http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		p.countRequest(i, r)
		switch {
		case i == 0 && p.Hold != "" && isWrite(r):
			p.keepWrite(ctx, r, forward)
			p.hold(ctx, w, r, nil)
			return
		case i == 0 && p.Hold == "all" && !p.hold(ctx, w, r, p.released):
			return
		case isProbe(r):
			p.mu.Lock()
			p.hasPassedProbe[i] = true
			p.mu.Unlock()
		}
		forward.ServeHTTP(w, r)
	})
}

func isProbe(r *http.Request) bool { return strings.HasSuffix(r.URL.Path, "/readyz") }

func (p *proxyPair) countRequest(i int, r *http.Request) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch counts := &p.traffic[i]; {
	case isProbe(r):
		counts.Probes++
	case isWrite(r):
		counts.Writes++
		counts.Attempts = append(counts.Attempts, r.Header.Get("X-Starling-Attempt"))
		p.writeIDs[r.Header.Get("X-Starling-Write-Id")] = true
	case !strings.HasSuffix(r.URL.Path, "/livez") && !strings.HasSuffix(r.URL.Path, "/cluster"):
		counts.Reads++
		counts.ReadAfterProbe = p.hasPassedProbe[i]
	}
}

// keepWrite stores a copy of the write, because a paused node applies it even if the client has left meanwhile.
func (p *proxyPair) keepWrite(ctx context.Context, r *http.Request, forward http.Handler) {
	body, _ := io.ReadAll(r.Body) // the node refuses a partial body
	late := r.Clone(ctx)
	late.Body = io.NopCloser(bytes.NewReader(body))
	p.mu.Lock()
	defer p.mu.Unlock()
	p.heldWrites = append(p.heldWrites, func() int {
		response := httptest.NewRecorder()
		forward.ServeHTTP(response, late)
		return response.Code
	})
}

// hold waits, and reports whether the request was released.
func (p *proxyPair) hold(ctx context.Context, w http.ResponseWriter, r *http.Request, released <-chan struct{}) bool {
	var expired <-chan time.Time
	if !isProbe(r) { // a probe would pass with the status of an expired request
		expired = time.After(time.Duration(cmp.Or(p.Seconds, defaultHoldSeconds)) * time.Second)
	}
	select {
	case <-released:
		return true
	case <-expired:
		p.mu.Lock()
		p.traffic[0].Expired++
		p.mu.Unlock()
		refusal{status: http.StatusBadRequest, code: "held"}.send(w)
		return false
	case <-r.Context().Done():
	case <-ctx.Done():
	}
	panic(http.ErrAbortHandler)
}

// release lets reads and probes pass from now on. It forwards the held writes, and returns the node's statuses.
func (p *proxyPair) release() (string, error) {
	close(p.released)
	p.mu.Lock()
	writes := p.heldWrites
	p.mu.Unlock()
	statuses := make([]int, len(writes))
	for i, forward := range writes {
		statuses[i] = forward()
	}
	text, err := json.Marshal(object{"statuses": statuses})
	return string(text), err
}

func (p *proxyPair) describeTraffic() (string, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	text, err := json.Marshal(object{"first": p.traffic[0], "second": p.traffic[1], "writeIds": len(p.writeIDs)})
	return string(text), err
}

func (p *proxyPair) countFirstReads() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.traffic[0].Reads
}

// readUntilReturn repeats a get until one reaches $first. Only calls make a client send probes.
func (r *runner) readUntilReturn(arguments string) (result string, err error) {
	before := r.pair.countFirstReads()
	returned := clustertest.Poll(func() bool {
		result, err = r.driver("get", arguments)
		return err != nil || r.pair.countFirstReads() > before
	})
	if !returned {
		return "", errors.New("the client has not returned to the first proxy")
	}
	return result, err
}
