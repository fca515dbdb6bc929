package api

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
)

// adminHeader authenticates a request as an admin who knows the cluster secret.
const adminHeader = "Authorization: Bearer sa_known"

// fakeAccess implements [admin.Access] for a single node. Its table starts with one read token.
type fakeAccess struct {
	mu       sync.Mutex
	table    access.Table
	unsynced bool
	refused  error
	created  int
}

func tokenText(i int) string { return access.NewText([access.RandomBytes]byte{byte(i)}) }

func (a *fakeAccess) Table() access.Table {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.table
}

// reset returns the table to its initial state, with one read token.
func (a *fakeAccess) reset() {
	a.table, a.created = access.Table{}, 0
	if _, _, err := a.createToken(access.Grant{Role: access.Read}); err != nil {
		panic(err)
	}
}

// createToken adds a token to the table and returns its text.
func (a *fakeAccess) createToken(g access.Grant) (string, access.Token, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	text := tokenText(a.created)
	next, err := a.table.Create(access.HashOf([]byte(text)), access.NameOf(text), g, time.Now())
	if err != nil {
		return "", access.Token{}, err
	}
	a.created++
	a.table = next
	token, _ := next.Get(access.HashOf([]byte(text)))
	return text, token, nil
}

func (a *fakeAccess) Create(_ context.Context, g access.Grant) (string, access.Token, schema.Propagation, error) {
	if a.refused != nil {
		return "", access.Token{}, schema.Propagation{}, a.refused
	}
	text, token, err := a.createToken(g)
	return text, token, schema.Propagation{Known: []string{"n1"}, Unheard: []string{"n2"}}, err
}

func (*fakeAccess) Restore(context.Context, access.Table) (schema.Propagation, error) {
	return schema.Propagation{Known: []string{"n1"}}, nil
}

func (a *fakeAccess) Revoke(_ context.Context, name string) (schema.Propagation, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	next, err := a.table.Revoke(name, time.Now())
	a.table = next
	return schema.Propagation{Known: []string{"n1"}}, err
}

func (a *fakeAccess) Set(_ context.Context, closed bool) (schema.Propagation, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.table = a.table.Set(closed, 1, time.Now())
	return schema.Propagation{Known: []string{"n1"}}, nil
}

// requireTokens turns authentication on.
func (a *fakeAccess) requireTokens() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.table = a.table.Set(true, 1, time.Now())
}

func withAccess(a *fakeAccess) func(*Options) {
	return func(o *Options) {
		a.reset()
		o.Access = a
		o.Gate = access.NewGate(access.Config{
			Table: func() (access.Table, access.SyncState) {
				return a.Table(), map[bool]access.SyncState{false: access.Synced}[a.unsynced]
			},
			Admin:          func(token string) bool { return "Authorization: Bearer "+token == adminHeader },
			IsOwnAddress:   func(ip netip.Addr) bool { return ip.String() == "192.0.2.1" },
			CheckLinkToken: func(string, string) error { return nil },
			Now:            time.Now, SigningKeys: func() [][]byte { return [][]byte{[]byte("key")} },
		})
	}
}

