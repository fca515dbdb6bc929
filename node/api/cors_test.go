package api

import (
	"strings"
	"testing"
)

// Web pages of an allowed origin can use the data port and read every response. Other origins, and the admin
// port, get no CORS headers.
func TestCORS(t *testing.T) {
	const shop, evil = "https://shop.example.com", "https://evil.test"
	for _, c := range []struct {
		name    string
		allowed []string
		origin  string
		admin   bool
		shared  bool
	}{
		{"off", nil, shop, false, false},
		{"allowed", []string{"http://localhost:3000", shop}, shop, false, true},
		{"all", []string{"*"}, evil, false, true},
		{"another origin", []string{shop}, evil, false, false},
		{"a longer name", []string{shop}, shop + ".evil.test", false, false},
		{"operators", []string{"*"}, shop, true, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			n := startServer(t, new(fakeKV), func(o *Options) { o.Web.Origins = c.allowed })
			addr := n.data
			if c.admin {
				addr = n.admin
			}
			page := []string{"Origin: " + c.origin, "Sec-Fetch-Site: cross-site", "Sec-Fetch-Mode: cors"}
			ask := func(request string, status int, header ...string) response {
				t.Helper()
				method, target, _ := strings.Cut(request, " ")
				w := dial(t, addr)
				w.send(method + " " + target + " HTTP/1.1\r\nHost: 127.0.0.1\r\n" + strings.Join(append(header, page...), "\r\n") + "\r\n\r\n")
				a := w.readResponse(method)
				if !c.shared && a.Header.Get("Access-Control-Allow-Origin") != "" || a.status != status {
					t.Errorf("%s: %d %v", request, a.status, a.Header)
				}
				if c.shared && (a.Header.Get("Access-Control-Allow-Origin") != c.origin ||
					a.Header.Get("Access-Control-Expose-Headers") != "*" || !strings.Contains(strings.Join(a.Header.Values("Vary"), ","), "Origin")) {
					t.Errorf("%s: not shared: %v", request, a.Header)
				}
				return a
			}
			preflight, write := 405, 403
			if c.shared {
				preflight, write = 204, 204
			}
			a := ask("OPTIONS /kv/b/k", preflight, "Access-Control-Request-Method: PUT", "Access-Control-Request-Headers: x-starling-context")
			if c.shared && (a.Header.Get("Access-Control-Allow-Methods") != "GET, HEAD, PUT, DELETE" ||
				a.Header.Get("Access-Control-Allow-Headers") != "x-starling-context" || a.Header.Get("Access-Control-Max-Age") == "") {
				t.Errorf("%v", a.Header)
			}
			ask("PUT /kv/b/k", write)
			ask("GET /kv/b/k", 200)
			ask("GET /kv/b/k?x=1", 400)
			ask("OPTIONS /kv/b/k", 405)
		})
	}
}
