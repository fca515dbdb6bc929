package api

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
)

// methods lists the standard HTTP methods and one unknown method.
var methods = []string{"GET", "HEAD", "PUT", "DELETE", "POST", "PATCH", "OPTIONS", "TRACE", "CONNECT", "BREW"}

// adminOnly lists the routes that the data port must not serve. It duplicates the server's route table, so
// that adding a route requires a deliberate choice of its ports.
var adminOnly = []string{
	"/metrics", "/replica", "/replica/", "/explain/", "/quarantine", "/quarantine/restore/", "/quarantine/discard/",
	"/repairs", "/repair", "/change", "/node/", "/debug/pprof/", "/backup/look", "/backup/records", "/backup/made", "/secrets", "/copy/",
	"/backup/changes", "/backup/release", "/drop/", "/compact", "/slowlog", "/slowlog/reset", "/slowlog/threshold", "/hotkeys", "/log-level",
	"/nodes", "/history", "/siblings", "/dev", "/dev/", "/", "/console/", "/whatif", "/whatif/", "/samples", "/usage",
	"/acknowledge-loss", "/confirm-start", "/repair-log", "/dev/heal", "/dev/slow/", "/backup/access", "/backup/rewind",
}

// TestEveryRouteOnEveryPort checks that each route accepts only its own methods, and that the data port does
// not serve the admin routes.
func TestEveryRouteOnEveryPort(t *testing.T) {
	var n *testServer
	table := new(fakeAccess)
	n = startServer(t, new(fakeKV), withAccess(table), withDev(t), func(o *Options) {
		o.Reach = func(ctx context.Context, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "tcp", n.admin)
		}
	})
	for _, r := range n.routes {
		for _, p := range []httpd.Port{httpd.DataPort, httpd.AdminPort} {
			served := p == httpd.AdminPort || !slices.Contains(adminOnly, r.Path)
			if served != (r.Ports&p != 0) {
				t.Errorf("%s on port %d: served=%v", r.Path, p, !served)
			}
			for _, method := range methods {
				t.Run(fmt.Sprintf("%s %s on %d", method, r.Path, p), func(t *testing.T) {
					table.reset()
					checkRoute(t, n, r, p, method)
				})
			}
		}
	}
}

func checkRoute(t *testing.T, n *testServer, r *httpd.Route, p httpd.Port, method string) {
	t.Helper()
	target := validTarget(r.Path, method)
	if r.Path == "/traces/" {
		target += do(t, n.addr(p), "GET", "/kv/b/k?trace=true", "", adminHeader).Header.Get(schema.HeaderTrace)
	}
	a := do(t, n.addr(p), method, target, validBody(r.Path, method), chooseTokenHeader(r.Path))
	allow := make([]string, len(r.Methods))
	for i, m := range r.Methods {
		allow[i] = m.Name
	}
	switch {
	case r.Ports&p == 0:
		if a.status != 404 || method != "HEAD" && a.decodeError(t).Code != schema.CodeNoRoute {
			t.Errorf("want 404 on this port, got %d %s", a.status, a.body)
		}
	case !slices.Contains(allow, method):
		if a.status != 405 || a.Header.Get("Allow") != strings.Join(allow, ", ") ||
			method != "HEAD" && a.decodeError(t).Code != "method_not_allowed" {
			t.Errorf("want 405 with Allow, got %d %v %s", a.status, a.Header, a.body)
		}
	case a.status/100 != 2:
		t.Errorf("%d %s", a.status, a.body)
	case method == "HEAD" && a.body != "":
		t.Errorf("a body for HEAD: %q", a.body)
	}
}

// validTarget returns a request target with which the route succeeds.
func validTarget(path, method string) string {
	switch {
	case path == "/kv/" && method == "DELETE":
		return "/kv/b/k?overwrite=true"
	case path == "/links/", strings.HasPrefix(path, "/link-"):
		return path + "b"
	case path == "/link/":
		return "/link/b/offer"
	case path == "/watch/":
		return "/watch/b?wait=1ms"
	case path == "/buckets/" && method == "PUT":
		return "/buckets/more"
	case path == "/buckets/" && method == "DELETE":
		return "/buckets/more?keep_keys=true"
	case path == "/buckets/", path == "/whatif/", path == "/export/", path == "/import/":
		return path + "b"
	case path == "/kv/", path == "/replica/", path == "/explain/",
		path == "/counter/", path == "/set/", path == "/hash/", path == "/zset/", path == "/expire/":
		return path + "b/k"
	case path == "/copy/":
		return "/copy/b?from=more"
	case path == "/drop/":
		return "/drop/b?all=true&dry_run=true"
	case path == "/dev/":
		return "/dev/kill/n2"
	case path == "/dev/slow/":
		return "/dev/slow/n2?delay=1s"
	case path == "/tokens/":
		return "/tokens/" + access.NameOf(tokenText(0))
	case path == "/quarantine/restore/", path == "/quarantine/discard/":
		return path + "b/k?hash=0123456789abcdef"
	case path == "/node/" && method == "POST":
		return "/node/n1/repair"
	case path == "/node/" && method == "PUT":
		return "/node/n1/backup/records"
	case path == "/backup/look", path == "/backup/release", path == "/backup/records" && method != "PUT":
		return path + "?partition=0"
	case path == "/node/":
		return "/node/n1/repairs"
	case path == "/replica":
		return "/replica?partition=0"
	}
	return path
}

