package api

import (
	"context"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// startForwardingServer starts a server that forwards the requests under /node/ to itself.
func startForwardingServer(t *testing.T, store *fakeKV, change ...func(*Options)) (n *testServer) {
	t.Helper()
	return startServer(t, store, append(change, func(o *Options) {
		o.Reach = func(ctx context.Context, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "tcp", n.admin)
		}
	})...)
}

func TestV1HasEveryRouteWithItsAccessRules(t *testing.T) {
	table := new(fakeAccess)
	n := startForwardingServer(t, new(fakeKV), withAccess(table), withDev(t))
	token, _, err := table.createToken(access.Grant{Role: access.Read, Buckets: []string{"b"}})
	if err != nil {
		t.Fatal(err)
	}
	table.requireTokens()
	for _, r := range n.routes {
		for _, m := range r.Methods {
			for _, header := range []string{"X-Nothing: 1", "Authorization: Bearer " + token} {
				target, body := validTarget(r.Path, m.Name), validBody(r.Path, m.Name)
				want := do(t, n.admin, m.Name, target, body, header).status
				if got := do(t, n.admin, m.Name, "/v1"+target, body, header); got.status != want {
					t.Errorf("%s /v1%s: %d %s, want %d", m.Name, target, got.status, got.body, want)
				}
			}
		}
	}
}

func TestV1Responses(t *testing.T) {
	n := startForwardingServer(t, &fakeKV{list: func(_ context.Context, l coordinator.List) (coordinator.ListResult, error) {
		return coordinator.ListResult{Next: l.Prefix}, nil
	}})
	n.do("POST", "/v1/hash/b/k+", `{"set": {"first name": "Ann"}}`)
	n.do("POST", "/v1/zset/b/k", `{"set": {"ann": 12.5}}`)
	for target, want := range map[string]string{
		"/kv/b?prefix=a+%2B":                   `"a++"`,
		"/v1/kv/b?prefix=a+%2B":                `"a +"`,
		"/v1/node/n2/kv/b?prefix=a+%2B":        `"a +"`,
		"HTTP://starling/v1/kv/b?prefix=a+%2B": `"a +"`,
		"/v1/hash/b/k%2B?field=first+name":     `{"items":{"first name":"Ann"}}`,
		"/v1/hash/b/k+?field=none":             `{"items":{}}`,
		"/v1/set/b/k?item=none":                `{"items":[]}`,
		"/v1/node/n2/zset/b/k?item=ann":        `{"items":[{"item":"ann","score":12.5}]}`,
		"/v1/node/n2/v1/node/n3/repairs":       "only once",
		"/v1/v1/cluster":                       "no_route",
		"/v1cluster":                           "no_route",
	} {
		if got := do(t, n.admin, "GET", target, ""); !strings.Contains(got.body, want) {
			t.Errorf("%s: %d %s, want %s", target, got.status, got.body, want)
		}
	}
}

func TestConditionsFollowRFC9110(t *testing.T) {
	results := map[string]coordinator.GetResult{
		"one": readResult(newValue(1, "milk")), "two": readResult(newValue(1, "milk"), newValue(2, "tea")),
		"ttl": readResult(newValue(1, "milk", func(s *kv.Sibling) { s.Expires = epoch.Add(time.Hour).UnixMilli() })),
	}
	n := startServer(t, &fakeKV{get: func(_ context.Context, g coordinator.Get) (coordinator.GetResult, error) {
		return results[g.Key.Name], nil
	}})
	const before = "If-Unmodified-Since: Sun, 22 Nov 2026 09:59:59 GMT"
	for _, c := range []struct {
		method, key, headers string
		plain, v1            int
	}{
		{"GET", "one", before, 412, 412},
		{"GET", "one", "If-Unmodified-Since: Sun, 22 Nov 2026 10:00:00 GMT", 200, 200},
		{"GET", "one", "If-Unmodified-Since: yesterday", 200, 200},
		{"GET", "one", before + "\r\nIf-Match: *", 200, 200},
		{"PUT", "one", before + "\r\nIf-Match: *", 204, 204},
		{"GET", "none", `If-Match: "0000000000000001"`, 412, 404},
		{"GET", "none", "If-Match: *", 412, 404},
		{"GET", "two", `If-Match: "0000000000000001"`, 412, 300},
		{"GET", "two", "If-None-Match: *", 304, 300},
	} {
		for prefix, want := range map[string]int{"": c.plain, "/v1": c.v1} {
			if got := n.do(c.method, prefix+"/kv/b/"+c.key, "", c.headers).status; got != want {
				t.Errorf("%s %s/kv/b/%s with %q: %d, want %d", c.method, prefix, c.key, c.headers, got, want)
			}
		}
	}
	for key, want := range map[string]string{"ttl": "2026-11-22T11:00:00.000Z", "one": ""} {
		a := n.do("GET", "/v1/kv/b/"+key, "", "If-None-Match: *")
		if a.status != 304 || !slices.Equal(a.Header[schema.HeaderExpires], []string{want}) {
			t.Errorf("revalidating %s: %d %v", key, a.status, a.Header)
		}
	}
	if a := n.do("GET", "/v1/kv/b/one", "", `If-Match: W/"0000000000000001"`); !strings.Contains(a.body, "weak") {
		t.Errorf("a weak ETag: %s", a.body)
	}
}

// A page omits a key that was deleted after it was listed, and fetches no large value that it has no room for.
func TestListingEntries(t *testing.T) {
	store := &fakeKV{list: func(context.Context, coordinator.List) (coordinator.ListResult, error) {
		large := func(name string) coordinator.ListedKey { return coordinator.ListedKey{Name: name, Size: 3 << 20} }
		set := coordinator.ListedKey{Name: "a", Presence: coordinator.Presence{}.With(kv.ItemSet, true)}
		return coordinator.ListResult{Keys: []coordinator.ListedKey{set, {Name: "gone"}, large("x"), large("y"), large("z")}}, nil
	}, get: func(_ context.Context, g coordinator.Get) (coordinator.GetResult, error) {
		if g.Key.Name == "z" && !g.NoValues {
			t.Error("a value beyond the page was fetched")
		}
		if g.Key.Name < "x" {
			return coordinator.GetResult{}, nil
		}
		got := readResult(newValue(1, "", func(s *kv.Sibling) { s.External, s.Length = true, 3<<20 }))
		if g.NoValues {
			return got, nil
		}
		return got, g.Memory.Reserve(3 << 20)
	}}
	n := startServer(t, store)
	for query, want := range map[string]string{
		"include=values":           `{"keys":["a","x","y"],"next":"y","entries":[`,
		"include=metadata":         `{"keys":["a","x","y","z"],"entries":[{"key":"a","holds":["set"],"values":[]}`,
		"include=all":              "use metadata or values",
		"start=b&end=a&order=desc": "lower bound",
	} {
		if a := n.do("GET", "/v1/kv/b?"+query, ""); !strings.Contains(a.body, want) {
			t.Errorf("%s: %s, want %s", query, a.body, want)
		}
	}
}

func TestBatchPassesOnReadOptions(t *testing.T) {
	store := new(fakeKV)
	startServer(t, store).do("POST", "/v1/batch?monotonic=true&exact=true", `{"requests": [{"get": "b/k"}]}`)
	if len(store.requestLog()) != 1 || !store.gets[0].Monotonic || !store.gets[0].Exact {
		t.Errorf("the store got %+v", store.gets)
	}
}
