package client

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

// The client sends the attempt number only if it generated the write id itself. If the caller supplied the
// id, there may have been earlier attempts that the client does not know of.
func TestAttemptsAreCounted(t *testing.T) {
	var told []string
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodGet {
			return
		}
		if told = append(told, r.Header.Get(headerAttempt)); len(told)%2 == 1 {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		writeValue(w, `{"value": 5}`)
	}))
	defer server.Close()
	c := newTestClient(t, Config{}, server.URL)
	for _, id := range []kv.WriteID{{}, kv.NewWriteID(time.Now(), func() uint64 { return 1 })} {
		if n, err := c.Counter(key).Add(t.Context(), 5, Write{WriteID: id}); err != nil || n.Whole != 5 {
			t.Errorf("%v, %v", n, err)
		}
	}
	if _, err := c.Put(t.Context(), key, Value{}, Write{Blind: true}); err != nil {
		t.Error(err)
	}
	if want := []string{"1", "2", "", "", "1", "2"}; !slices.Equal(told, want) {
		t.Errorf("attempt headers were %q, want %q", told, want)
	}
}

// Update starts again only after the outcome not_applied. While a replica is down, only a first attempt can get it.
func TestConditionalWriteIsFirstAttemptAfterFailedDial(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.WriteHeader(http.StatusNoContent)
		if got := r.Header.Get(headerAttempt); got != "1" && r.Method == http.MethodPut {
			t.Errorf("the attempt header is %q, want 1", got)
		}
	}))
	defer server.Close()
	for _, w := range []Write{{Blind: true, IfMatch: `"1"`}, {Blind: true, IfNoneMatch: "*"}} {
		var dials atomic.Int32
		transport := &http.Transport{DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			if dials.Add(1) == 1 {
				return nil, &net.OpError{Op: opDial, Err: net.ErrClosed}
			}
			return new(net.Dialer).DialContext(ctx, network, address)
		}}
		if _, err := newTestClient(t, Config{Transport: transport}, server.URL).Put(t.Context(), key, Value{}, w); err != nil {
			t.Error(err)
		}
	}
}

// If a response cannot be parsed, a write must report an unknown outcome, and an iterator must yield one
// error and stop.
func TestUnparsableResponses(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte("<html>")) }))
	defer server.Close()
	c := newTestClient(t, Config{}, server.URL)
	if _, err := c.Counter(key).Add(t.Context(), 5, Write{}); err == nil || OutcomeOf(err) != kv.Unknown {
		t.Errorf("a change: %v", err)
	}
	pages := 0
	for _, err := range c.Set(key).Items(t.Context(), Span{}, Read{}) {
		if pages++; err == nil {
			t.Error("an unparsable response yielded an item")
		}
	}
	if pages != 1 {
		t.Errorf("the iteration yielded %d errors, want 1", pages)
	}
}
