package admincmd

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os/exec"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/console"
)

// ConsoleCmd implements starling console.
type ConsoleCmd struct {
	base.ClusterFlags

	Port      uint16 `placeholder:"PORT" help:"Local port for the console. Default: any free port."`
	NoBrowser bool   `help:"Print the address without opening a browser."`
}

// Help returns the long description that --help prints for the command.
func (*ConsoleCmd) Help() string {
	return `The console shows the cluster's health and load, where a key is stored, keys with siblings,
and repairs. This command serves it to browsers on this machine only, and forwards its
requests to a node with the token or secret that you gave. If that node goes down, the
command switches to another one. Press Ctrl-C to stop.

Examples:
  starling console
  starling console --endpoint 192.0.2.1:8701 --secret-file /etc/starling/secret`
}

// Run serves the console until ctx is done.
func (c *ConsoleCmd) Run(ctx context.Context, env *base.Env) error {
	passage, err := c.newTransport(ctx)
	if err != nil {
		return err
	}
	ln, err := new(net.ListenConfig).Listen(ctx, "tcp", net.JoinHostPort("127.0.0.1", strconv.Itoa(int(c.Port))))
	if err != nil {
		return fmt.Errorf("%w: choose another --port", err)
	}
	d := newConsoleHandler(passage)
	at := "http://" + ln.Addr().String()
	base.Printf(env.Stdout, "%s%s\n", at, d.pageURL())
	base.Printf(env.Stderr, "Press Ctrl-C to stop the console. Anyone with this address has the same access as this command.\n")
	if !c.NoBrowser {
		openBrowser(ctx, env.Getenv, at+d.oneTimePath)
	}
	server := &http.Server{Handler: d, ReadHeaderTimeout: base.RequestTimeout, BaseContext: func(net.Listener) context.Context { return ctx }}
	defer context.AfterFunc(ctx, func() { _ = server.Close() })()
	if err := server.Serve(ln); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// consoleKeyPrefix tells the page that a key is valid only while this command runs, so that the browser's tabs may share it.
const consoleKeyPrefix = "console-"

// consoleHandler proxies the console's requests to a node. It requires a random key that only the console
// page knows, because every local user and every web page in a local browser can reach the port.
type consoleHandler struct {
	key string
	// oneTimePath is a URL path that redirects, only once, to the console page's URL with the access key. The
	// browser is started with this path instead of that URL, because other users can read a process's
	// arguments.
	oneTimePath string
	opened      atomic.Bool
	proxy       httputil.ReverseProxy
}

func newConsoleHandler(p *adminTransport) *consoleHandler {
	return &consoleHandler{key: consoleKeyPrefix + rand.Text(), oneTimePath: "/open/" + rand.Text(), proxy: httputil.ReverseProxy{
		Transport: p, Rewrite: stripBrowserHeaders,
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			writeError(w, http.StatusBadGateway, kv.Error{Code: schema.CodeUnreached, Message: err.Error()})
		},
	}}
}

// pageURL returns the path of the console page. The console's access key is in the URL fragment, which
// browsers never send to a server.
func (d *consoleHandler) pageURL() string { return "/#token=" + d.key }

// ServeHTTP implements [http.Handler].
func (d *consoleHandler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	isPage := r.Method == http.MethodGet && (r.URL.Path == "/" || strings.HasPrefix(r.URL.Path, console.Path))
	switch {
	case r.URL.Path == d.oneTimePath && d.opened.CompareAndSwap(false, true):
		http.Redirect(w, r, d.pageURL(), http.StatusSeeOther)
	case isPage || subtle.ConstantTimeCompare([]byte(r.Header.Get("Authorization")), []byte("Bearer "+d.key)) == 1:
		d.proxy.ServeHTTP(w, r)
	default:
		w.Header().Set("WWW-Authenticate", `Bearer realm="starling console"`) // the page then does not ask for an access token
		writeError(w, http.StatusUnauthorized, kv.Error{
			Code: kv.CodeNoAccess, Message: "missing or wrong console key: open the address that starling console printed",
		})
	}
}

func writeError(w http.ResponseWriter, status int, e kv.Error) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	if b, err := json.Marshal(e); err == nil {
		_, _ = w.Write(b) // fails only if the browser has disconnected
	}
}

