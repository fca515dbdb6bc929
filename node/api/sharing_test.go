package api

import (
	"context"
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/node/api/httpd"
)

func TestSlowTransfersYieldToAnotherEndUser(t *testing.T) {
	const size = 4 << 20
	large, table := strings.Repeat("x", size), new(fakeAccess)
	for name, request := range map[string]func(header string) string{
		"download": func(header string) string {
			body := `{"requests": [{"get": "b/ann"}` + strings.Repeat(`, {"get": "b/ann"}`, 3) + `]}`
			return formatRequest("POST", "/batch", header, "Content-Length: "+strconv.Itoa(len(body))) + body
		},
		"upload": func(header string) string {
			return formatRequest("PUT", "/kv/b/ann", header, "Content-Length: "+strconv.Itoa(size)) + large[1:]
		},
	} {
		n := startServer(t, fixedReadKV(readResult(newValue(1, large))), withAccess(table), withLimits(httpd.Limits{HeldBytes: 4 * size}))
		table.requireTokens()
		for held := int64(0); held <= 3*size; held = n.server.Usage().HeldBytes {
			w := n.dial()
			if w.send(request(deriveHeader(t, n, adminHeader, "write", "ann"))); name == "download" {
				_, _ = w.in.Peek(1)
			}
			n.waitFor("the transfer to stall", func() bool { return n.server.Usage().HeldBytes >= held+size-uncountedBytes })
		}
		if a := n.do("GET", "/kv/b/ann", "", deriveHeader(t, n, adminHeader, "read", "ann")); a.status != 503 {
			t.Errorf("%s: the same end user with another token got %d", name, a.status)
		}
		if a := n.do("PUT", "/kv/b/bob", large[:50_000], deriveHeader(t, n, adminHeader, "write", "bob")); a.status != 204 {
			t.Errorf("%s: another end user got %d %s", name, a.status, a.body)
		}
		n.waitFor("the evicted transfer to end", func() bool { return n.server.Usage().HeldBytes <= 3*size })
	}
}

// silentWatcher reports no changes until its channel is closed.
type silentWatcher chan struct{}

func (silentWatcher) CanWatch(context.Context) error { return nil }

func (w silentWatcher) Watch(ctx context.Context, _ watch.Query, _ watch.Cursor, _ func([]*watch.Event, watch.Cursor) error) error {
	select {
	case <-ctx.Done():
	case <-w:
	}
	return context.Canceled
}

func TestWatchesYieldToAnotherToken(t *testing.T) {
	const limit = 16
	table, watcher := new(fakeAccess), make(silentWatcher)
	defer close(watcher)
	n := startServer(t, new(fakeKV), withAccess(table), withLimits(httpd.Limits{Connections: limit}), func(o *Options) { o.Watch = watcher })
	table.requireTokens()
	for range limit {
		w := n.dial()
		w.send(formatRequest("GET", "/watch/b", adminHeader))
		_, _ = w.in.Peek(1)
	}
	if a := n.do("GET", "/kv/b/k", "", adminHeader); a.status != 503 {
		t.Errorf("the token with all connections got %d", a.status)
	}
	if a := n.do("GET", "/kv/b/k", "", "Authorization: Bearer "+tokenText(0)); a.status != 200 {
		t.Errorf("another token got %d %s", a.status, a.body)
	}
	n.waitFor("one watch to end", func() bool { return n.server.Usage().Connections == limit-1 })
}
