package api

import (
	"net"
	"strings"
	"testing"

	"github.com/starling-kv/starling/kv"
)

// Headers that browsers were observed to send. Over plain HTTP, browsers send the Sec-Fetch headers only to
// IP addresses and localhost. Requests to other host names carry Accept-Language but no Sec-Fetch headers.
const (
	language   = "Accept-Language: en-US,en;q=0.9"
	crossSite  = "Sec-Fetch-Site: cross-site\nSec-Fetch-Mode: no-cors\n" + language
	sameOrigin = "Sec-Fetch-Site: same-origin\nSec-Fetch-Mode: cors\n" + language
	addressBar = "Sec-Fetch-Site: none\nSec-Fetch-Mode: navigate\n" + language
	nodeJS     = "Accept-Language: *\nSec-Fetch-Mode: cors" // sent by Node.js, which is not a browser
)

// A web page from another origin must not be able to change anything. On loopback, the server also refuses a
// browser that uses a host name that an attacker could have pointed there (DNS rebinding).
func TestForeignPages(t *testing.T) {
	const (
		read   = "GET /v1/kv/b/k"
		write  = "PUT /v1/kv/b/k"
		remove = "DELETE /v1/kv/b/k?overwrite=true"
		repair = "POST /v1/repair"
	)
	n := startServer(t, new(fakeKV), func(o *Options) { o.Web.AllowedHosts = []string{"Shop.example"} })
	elsewhere := n.listenAs(&net.TCPAddr{IP: net.IPv4(192, 0, 2, 1), Port: 8701})
	for _, c := range []struct {
		name, request, host, header string
		refused                     string // substring of the error message; empty if the request is allowed
	}{
		{"a program", repair, "db", "", ""},
		{"a program that sends an empty origin", repair, "db", "Origin:", ""},
		{"a program that uses a host name", read, "db:8701", nodeJS, ""},
		{"page of another site repairs", repair, "127.0.0.1:8801", "Origin: http://evil.test\n" + crossSite, "another origin"},
		{"page of another port repairs", repair, "127.0.0.1:8801", "Origin: http://127.0.0.1:3000\nSec-Fetch-Site: same-site", "another origin"},
		{"page of a file repairs", repair, "127.0.0.1:8801", "Origin: null", "another origin"},
		{"older browser, another site", repair, "127.0.0.1:8801", "Origin: http://evil.test", "another origin"},
		{"older browser, this site", repair, "127.0.0.1:8801", "Origin: http://127.0.0.1:8801", ""},
		{"page of another site restores", "POST /v1/quarantine/restore/b/k?hash=0123456789abcdef", "127.0.0.1:8801", crossSite, "another origin"},
		{"page of another site discards", "POST /v1/quarantine/discard/b/k?hash=0123456789abcdef", "127.0.0.1:8801", crossSite, "another origin"},
		{"page of another site writes", write, "127.0.0.1:8701", crossSite, "another origin"},
		{"page of another site deletes", remove, "127.0.0.1:8701", crossSite, "another origin"},
		{"page of this site", write, "127.0.0.1:8701", "Origin: http://127.0.0.1:8701\n" + sameOrigin, ""},
		{"a link is followed", read, "127.0.0.1:8701", crossSite, ""},
		{"address bar", read, "localhost:8701", addressBar, ""},
		{"address bar, IPv6", read, "[::1]:8701", addressBar, ""},
		{"address bar, IPv6 without a port", read, "[::1]", addressBar, ""},
		{"a subdomain of localhost", read, "a.localhost", addressBar, ""},
		{"an allowed name", read, "SHOP.example.:8701", addressBar, ""},
		{"DNS rebinding, with TLS", read, "evil.test", sameOrigin, "--allowed-hosts"},
		{"DNS rebinding", read, "evil.test:8701", "Referer: http://evil.test:8701/\n" + language, "--allowed-hosts"},
		{"DNS rebinding, write", write, "evil.test:8701", "Origin: http://evil.test:8701\n" + language, "--allowed-hosts"},
		{"a name that begins like an address", read, "127.0.0.1.evil.test", language, "--allowed-hosts"},
		{"a name that ends like localhost", read, "evillocalhost", language, "--allowed-hosts"},
	} {
		t.Run(c.name, func(t *testing.T) {
			header := []string{"Host: " + c.host}
			if c.header != "" {
				header = append(header, strings.Split(c.header, "\n")...)
			}
			for _, addr := range []string{n.data, n.admin, elsewhere} {
				method, path, _ := strings.Cut(c.request, " ")
				if method == "POST" && addr != n.admin {
					continue
				}
				w := dial(t, addr)
				w.send(c.request + " HTTP/1.1\r\n" + strings.Join(header, "\r\n") + "\r\n\r\n")
				a := w.readResponse(method)
				if c.refused == "" {
					if a.status >= 300 {
						t.Errorf("%s: %d %s", path, a.status, a.body)
					}
					continue
				}
				if e := a.decodeError(t); a.status != 403 || e.Code != "foreign_page" || !strings.Contains(e.Message, c.refused) {
					t.Errorf("%s: %d %s", path, a.status, a.body)
				} else if method != "GET" && method != "POST" && e.Outcome != kv.NotApplied {
					t.Errorf("outcome %q", e.Outcome)
				}
			}
		})
	}
}

// listenAs serves the data port on another listener whose connections report addr as their local address. It
// returns the address to dial.
func (n *testServer) listenAs(addr net.Addr) string {
	n.t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		n.t.Fatal(err)
	}
	served := make(chan struct{})
	go func() {
		defer close(served)
		_ = n.Serve(&fakeAddrListener{ln, addr}) // returns when the cleanup below closes ln
	}()
	n.t.Cleanup(func() {
		_ = ln.Close()
		<-served
	})
	return ln.Addr().String()
}

type fakeAddrListener struct {
	net.Listener

	addr net.Addr
}

func (l *fakeAddrListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	return &fakeAddrConn{c, l.addr}, err
}

type fakeAddrConn struct {
	net.Conn

	addr net.Addr
}

func (c *fakeAddrConn) LocalAddr() net.Addr { return c.addr }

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
		{"admin port", []string{"*"}, shop, true, false},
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
					t.Errorf("%s: CORS headers are missing: %v", request, a.Header)
				}
				return a
			}
			preflight, write := 405, 403
			if c.shared {
				preflight, write = 204, 204
			}
			a := ask("OPTIONS /v1/kv/b/k", preflight, "Access-Control-Request-Method: PUT", "Access-Control-Request-Headers: x-starling-context")
			if c.shared && (a.Header.Get("Access-Control-Allow-Methods") != "GET, HEAD, PUT, PATCH, DELETE" ||
				a.Header.Get("Access-Control-Allow-Headers") != "x-starling-context" || a.Header.Get("Access-Control-Max-Age") == "") {
				t.Errorf("%v", a.Header)
			}
			ask("PUT /v1/kv/b/k", write)
			ask("GET /v1/kv/b/k", 200)
			ask("GET /v1/kv/b/k?x=1", 400)
			ask("OPTIONS /v1/kv/b/k", 405)
		})
	}
}