// stripBrowserHeaders removes cookies, the origin and other browser headers from a proxied request. They are
// not needed, because the access key has already proved that the console page sent the request.
func stripBrowserHeaders(r *httputil.ProxyRequest) {
	fields := make(http.Header)
	for name, values := range r.In.Header {
		switch name {
		case "Accept", "Content-Type", "Content-Encoding", "If-Match", "If-None-Match":
			fields[name] = values
		default:
			if strings.HasPrefix(name, "X-Starling-") {
				fields[name] = values
			}
		}
	}
	r.Out.Header, r.Out.Host = fields, ""
}

// adminTransport sends requests to the admin port of one node, and fails over to another node when that one
// is down. It implements [http.RoundTripper].
type adminTransport struct {
	loadCaller func() base.Caller
	members    []schema.Node
	target     atomic.Pointer[url.URL]

	mu        sync.Mutex
	client    *http.Client // the caller's client, from which transport was made
	transport http.RoundTripper
}

func (c *ConsoleCmd) newTransport(ctx context.Context) (*adminTransport, error) {
	known, err := c.FetchCluster(ctx)
	if err != nil {
		return nil, err
	}
	first := base.FindAnyAdminEndpoint(ctx, known)
	if first.Err != nil {
		return nil, first.Err
	}
	at, err := url.Parse(first.URL)
	p := &adminTransport{loadCaller: func() base.Caller { return base.CallerFrom(ctx) }, members: known.Nodes}
	p.target.Store(at)
	return p, err
}

// selectTransport returns a transport like that of client which reuses connections, because the page polls every few seconds.
// The client changes with the command's credentials.
func (p *adminTransport) selectTransport(client *http.Client) http.RoundTripper {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.client == client {
		return p.transport
	}
	p.client, p.transport = client, client.Transport
	if t, ok := p.transport.(*http.Transport); ok {
		t = t.Clone()
		t.DisableKeepAlives, t.IdleConnTimeout = false, time.Minute
		p.transport = t
	}
	return p.transport
}

// RoundTrip implements [http.RoundTripper].
func (p *adminTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	at := p.target.Load()
	response, err := p.sendTo(r, at)
	if err == nil || r.Context().Err() != nil {
		return response, err
	}
	next := p.failOver(r.Context(), at)
	if next == nil || r.Method != http.MethodGet { // never repeat a request that may have had an effect
		return nil, base.NoResponseError(r.Context(), at.String(), err)
	}
	return p.sendTo(r, next)
}

func (p *adminTransport) sendTo(r *http.Request, at *url.URL) (*http.Response, error) {
	r = r.Clone(r.Context())
	r.URL.Scheme, r.URL.Host = at.Scheme, at.Host
	caller := p.loadCaller()
	return caller.Bearer.Do(p.selectTransport(caller.HTTPClient).RoundTrip, r)
}

// failOver switches to the admin port of any reachable member. The argument failed is the URL at which a
// request just failed. It returns the new URL, or nil if no member is reachable.
func (p *adminTransport) failOver(ctx context.Context, failed *url.URL) *url.URL {
	if now := p.target.Load(); now != failed {
		return now // another request has already failed over
	}
	for _, n := range p.members {
		o := base.ResolveAdminEndpoint(ctx, n)
		if o.Err != nil {
			continue
		}
		if at, err := url.Parse(o.URL); err == nil {
			p.target.Store(at)
			return at
		}
	}
	return nil
}

// openBrowser opens a page in the user's browser if there is a desktop. It ignores failures, because the
// address is printed as well.
func openBrowser(ctx context.Context, getenv func(string) string, page string) {
	var command []string
	switch {
	case runtime.GOOS == "darwin":
		command = []string{"open", page}
	case runtime.GOOS == "windows":
		command = []string{"rundll32", "url.dll,FileProtocolHandler", page}
	case getenv("DISPLAY")+getenv("WAYLAND_DISPLAY") != "":
		command = []string{"xdg-open", page}
	default:
		return
	}
	browser := exec.CommandContext(context.WithoutCancel(ctx), command[0], command[1:]...) //nolint:gosec // a fixed program
	if browser.Start() == nil {
		_ = browser.Process.Release() // the browser outlives this command
	}
}