// validBody returns a request body with which the route succeeds.
func validBody(path, method string) string {
	switch {
	case method == "PATCH", method == "PUT" && (path == "/backup/records" || path == "/node/" || path == "/backup/access"):
		return "{}"
	case method == "PUT" && path == "/backup/changes":
		return "\x00"
	case method == "PUT" && path == "/links/":
		return `{"from": ["https://east.example"], "peer_token": "t"}`
	case method == "PUT" && path == "/log-level":
		return `{"level": "debug"}`
	case method == "PUT" && path == "/slowlog/threshold":
		return `{"threshold": "20ms"}`
	case method != "POST" && path != "/access" && path != "/backup/made":
		return ""
	}
	return map[string]string{
		"/counter/": counterBody, "/set/": setBody, "/hash/": hashBody, "/zset/": zsetBody, "/expire/": expireBody,
		"/batch": batchBody, "/tokens": tokenBody, "/access": `{"closed": false}`,
		"/backup/made": madeBody, "/tokens/derive": `{"role": "read", "bucket": "b", "prefix": "k"}`,
	}[path]
}

// A path that would match a route only after normalization or decoding matches none.
func TestNoOtherPath(t *testing.T) {
	n := startServer(t, new(fakeKV))
	for _, path := range []string{
		"/", "//", "/kv", "//kv/b/k", "/./kv/b/k", "/x/../kv/b/k", "/%6bv/b/k", "/KV/b/k", "/livez/", "/%6civez", "/livez%00", "/livez;x",
		"/readyz/x", "/cluster/", "/metrics/", "/replicas", "/explain", "/debug/pprof", "/debug/", "/admin", "/index.html", "/kv%2fb/k",
	} {
		for _, addr := range []string{n.data, n.admin} {
			if path == "/" && addr == n.admin {
				continue // the admin port serves the web console at /
			}
			if a := do(t, addr, "GET", path, ""); a.status != 404 || a.decodeError(t).Code != schema.CodeNoRoute {
				t.Errorf("%s: %d %s", path, a.status, a.body)
			}
		}
	}
	for _, path := range []string{"/kv/../livez", "/kv/b%2f..%2f..%2flivez", "/kv//livez", "/kv/%2e%2e/metrics"} {
		if a := n.do("GET", path, ""); a.status != 400 || !strings.Contains(a.body, "bucket") && !strings.Contains(a.body, "missing key") {
			t.Errorf("%s: %d %s", path, a.status, a.body)
		}
	}
}

// Valid request bodies. The error messages of the routes show the same ones as examples.
const (
	counterBody = `{"add": 5}`
	setBody     = `{"add": ["milk", "tea"], "remove": ["egg"]}`
	hashBody    = `{"set": {"name": "Ann"}, "add": {"logins": 1}, "remove": ["mail"]}`
	zsetBody    = `{"set": {"ann": 12.5}, "add": {"bob": 1}, "remove": ["cid"]}`
	expireBody  = `{"ttl": "30m"}`
	batchBody   = `{"requests": [{"put": "carts/ann", "value": "milk"}, {"get": "carts/bob"}]}`
	tokenBody   = `{"role": "write", "buckets": ["carts"], "ttl": "720h", "rate": 100}`
	madeBody    = `{"time": "2026-12-20T03:00:00Z", "whole": true}`
)

// When a route rejects malformed JSON, its error message shows an example body. That example must be valid:
// it is the body that TestEveryRouteOnEveryPort sends successfully.
func TestErrorsShowValidExamples(t *testing.T) {
	n := startServer(t, new(fakeKV))
	for _, route := range []string{
		"POST /counter/", "POST /set/", "POST /hash/", "POST /zset/", "POST /expire/", "POST /batch", "POST /tokens", "PUT /backup/made",
	} {
		method, path, _ := strings.Cut(route, " ")
		e := do(t, n.admin, method, validTarget(path, method), "[", adminHeader).decodeError(t)
		if want := validBody(path, method); !strings.HasSuffix(e.Message, want) {
			t.Errorf("%s: got the message %q, want the example %s", route, e.Message, want)
		}
	}
}
