package api

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"
)

// TestNoRouteDropsInput adds one header, parameter or JSON field at a time to a valid request on each route. The server
// must refuse it, or pass it on to the store.
func TestNoRouteDropsInput(t *testing.T) {
	store := new(fakeKV)
	n := startServer(t, store, withDev(t), func(o *Options) {
		o.Reach = func(context.Context, string) (net.Conn, error) { return nil, net.ErrClosed }
	})
	var token string // for the route that is being checked
	// observe returns the response's status, and describes what the store has received and which write ID was confirmed.
	observe := func(method, target, body string, headers ...string) (status int, effect string) {
		a := do(t, n.admin, method, target, body, append(headers, token)...)
		store.mu.Lock()
		defer store.mu.Unlock()
		seen := fmt.Appendf(nil, "%+v %s", store.puts, a.Header.Get("X-Starling-Write-Id"))
		for _, g := range store.gets {
			seen = fmt.Append(seen, g.Floor)
		}
		store.puts, store.gets = nil, nil
		return a.status, string(seen)
	}
	check := func(path, method, target string) {
		token = chooseTokenHeader(path)
		body := validBody(path, method)
		status, plain := observe(method, target, body)
		if status == 400 {
			t.Fatalf("%s %s is not valid", method, target)
		}
		for _, header := range listMeaningfulHeaders(method) {
			if status, effect := observe(method, target, body, header); status != 400 && status != 412 && effect == plain {
				t.Errorf("%s %s ignores %s", method, target, header)
			}
		}
		// Browsers and Prometheus add parameters of their own. Those of the last two routes are passed on.
		if !slices.Contains([]string{"/", "/console/", "/metrics", "/debug/pprof/", "/node/"}, path) {
			route, query, _ := strings.Cut(target, "?")
			if status, _ := observe(method, route+"?unknown=1&"+query, body); status != 400 {
				t.Errorf("%s %s ignores an unknown parameter", method, target)
			}
		}
		for _, body := range listInvalidBodies(path, method) {
			if status, _ := observe(method, target, body); status != 400 && status != 413 {
				t.Errorf("%s %s accepts the body %s", method, target, body)
			}
		}
	}
	check("/kv/", "GET", "/kv/b")
	for _, r := range n.routes {
		for _, m := range r.Methods {
			check(r.Path, m.Name, validTarget(r.Path, m.Name))
		}
	}
}

func TestUnusedInputIsRefused(t *testing.T) {
	n := startServer(t, new(fakeKV))
	const put = `{"requests": [{"put": "b/k", "value": "x"}]}`
	for _, c := range []struct{ method, target, body, header string }{
		{"POST", "/batch", put, "X-Starling-Write-Id: " + testID},
		{"POST", "/batch", put, "Content-Encoding: utf-8"},
		{"POST", "/batch", put, "If-None-Match: *"},
		{"POST", "/batch", put, "X-Starling-Meta-A: b"},
		{"POST", "/batch", `{"requests": [{"get": "b/k", "overwrite": true}]}`, ""},
		{"POST", "/batch", `{"requests": [{"put": "b/k", "value": "x", "value": "y"}]}`, ""},
		{"POST", "/batch", `{"requests": [{"put": "b/k", "put": "b/l", "value": "x"}]}`, ""},
		{"POST", "/import/b", validBody("/import/", "POST"), "X-Starling-Write-Id: " + testID},
		{"POST", "/hash/b/k", `{"set": {"add": "x", "add": "y"}}`, ""},
		{"POST", "/hash/b/k", `{"add": {"a": 1, "a": 1}}`, ""},
		{"POST", "/set/b/k", `{"add": ["a"], "add": ["b"]}`, ""},
		{"DELETE", "/kv/b/k?overwrite=true", "", "X-Starling-Meta-A: b"},
		{"GET", "/kv/b", "", "If-Match: *"},
		{"GET", "/kv/b", "", "X-Starling-Meta-A: b"},
		{"GET", "/kv/b", "", "X-Starling-Session: new"},
		{"PUT", "/buckets/b", `{"n": 2, "n": 3}`, ""},
		{"PUT", "/buckets/b", `{"n": 3}`, "If-None-Match: *"},
		{"GET", "/repairs?_=1", "", "X-Starling-Trace: 1"},
	} {
		if a := do(t, n.admin, c.method, c.target, c.body, cmp.Or(c.header, "Accept: */*")); !strings.Contains(a.body, `"bad_request"`) {
			t.Errorf("%+v: %d %s", c, a.status, a.body)
		}
	}
}

// listMeaningfulHeaders returns the headers that change what a request with the given method should do.
func listMeaningfulHeaders(method string) []string {
	headers := []string{
		`If-Match: "0000000000000001"`, "X-Starling-Unknown: 1", "X-Starling-Context: " + testKeyring().Seal(newToken(7, 9), "b", "k"),
	}
	if method == "GET" || method == "HEAD" {
		return headers
	}
	if method == "POST" { // the only method that is not idempotent
		headers = append(headers, "X-Starling-Write-Id: "+testID)
	}
	return append(headers, "If-None-Match: *", "If-Unmodified-Since: Thu, 01 Jan 2026 00:00:00 GMT", "Content-Encoding: gzip",
		"Content-Range: bytes 0-0/9", "X-Starling-Meta-A: b")
}

// listInvalidBodies returns bodies with something that the route has no use for.
func listInvalidBodies(path, method string) []string {
	valid := validBody(path, method)
	switch {
	case method == "PUT" && path == "/buckets/":
		valid = `{"n": 3}`
	case method == "PATCH", method == "PUT" && (path == "/kv/" || valid == "{}"): // a value, or a restore, whose header may grow
		return nil
	case path == "/link/", path == "/link-setup/", path == "/link-notice/": // the handlers pass these messages on unparsed
		return nil
	case valid == "":
		return []string{`{"unknown": 1}`}
	}
	return []string{`{"unknown": 1, ` + valid[1:], valid[:len(valid)-1] + ", " + valid[1:], valid + valid}
}
