package api

import (
	"context"
	"encoding/json"
	"fmt"
	"net/url"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
)

// deriveHeader returns the Authorization header of a token for a prefix of the bucket b, given its parent's header.
func deriveHeader(t *testing.T, n *testServer, parent, role, prefix string) string {
	t.Helper()
	a := n.do("POST", "/tokens/derive", fmt.Sprintf(`{"role": %q, "bucket": "b", "prefix": %q}`, role, prefix), parent)
	var out schema.DerivedToken
	if err := json.Unmarshal([]byte(a.body), &out); err != nil || a.status != 200 {
		t.Fatalf("derive a token: %d %s", a.status, a.body)
	}
	return "Authorization: Bearer " + out.Token
}

// TestDerivedAccess is TestAccess for derived tokens. Every request names the key b/k, if it names one at all, and a
// watch names the prefix k/.
func TestDerivedAccess(t *testing.T) {
	table := new(fakeAccess)
	n := startServer(t, new(fakeKV), withAccess(table))
	table.requireTokens()
	for header, allowed := range map[string]string{
		deriveHeader(t, n, adminHeader, "write", "k"):  "POST /batch, GET /kv/, HEAD /kv/, PUT /kv/, PATCH /kv/, DELETE /kv/,",
		deriveHeader(t, n, adminHeader, "read", "k"):   "POST /batch, GET /kv/, HEAD /kv/,",
		deriveHeader(t, n, adminHeader, "read", "k/"):  "POST /batch, GET /watch/,",
		deriveHeader(t, n, adminHeader, "write", "kk"): "POST /batch,",
	} {
		for _, r := range n.routes {
			for _, m := range r.Methods {
				may := requiredRoles[r.Path][0] == "none" || strings.Contains(allowed, m.Name+" "+r.Path+",")
				checkDerivedAccess(t, n, r, m.Name, header, may)
			}
		}
	}
}

// A backend that forgets the separator must not give the user ann the keys of anna.
func TestDerivedPrefixWithoutSeparator(t *testing.T) {
	table := new(fakeAccess)
	n := startServer(t, new(fakeKV), withAccess(table))
	table.requireTokens()
	for _, user := range []string{"ann", "user:4", "zoë"} {
		header, name := deriveHeader(t, n, adminHeader, "write", user), url.PathEscape(user)
		if a := n.do("PUT", "/kv/b/"+name, "v", header); a.status != 204 {
			t.Errorf("the user's own key %s: got %d %s", user, a.status, a.body)
		}
		for _, target := range []string{"/kv/b/" + name + "2", "/kv/b?prefix=" + name, "/watch/b?wait=1m&prefix=" + name} {
			if a := n.do("GET", target, "", header); a.status != 403 || !strings.Contains(a.body, "ends in a separator") {
				t.Errorf("%s: got %d %s, want 403 with the remedy", target, a.status, a.body)
			}
		}
		batch := fmt.Sprintf(`{"requests": [{"get": "b/%s2"}]}`, name)
		if a := n.do("POST", "/batch", batch, header); !strings.Contains(a.body, `"status":403`) {
			t.Errorf("%s: got %s, want 403", batch, a.body)
		}
	}
}

func checkDerivedAccess(t *testing.T, n *testServer, r *httpd.Route, method, header string, may bool) {
	t.Helper()
	target := validTarget(r.Path, method)
	if r.Path == httpd.WatchPath {
		target += "&prefix=k/"
	}
	for _, p := range []httpd.Port{httpd.DataPort, httpd.AdminPort} {
		if r.Ports&p == 0 {
			continue
		}
		a := do(t, n.addr(p), method, target, validBody(r.Path, method), header)
		if (may && a.status/100 != 2) || (!may && a.status != 403) {
			t.Errorf("%s %s on port %d: got %d %s, want it allowed: %t", method, target, p, a.status, a.body, may)
		}
	}
}

func TestDeriveRequests(t *testing.T) {
	table := new(fakeAccess)
	n := startServer(t, new(fakeKV), withAccess(table))
	for fields, want := range map[string]string{
		`"role": "admin", "bucket": "b", "prefix": "a"`:                 "use read or write",
		`"bucket": "b", "prefix": "a"`:                                  "use read or write",
		`"role": "read", "bucket": "b"`:                                 "the prefix is empty",
		`"role": "read", "prefix": "a"`:                                 "a bucket name must have",
		`"role": "read", "bucket": "b*", "prefix": "a"`:                 "letters, digits",
		`"role": "read", "bucket": "b", "prefix": "a", "ttl": "61m"`:    "within an hour",
		`"role": "read", "bucket": "b", "prefix": "a", "ttl": "never"`:  "within an hour",
		`"role": "read", "bucket": "b", "prefix": "a", "rate": 1000001`: "the rate can be at most",
	} {
		if a := n.do("POST", "/tokens/derive", "{"+fields+"}", adminHeader); a.status != 400 || !strings.Contains(a.body, want) {
			t.Errorf("%s: got %d %s, want %s", fields, a.status, a.body, want)
		}
	}
	// Authentication is off, but a token that is derived now would remain valid after it is turned on.
	const valid = `{"role": "write", "bucket": "b", "prefix": {"base64": "/w=="}, "ttl": "1h"}`
	for header, want := range map[string]int{"": 401, "Authorization: Bearer " + tokenText(0): 403, adminHeader: 200} {
		if a := n.do("POST", "/tokens/derive", valid, header); a.status != want {
			t.Errorf("with %q: got %d %s, want %d", header, a.status, a.body, want)
		}
	}
}

// revokingWatcher revokes a token after a watch has begun, and then delivers its events.
type revokingWatcher struct {
	fixedEvents

	table *fakeAccess
}

func (w revokingWatcher) Watch(ctx context.Context, q watch.Query, from watch.Cursor, take func([]*watch.Event, watch.Cursor) error) error {
	if _, err := w.table.Revoke(ctx, access.NameOf(tokenText(0))); err != nil {
		return err
	}
	return w.fixedEvents.Watch(ctx, q, from, take)
}

func TestWatchEndsWhenTheParentIsRevoked(t *testing.T) {
	table := new(fakeAccess)
	n := startServer(t, new(fakeKV), withAccess(table), func(o *Options) { o.Watch = revokingWatcher{fixedEvents{{Key: "a/k"}}, table} })
	table.requireTokens()
	header := deriveHeader(t, n, "Authorization: Bearer "+tokenText(0), "read", "a/")
	if a := n.do("GET", "/watch/b?prefix=a/&wait=1m", "", header); a.status != 401 {
		t.Errorf("got %d %s, want 401", a.status, a.body)
	}
}
