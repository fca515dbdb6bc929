package main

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
	"sync/atomic"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/console"
)

type consoleCmd struct {
	reach

	Port      uint16 `placeholder:"PORT" help:"Port of this machine for the page. Default: a free one."`
	NoBrowser bool   `help:"Print the address, and open no browser."`
}

// Help is the detail below the flags.
func (*consoleCmd) Help() string {
	return `The page shows whether the cluster is well, its load, where a key lives, keys with
several values, and the repairs. This command serves it to browsers of this machine
alone, and passes what the page asks on to a node, with the token or the secret that the
command was given. If that node ends, another one takes its place. Ctrl-C ends it.

Examples:
  starling console
  starling console --endpoint 192.0.2.1:8701 --secret-file /etc/starling/secret`
}

// Run serves the page until ctx ends.
func (c *consoleCmd) Run(ctx context.Context, w *world) error {
	passage, err := c.passage(ctx)
	if err != nil {
		return err
	}
	ln, err := new(net.ListenConfig).Listen(ctx, "tcp", net.JoinHostPort("127.0.0.1", strconv.Itoa(int(c.Port))))
	if err != nil {
		return fmt.Errorf("%w: choose another --port", err)
	}
	d := newDoor(passage)
	at := "http://" + ln.Addr().String()
	sayf(w.stdout, "%s%s\n", at, d.entrance())
	sayf(w.stderr, "The page is there until Ctrl-C. Who has the address has the rights of this command.\n")
	if !c.NoBrowser {
		openBrowser(ctx, w.getenv, at+d.once)
	}
	server := &http.Server{Handler: d, ReadHeaderTimeout: lookTimeout, BaseContext: func(net.Listener) context.Context { return ctx }}
	defer context.AfterFunc(ctx, func() { _ = server.Close() })()
	if err := server.Serve(ln); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// door lets the page in, which shows a key that was made for it, and nobody else: all users and all
// web pages of this machine reach the port.
type door struct {
	key    string
	once   string // the path that leads to the page with its key, one time: other users see what a browser is started with
	opened atomic.Bool
	proxy  httputil.ReverseProxy
}

func newDoor(p *passage) *door {
	return &door{key: rand.Text(), once: "/open/" + rand.Text(), proxy: httputil.ReverseProxy{
		Transport: p, Rewrite: strip,
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			refuse(w, http.StatusBadGateway, kv.Error{Code: schema.CodeUnreached, Message: err.Error()})
		},
	}}
}

// entrance is the page with its key, which browsers send to nobody.
func (d *door) entrance() string { return "/#token=" + d.key }

// ServeHTTP implements [http.Handler].
func (d *door) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	isPage := r.Method == http.MethodGet && (r.URL.Path == "/" || strings.HasPrefix(r.URL.Path, console.Path))
	switch {
	case r.URL.Path == d.once && d.opened.CompareAndSwap(false, true):
		http.Redirect(w, r, d.entrance(), http.StatusSeeOther)
	case isPage || subtle.ConstantTimeCompare([]byte(r.Header.Get("Authorization")), []byte("Bearer "+d.key)) == 1:
		d.proxy.ServeHTTP(w, r)
	default:
		refuse(w, http.StatusUnauthorized, kv.Error{Code: kv.CodeNoAccess, Message: "open the address that starling console has printed"})
	}
}

func refuse(w http.ResponseWriter, status int, e kv.Error) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	if b, err := json.Marshal(e); err == nil {
		_, _ = w.Write(b) // its reader has gone, if anything
	}
}

// strip leaves of a request what a program would send: its key has shown that the page sent it.
func strip(r *httputil.ProxyRequest) {
	fields := make(http.Header)
	for name, values := range r.In.Header {
		switch name {
		case "Accept", "Content-Type", "Content-Encoding", "If-None-Match":
			fields[name] = values
		default:
			if strings.HasPrefix(name, "X-Starling-") {
				fields[name] = values
			}
		}
	}
	r.Out.Header, r.Out.Host = fields, ""
}

// passage takes requests to the operators' port of a node, and to that of another one when the first
// is gone. It implements [http.RoundTripper].
type passage struct {
	who       caller
	transport http.RoundTripper
	members   []schema.Node
	at        atomic.Pointer[url.URL]
}

func (c *consoleCmd) passage(ctx context.Context) (*passage, error) {
	known, err := c.cluster(ctx)
	if err != nil {
		return nil, err
	}
	first := admitted(ctx, known)
	if first.err != nil {
		return nil, first.err
	}
	at, err := url.Parse(first.url)
	who := callerOf(ctx)
	p := &passage{who: who, transport: who.client.Transport, members: known.Nodes}
	p.at.Store(at)
	if t, ok := p.transport.(*http.Transport); ok { // the page asks every few seconds
		t = t.Clone()
		t.DisableKeepAlives = false
		p.transport = t
	}
	return p, err
}

// RoundTrip implements [http.RoundTripper].
func (p *passage) RoundTrip(r *http.Request) (*http.Response, error) {
	at := p.at.Load()
	answer, err := p.send(r, at)
	if err == nil || r.Context().Err() != nil {
		return answer, err
	}
	next := p.another(r.Context(), at)
	if next == nil || r.Method != http.MethodGet { // what may have been done is not done again
		return nil, silent(r.Context(), at.String(), err)
	}
	return p.send(r, next)
}

func (p *passage) send(r *http.Request, at *url.URL) (*http.Response, error) {
	r = r.Clone(r.Context())
	r.URL.Scheme, r.URL.Host = at.Scheme, at.Host
	return p.who.shown.Do(p.transport.RoundTrip, r)
}

// another returns where a node takes operators from here that is not the one at failed, nil if none does.
func (p *passage) another(ctx context.Context, failed *url.URL) *url.URL {
	if now := p.at.Load(); now != failed {
		return now // another request has found it
	}
	for _, n := range p.members {
		o := direct(ctx, n)
		if o.err != nil {
			continue
		}
		if at, err := url.Parse(o.url); err == nil {
			p.at.Store(at)
			return at
		}
	}
	return nil
}

// openBrowser opens a page where there is a desktop. Nothing depends on it: the address is printed.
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