// requiredRoles lists the role that each route must require: first for GET and HEAD, then for the other
// methods. It deliberately duplicates the server's route table. A trailing slash on a role name means that
// the caller needs the role only for the bucket named in the URL.
var requiredRoles = map[string][2]string{
	"/kv/": {"read/", "write/"}, "/batch": {"", "any"}, "/buckets": {"any", ""}, "/buckets/": {"read/", "admin/"},
	"/counter/": {"read/", "write/"}, "/set/": {"read/", "write/"}, "/hash/": {"read/", "write/"}, "/zset/": {"read/", "write/"},
	"/expire/": {"read/", "write/"}, "/livez": {"none", ""}, "/readyz": {"none", ""}, "/cluster": {"any", ""},
	"/links": {"metrics", ""}, "/links/": {"", "admin"}, "/link-remove/": {"", "admin"}, "/link-resync/": {"", "admin"},
	"/link-setup/": {"", "admin"}, "/link-notice/": {"", "link/"}, "/link/": {"", "link/"},
	"/ok-to-stop": {"none", ""}, "/acknowledge-loss": {"", "admin"}, "/confirm-start": {"", "admin"},
	"/access": {"", "admin"}, "/tokens": {"admin", "admin"}, "/tokens/": {"", "admin"}, "/tokens/derive": {"", "read/"},
	"/metrics": {"metrics", ""}, "/replica": {"admin", ""}, "/replica/": {"admin/", ""}, "/explain/": {"read/", ""},
	"/quarantine": {"admin", ""}, "/quarantine/restore/": {"", "admin/"}, "/quarantine/discard/": {"", "admin/"},
	"/repairs": {"any", ""}, "/repair": {"", "admin"}, "/change": {"admin", "admin"}, "/node/": {"any", "admin"},
	"/debug/pprof/": {"admin", ""}, "/secrets": {"admin", ""}, "/backup/look": {"admin", ""}, "/backup/records": {"admin", "admin"},
	"/backup/made": {"", "admin"}, "/backup/release": {"", "admin"}, "/backup/changes": {"", "admin"},
	"/backup/rewind": {"", "admin"},
	"/copy/":         {"", "write/"}, "/drop/": {"", "write/"}, "/compact": {"admin", "admin"}, "/watch/": {"read/", ""},
	"/traces/": {"any", ""}, "/export/": {"read/", ""}, "/import/": {"", "write/"},
	"/nodes": {"any", ""}, "/history": {"metrics", ""}, "/siblings": {"any", ""}, "/dev": {"admin", ""}, "/dev/": {"", "admin"},
	"/": {"none", ""}, "/console/": {"none", ""}, "/openapi.json": {"none", ""},
	"/whatif/": {"read/", ""}, "/whatif": {"metrics", ""}, "/samples": {"admin", ""}, "/usage": {"admin", ""},
	"/slowlog": {"any", ""}, "/slowlog/reset": {"", "admin"}, "/slowlog/threshold": {"", "admin"}, "/hotkeys": {"any", ""},
	"/repair-log": {"any", ""}, "/dev/heal": {"", "admin"}, "/dev/slow/": {"", "admin"},
	"/log-level": {"any", "admin"}, "/backup/access": {"admin", "admin"},
}

// allowedCallers maps each role in requiredRoles to the kinds of callers that must be allowed in. A trailing
// slash on a caller's name means that its token is limited to some buckets.
var allowedCallers = map[string]string{
	"none": "nobody read write admin metrics read/ write/ admin/ other/", "any": "read write admin metrics read/ write/ admin/ other/",
	"read/": "read write admin read/ write/ admin/", "write/": "write admin write/ admin/", "admin/": "admin admin/",
	"admin": "admin", "metrics": "metrics admin",
}

