package api

import (
	"bufio"
	"context"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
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

// A client of release 0.8 takes status 404 for a missing key, and would misread the responses of /v1.
func TestRoutesNeedThePrefix(t *testing.T) {
	store := new(fakeKV)
	n := startForwardingServer(t, store, withDev(t))
	prefixIsOptional := []string{"/livez", "/readyz", "/ok-to-stop", "/metrics", "/debug/pprof/", "/", "/console/"}
	for _, r := range n.routes {
		for _, m := range r.Methods {
			target, body := validTarget(r.Path, m.Name), validBody(r.Path, m.Name)
			if slices.Contains(prefixIsOptional, r.Path) {
				if a := doVerbatim(t, n.admin, m.Name, target, body); a.status != 200 {
					t.Errorf("%s %s: %d %s", m.Name, target, a.status, a.body)
				}
				continue
			}
			for _, addr := range []string{n.data, n.admin} {
				a := doVerbatim(t, addr, m.Name, target, body)
				if a.status != 400 || m.Name != "HEAD" && !strings.Contains(a.body, "start with /v1: add that prefix, or upgrade the client") {
					t.Errorf("%s %s: %d %s, want 400 with the remedy", m.Name, target, a.status, a.body)
				}
			}
		}
	}
	for _, request := range []string{"PUT /kv/b/k", "POST /batch"} {
		method, target, _ := strings.Cut(request, " ")
		if e := doVerbatim(t, n.data, method, target, batchBody).decodeError(t); e.Outcome != kv.NotApplied {
			t.Errorf("%s has the outcome %q, want not_applied", request, e.Outcome)
		}
	}
	if served := store.requestLog(); len(served) > 0 {
		t.Errorf("the store got %q", served)
	}
}

// A node of release 0.8 omits the prefix in its own requests to a peer, and in those that it forwards for its command line.
func TestPeersMayOmitThePrefix(t *testing.T) {
	n := startServer(t, new(fakeKV))
	for target, want := range map[string]int{"/repairs": 200, "/cluster": 200, "/nodes?self=true": 200, "/hash/b/k?field=f": 400} {
		near, far := net.Pipe()
		go n.server.ServeConn(far, httpd.AdminPort, true)
		w := &rawClient{Conn: near, t: t, in: bufio.NewReader(near)}
		w.send(formatVerbatim("GET", target))
		if a := w.readResponse("GET"); a.status != want {
			t.Errorf("%s: %d %s, want %d", target, a.status, a.body, want)
		}
		_ = w.Close()
	}
}

func TestV1Responses(t *testing.T) {
	n := startForwardingServer(t, &fakeKV{list: func(_ context.Context, l coordinator.List) (coordinator.ListResult, error) {
		return coordinator.ListResult{Next: l.Prefix}, nil
	}})
	n.do("POST", "/hash/b/k+", `{"set": {"first name": "Ann"}}`)
	n.do("POST", "/zset/b/k", `{"set": {"ann": 12.5}}`)
	for target, want := range map[string]string{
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
		if got := doVerbatim(t, n.admin, "GET", target, ""); !strings.Contains(got.body, want) {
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
		want                 int
	}{
		{"GET", "one", before, 412},
		{"GET", "one", "If-Unmodified-Since: Sun, 22 Nov 2026 10:00:00 GMT", 200},
		{"GET", "one", "If-Unmodified-Since: yesterday", 200},
		{"GET", "one", before + "\r\nIf-Match: *", 200},
		{"PUT", "one", before + "\r\nIf-Match: *", 204},
		{"GET", "none", `If-Match: "0000000000000001"`, 404},
		{"GET", "none", "If-Match: *", 404},
		{"GET", "two", `If-Match: "0000000000000001"`, 300},
		{"GET", "two", "If-None-Match: *", 300},
	} {
		if got := n.do(c.method, "/kv/b/"+c.key, "", c.headers).status; got != c.want {
			t.Errorf("%s %s with %q: %d, want %d", c.method, c.key, c.headers, got, c.want)
		}
	}
	for key, want := range map[string]string{"ttl": "2026-11-22T11:00:00.000Z", "one": ""} {
		a := n.do("GET", "/kv/b/"+key, "", "If-None-Match: *")
		if a.status != 304 || !slices.Equal(a.Header[schema.HeaderExpires], []string{want}) {
			t.Errorf("revalidating %s: %d %v", key, a.status, a.Header)
		}
	}
	if a := n.do("GET", "/kv/b/one", "", `If-Match: W/"0000000000000001"`); !strings.Contains(a.body, "weak") {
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
		if a := n.do("GET", "/kv/b?"+query, ""); !strings.Contains(a.body, want) {
			t.Errorf("%s: %s, want %s", query, a.body, want)
		}
	}
}

func TestBatchPassesOnReadOptions(t *testing.T) {
	store := new(fakeKV)
	startServer(t, store).do("POST", "/batch?monotonic=true&exact=true", `{"requests": [{"get": "b/k"}]}`)
	if len(store.requestLog()) != 1 || !store.gets[0].Monotonic || !store.gets[0].Exact {
		t.Errorf("the store got %+v", store.gets)
	}
}