// TestAccess checks that, with authentication on, each route admits exactly the callers that have its role.
// It tries every method on every port.
func TestAccess(t *testing.T) {
	table := new(fakeAccess)
	fields := map[string]string{"nobody": "", "secret": adminHeader}
	var n *testServer
	n = startServer(t, new(fakeKV), withAccess(table), withDev(t), func(o *Options) {
		o.Reach = func(ctx context.Context, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "tcp", n.admin)
		}
	})
	for caller, g := range map[string]access.Grant{
		"read": {Role: access.Read}, "write": {Role: access.Write}, "admin": {Role: access.Admin}, "metrics": {Role: access.Metrics},
		"read/":  {Role: access.Read, Buckets: []string{"b", "more"}},
		"write/": {Role: access.Write, Buckets: []string{"b", "more"}},
		"admin/": {Role: access.Admin, Buckets: []string{"b", "more"}},
		"other/": {Role: access.Admin, Buckets: []string{"c*"}},
	} {
		text, _, err := table.createToken(g)
		if err != nil {
			t.Fatal(err)
		}
		fields[caller] = "Authorization: Bearer " + text
	}
	sent := 0
	for _, r := range n.routes {
		if _, ruled := requiredRoles[r.Path]; !ruled {
			t.Errorf("add the route %s to the table requiredRoles", r.Path)
		}
		for _, p := range []httpd.Port{httpd.DataPort, httpd.AdminPort} {
			for _, v := range r.Methods {
				if r.Ports&p == 0 {
					continue
				}
				safe := v.Name == http.MethodGet || v.Name == http.MethodHead
				need := requiredRoles[r.Path][1]
				if safe {
					need = requiredRoles[r.Path][0]
				}
				for caller, field := range fields {
					sent++
					table.requireTokens() // an earlier request may have turned authentication off
					may := (caller == "secret" && need != "link/") || slices.Contains(strings.Fields(allowedCallers[need]), caller)
					a := do(t, n.addr(p), v.Name, validTarget(r.Path, v.Name), validBody(r.Path, v.Name), field)
					want := map[bool]int{true: 401, false: 403}[caller == "nobody"]
					if got := a.status; may != (got != 401 && got != 403) || !may && got != want || got >= 500 {
						t.Errorf("%s %s on port %d (requires %q) as %s: got %d %s", v.Name, r.Path, p, need, caller, got, a.body)
					}
				}
			}
		}
	}
	t.Logf("figure: %d routes, %d kinds of caller, %d requests; %d routes are out of reach on the data port",
		len(n.routes), len(fields), sent, len(adminOnly))
}

// An access error tells the client how to fix it. The audit log records denials and changes, but no secrets.
func TestAccessErrors(t *testing.T) {
	core, lines := observer.New(zap.InfoLevel)
	table := new(fakeAccess)
	n := startServer(t, new(fakeKV), withAccess(table), func(o *Options) { o.Audit = audit.New(zap.New(core)) })
	text, _, err := table.createToken(access.Grant{Role: access.Read, Buckets: []string{"b"}, Rate: 1})
	if err != nil {
		t.Fatal(err)
	}
	open := n.do("GET", "/kv/b/k", "", "Authorization: Bearer nonsense")
	table.requireTokens()
	field := "Authorization: bearer " + text
	for _, c := range []struct {
		what      string
		a         response
		status    int
		code      kv.Code
		wantText  string
		fieldName string
	}{
		{"open", open, 200, "", "", ""},
		{"no token", n.do("GET", "/kv/b/k", ""), 401, kv.CodeNoAccess, "--secret-file", "Www-Authenticate"},
		{"another scheme", n.do("GET", "/kv/b/k", "", "Authorization: Basic eDp5"), 401, kv.CodeNoAccess, "Bearer TOKEN", "Www-Authenticate"},
		{"unknown token", n.do("GET", "/kv/b/k", "", "Authorization: Bearer st_00"), 401, kv.CodeNoAccess, "not known", ""},
		{"wrong role", n.do("PUT", "/kv/b/k", "v", field), 403, kv.CodeLacksRole, "needs the role write for bucket b", ""},
		{"wrong bucket", n.do("GET", "/kv/%62b/k", "", field), 403, kv.CodeLacksRole, "role read for bucket bb", ""},
		{"within the rate limit", n.do("GET", "/kv/%62/k", "", field), 200, "", "", ""},
		{"over the rate limit", n.do("GET", "/kv/b/k", "", field), 429, kv.CodeOverRate, "1 requests a second", "Retry-After"},
	} {
		if c.a.status != c.status || c.code != "" && c.a.decodeError(t).Code != c.code || !strings.Contains(c.a.body, c.wantText) ||
			c.fieldName != "" && c.a.Header.Get(c.fieldName) == "" {
			t.Errorf("%s: %d %v %s", c.what, c.a.status, c.a.Header, c.a.body)
		}
	}
	if n := lines.FilterMessage("refused").Len(); n != 6 {
		t.Errorf("got %d audit lines, want 6", n)
	}
	n.do("DELETE", "/tokens/"+text, "")
	n.do("DELETE", "/tokens/"+text, "", adminHeader) // simulate a user who passes the token's secret instead of its name
	n.do("DELETE", "/buckets/b?keep_keys=true", "", adminHeader)
	if last := lines.All()[lines.Len()-1].ContextMap(); last["what"] != "DELETE /v1/buckets/b?keep_keys=true" || last["by"] != "secret" {
		t.Errorf("wrong audit line for an admin's change: %v", last)
	}
	for _, l := range lines.All() {
		if line := fmt.Sprint(l.ContextMap()); strings.Contains(line, text) || strings.Contains(line, "sa_known") {
			t.Errorf("the audit log contains a secret: %s", line)
		}
	}
}

// Each request on a kept-alive connection is authorized separately.
func TestRevokedWhileConnected(t *testing.T) {
	table := new(fakeAccess)
	n := startServer(t, new(fakeKV), withAccess(table))
	table.requireTokens()
	text, token, err := table.createToken(access.Grant{Role: access.Read})
	if err != nil {
		t.Fatal(err)
	}
	w := n.dial()
	ask := func(field string) int {
		w.send(formatRequest("GET", "/kv/b/k", field))
		return w.readResponse("GET").status
	}
	if got := ask("Authorization: Bearer " + text); got != 200 {
		t.Fatal(got)
	}
	if got := ask("X-Nothing: 1"); got != 401 {
		t.Errorf("a request without a token after one with a token: got %d, want 401", got)
	}
	if _, err := table.Revoke(t.Context(), token.Name); err != nil {
		t.Fatal(err)
	}
	if got := ask("Authorization: Bearer " + text); got != 401 {
		t.Errorf("revoked: %d", got)
	}
}

// Two requests share a connection to a node that has not yet synced its access tokens. The first carries the
// admin token and succeeds. The second carries no token, and must not inherit the first one's authorization.
func TestAccessTableUnknownWhileConnected(t *testing.T) {
	w := startServer(t, new(fakeKV), withAccess(&fakeAccess{unsynced: true})).dial()
	for _, c := range []struct {
		field  string
		status int
	}{{adminHeader, 200}, {"X-Nothing: 1", 503}} {
		w.send(formatRequest("GET", "/kv/b/k", c.field))
		if a := w.readResponse("GET"); a.status != c.status {
			t.Errorf("%s: %d %s", c.field, a.status, a.body)
		}
	}
}

// A token that covers only some buckets sees only those in the list of buckets, and may use only those in a
// batch of requests.
func TestPartialAccess(t *testing.T) {
	table, buckets := new(fakeAccess), &fakeBuckets{table: tableWithBucket(t, "b", bucket.Change{})}
	if _, err := buckets.Put(t.Context(), "c", bucket.Change{}); err != nil {
		t.Fatal(err)
	}
	n := startServer(t, new(fakeKV), withAccess(table), withBuckets(buckets))
	table.requireTokens()
	text, _, err := table.createToken(access.Grant{Role: access.Read, Buckets: []string{"c"}})
	if err != nil {
		t.Fatal(err)
	}
	field := "Authorization: Bearer " + text
	if a := n.do("GET", "/buckets", "", field); strings.Contains(a.body, `"b"`) || !strings.Contains(a.body, `"c"`) {
		t.Errorf("want only bucket c, got %s", a.body)
	}
	a := n.do("POST", "/batch", `{"requests": [{"get": "c/k"}, {"get": "b/k"}, {"put": "c/k", "value": ""}]}`, field)
	if strings.Count(a.body, `"status":403`) != 2 || strings.Count(a.body, `"status":200`) != 1 || !strings.Contains(a.body, "not_applied") {
		t.Errorf("a batch: %s", a.body)
	}
	if text, _, err = table.createToken(access.Grant{Role: access.Read, Rate: 1}); err != nil {
		t.Fatal(err)
	}
	a = n.do("POST", "/batch", `{"requests": [{"get": "c/k"}, {"get": "c/k"}]}`, "Authorization: Bearer "+text)
	if strings.Count(a.body, `"status":200`) != 1 || strings.Count(a.body, `"status":429`) != 1 {
		t.Errorf("a batch of two with a rate limit of one: %d %s", a.status, a.body)
	}
}

// remoteConn is a connection that appears to come from another machine.
type remoteConn struct{ net.Conn }

func (remoteConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1), Port: 7} }

// sameHostConn is a connection from a machine to its own public address.
type sameHostConn struct{ remoteConn }

func (sameHostConn) LocalAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1), Port: 8801} }

// With authentication on, requests from other machines need HTTPS. Over plain HTTP, the health routes give
// only a status and no details.
func TestHTTPSRequired(t *testing.T) {
	table := new(fakeAccess)
	s := newServer(t, new(fakeKV), withAccess(table), func(o *Options) {
		o.Inspector = &fakeInspector{checks: []schema.Check{{Name: "store", Detail: "on fire"}}}
	})
	defer s.Close(t.Context())
	from := func(conn func(net.Conn) net.Conn, passed bool, target, field string) response {
		port := httpd.DataPort
		if strings.Contains(target, httpd.ForwardPath) {
			port = httpd.AdminPort
		}
		here, there := net.Pipe()
		s.server.ServeConn(conn(there), port, passed)
		w := &rawClient{Conn: here, t: t, in: bufio.NewReader(here)}
		defer w.Close()
		w.send(formatRequest("GET", target, field))
		return w.readResponse("GET")
	}
	ask := func(passed bool, target, field string) response {
		return from(func(c net.Conn) net.Conn { return remoteConn{c} }, passed, target, field)
	}
	if _, err := table.Set(t.Context(), false); err != nil {
		t.Fatal(err)
	}
	if a := ask(false, "/kv/b/k", "X-Nothing: 1"); a.status != 200 {
		t.Errorf("open: %d %s", a.status, a.body)
	}
	if a := ask(false, "/tokens", adminHeader); a.status != 403 {
		t.Errorf("the tokens of an open cluster: %d %s", a.status, a.body)
	}
	for path, needsHTTPS := range map[string]bool{
		"/node/n2/repairs": false, "/node/n2/tokens": true, "/node/n2/access?x": true, "/node/n2/tokens/st_1": true,
		"/node/n2/v1/tokens": true,
	} {
		if a := ask(false, path, adminHeader); strings.Contains(a.body, "https_required") != needsHTTPS {
			t.Errorf("%s: got %d %s, want HTTPS to be required: %t", path, a.status, a.body, needsHTTPS)
		}
	}
	table.requireTokens()
	if a := ask(false, "/kv/b/k?n=2", adminHeader); a.status != 403 || !strings.Contains(a.body, "https://starling/v1/kv/b/k?n=2") {
		t.Errorf("closed: %d %s", a.status, a.body)
	}
	if a := ask(true, "/kv/b/k", adminHeader); a.status != 200 {
		t.Errorf("forwarded by another node: %d %s", a.status, a.body)
	}
	if a := from(func(c net.Conn) net.Conn { return sameHostConn{remoteConn{c}} }, false, "/kv/b/k", adminHeader); a.status != 200 {
		t.Errorf("from the node's own machine: %d %s", a.status, a.body)
	}
	if a := ask(false, "/readyz?verbose", adminHeader); a.status != 503 || a.body != "not ready\n" {
		t.Errorf("/readyz without HTTPS: %d %s", a.status, a.body)
	}
	shown, hidden := ask(true, "/ok-to-stop", adminHeader), ask(false, "/ok-to-stop", "")
	if shown.status != hidden.status || !strings.Contains(shown.body, `"node"`) || strings.Contains(hidden.body, `"node"`) {
		t.Errorf("/ok-to-stop with a token: %d %s; without: %d %s", shown.status, shown.body, hidden.status, hidden.body)
	}
}

func TestTokenRequests(t *testing.T) {
	table := new(fakeAccess)
	n := startServer(t, new(fakeKV), withAccess(table))
	a := n.do("POST", "/tokens", tokenBody, adminHeader)
	for _, want := range []string{
		`"token":"st_`, `"role":"write"`, `"buckets":["carts"]`, `"rate":100`, `"until":"`, `"known":["n1"]`, `"unheard":["n2"]`,
	} {
		if a.status != 200 || !strings.Contains(a.body, want) {
			t.Errorf("created: %d %s, want %s", a.status, a.body, want)
		}
	}
	for body, wantText := range map[string]string{
		`{}`: "use read, write", `{"role": "king"}`: "use read, write", `{"role": "read", "bucket": "b"}`: "send JSON such as",
		`{"role": "read", "buckets": ["a/b"]}`: "letters, digits", `{"role": "read", "ttl": "1"} x`: "unexpected data", "": "the body is empty",
	} {
		a := n.do("POST", "/tokens", body, adminHeader, "Content-Length: "+strconv.Itoa(len(body)))
		if a.status != 400 || !strings.Contains(a.body, wantText) {
			t.Errorf("%s: %d %s, want %s", body, a.status, a.body, wantText)
		}
	}
	if a := n.do("DELETE", "/tokens/st_ffffffff", "", adminHeader); a.status != 404 {
		t.Errorf("revoking an unknown token: %d %s", a.status, a.body)
	}
	if a := n.do("DELETE", "/tokens/x", "", adminHeader); a.status != 400 {
		t.Errorf("revoking an invalid name: %d %s", a.status, a.body)
	}
	table.refused = fmt.Errorf("%w: upgrade n2 first", access.ErrRefused)
	if a := n.do("POST", "/tokens", tokenBody, adminHeader); a.status != 409 || !strings.Contains(a.body, "upgrade n2 first") {
		t.Errorf("refused: %d %s", a.status, a.body)
	}
	if a := n.do("PUT", "/access", "{}", adminHeader); a.status != 400 {
		t.Errorf("without the field closed: %d %s", a.status, a.body)
	}
}

// If the other node receives a forwarded write but does not respond, the write may have been applied.
func TestForwardedWriteWithoutResponseIsUnknown(t *testing.T) {
	var peer sync.WaitGroup
	defer peer.Wait()
	n := startServer(t, new(fakeKV), func(o *Options) {
		o.Reach = func(context.Context, string) (net.Conn, error) {
			near, far := net.Pipe()
			peer.Go(func() {
				defer far.Close()
				if r, err := http.ReadRequest(bufio.NewReader(far)); err == nil {
					_ = r.Body.Close() // reads the rest of the request
				}
			})
			return near, nil
		}
	})
	a := do(t, n.admin, "PUT", "/node/n2/log-level", `{"level":"debug"}`)
	if a.status != 502 || !strings.Contains(a.body, `"outcome":"unknown"`) {
		t.Errorf("%d %s", a.status, a.body)
	}
}

// A request is forwarded to another node at most once, because each hop would hold a connection to the next.
func TestForwardingIsNotChained(t *testing.T) {
	n := startServer(t, new(fakeKV), func(o *Options) {
		o.Reach = func(context.Context, string) (net.Conn, error) {
			t.Error("the request was forwarded")
			return nil, net.ErrClosed
		}
	})
	if a := do(t, n.admin, "GET", "/node/n1/node/n1/livez", ""); a.status != 400 || !strings.Contains(a.body, "forwarded only once") {
		t.Errorf("%d %s", a.status, a.body)
	}
}
