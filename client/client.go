package client

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/auth/bearer"
	"github.com/starling-kv/starling/internal/base/writeclock"
)

// Config configures a [Client]. The zero value of each field selects its default.
type Config struct {
	// Attempts is the maximum number of attempts for one request, across all endpoints. The default is 8.
	// A write gets one more if its first attempt succeeds while a retry is still in doubt.
	Attempts int
	// OnRetry, if set, is called with the error of every failed attempt that will be retried. It may be
	// called concurrently.
	OnRetry func(err error)
	// Roots holds the cluster's CA certificate, which "starling ca" prints. If it is set, the client uses
	// only HTTPS and trusts only these roots. By default, https endpoints are verified with the system's
	// roots.
	Roots *x509.CertPool
	// Token is the access token to send with requests, as printed by "starling token create".
	// [Client.SetToken] changes it later.
	//
	// Over plain HTTP to another machine, requests are sent without the token. To authenticate there, set Roots
	// or use https endpoints.
	Token string
	// AllowTokenOverHTTP sends the token to the hosts of the given endpoints even over plain HTTP, where anyone on the
	// network can read it. It is meant for a proxy on a trusted network. Other discovered nodes never get it that way.
	AllowTokenOverHTTP bool
	// Transport sends the HTTP requests. If it is nil, the client creates its own, and sends small concurrent requests
	// over one shared connection to each node, which is much faster. It cannot be combined with Roots.
	Transport http.RoundTripper
	// Discovery controls whether the client uses nodes other than the given endpoints. By default, discovery
	// is on unless Transport is set, or an endpoint uses https and Roots is not set.
	Discovery Discovery
	// DisableSteering makes the client wait for a silent node until an attempt times out. By default it avoids
	// such a node, hedges late reads, and retries a small write at another endpoint after about a second.
	DisableSteering bool
	// Now returns the current time, and Random returns 64 random bits. They are used for write ids and for
	// retry delays, and default to the system's clock and a random source. Write ids follow the cluster's
	// time if Now disagrees with it.
	Now    func() time.Time
	Random func() uint64
}

// Discovery controls whether a client finds and uses nodes other than the endpoints that it was given.
type Discovery string

// The settings for [Config.Discovery].
const (
	// DiscoveryOn lets the client find and use other nodes, even where discovery is off by default.
	//
	// A custom [Config.Transport] must then connect to the host named in each URL. With such a transport, the
	// client checks the identity of a discovered node only once, and not on every new connection.
	DiscoveryOn Discovery = "on"
	// DiscoveryOff restricts the client to the endpoints that it was given.
	DiscoveryOff Discovery = "off"
)

// The URL schemes of endpoints.
const (
	schemePlain  = "http"
	schemeSecure = "https"
)

const (
	defaultAttempts = 8
	dialTimeout     = 3 * time.Second
	idleTimeout     = 90 * time.Second
	idlePerHost     = 1024 // a burst of that many concurrent requests finds its connections again
)

// Client sends requests to a cluster. It is safe for concurrent use.
type Client struct {
	cfg       Config
	pool      *pool
	http      *http.Client
	dialer    *dialer
	scheme    string // URL scheme for discovered endpoints
	discovery discoveryState
	prober    prober
	token     *bearer.Token
	clock     *writeclock.Clock

	hasOwnTransport   bool        // whether [Config.Transport] was nil, so that connections may be shared
	ordinaryReadsLeft bucketHints // how many of a bucket's next reads avoid the shared connections
}

// New returns a client for the cluster that the endpoints belong to. Each endpoint is the address of a node,
// in the form host:port, http://host:port or https://host:port. Host names are resolved again for every new
// connection. The URL of a proxy may have a path, as in https://example.com/db.
//
// Call [Client.Close] to release the client's connections and stop discovery.
func New(endpoints []string, c Config) (*Client, error) {
	if len(endpoints) == 0 {
		return nil, errors.New("no endpoints given: name at least one node, as host:port")
	}
	if c.Roots != nil && c.Transport != nil {
		return nil, errors.New("both Roots and Transport are set: configure the roots in the transport instead")
	}
	given, token := make([]*endpoint, len(endpoints)), new(bearer.Token)
	for i, s := range endpoints {
		base, err := c.parseEndpoint(s)
		if err != nil {
			return nil, err
		}
		given[i] = &endpoint{base: base}
		if c.AllowTokenOverHTTP {
			token.PlainHosts = append(token.PlainHosts, base.Hostname())
		}
	}
	scheme := schemePlain
	if slices.ContainsFunc(given, func(e *endpoint) bool { return e.base.Scheme == schemeSecure }) {
		scheme = schemeSecure // if any given endpoint uses HTTPS, discovered nodes must use it too
	}
	discover, err := c.discoveryEnabled(scheme)
	if err != nil {
		return nil, err
	}
	c = c.withDefaults()
	token.Set(c.Token)
	d := newDialer(c.Roots, token)
	hasOwnTransport := c.Transport == nil
	if hasOwnTransport {
		c.Transport = newTransport(d)
	}
	noRedirect := func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	closing, cancel := context.WithCancel(context.Background())
	cl := &Client{
		cfg: c, pool: newPool(given), dialer: d, scheme: scheme, token: token, clock: writeclock.New(c.Now),
		http: &http.Client{Transport: c.Transport, CheckRedirect: noRedirect}, prober: prober{closing: closing, cancel: cancel},
		hasOwnTransport: hasOwnTransport,
	}
	if discover {
		cl.startDiscovery()
	}
	return cl, nil
}

// parseEndpoint parses an endpoint. If Roots is set, the scheme defaults to https, and http is an error.
func (c Config) parseEndpoint(s string) (*url.URL, error) {
	base, err := parsePrefixedEndpoint(s)
	switch {
	case err != nil || c.Roots == nil || base.Scheme == schemeSecure:
		return base, err
	case strings.Contains(s, "://"):
		return nil, fmt.Errorf("endpoint %q: the client uses only HTTPS when Roots is set: write %s://%s", s, schemeSecure, base.Host)
	}
	base.Scheme = schemeSecure
	return base, nil
}

// discoveryEnabled reports whether a client whose endpoints use the given scheme discovers other nodes.
// Without Roots, an https endpoint may be a proxy, so discovery is then off by default.
func (c Config) discoveryEnabled(scheme string) (bool, error) {
	switch c.Discovery {
	case DiscoveryOff, DiscoveryOn:
		return c.Discovery == DiscoveryOn, nil
	case "":
		return c.Transport == nil && (scheme == schemePlain || c.Roots != nil), nil
	}
	return false, fmt.Errorf("discovery %q: choose %q or %q", c.Discovery, DiscoveryOn, DiscoveryOff)
}

// Close stops discovery and probes, and closes idle connections. Requests in progress continue until they
// finish or time out, and a shared connection closes after its last one.
func (c *Client) Close() {
	c.stopProbes()
	c.stopDiscovery()
	c.http.CloseIdleConnections()
}

func (c Config) withDefaults() Config {
	if c.Attempts == 0 {
		c.Attempts = defaultAttempts
	}
	if c.OnRetry == nil {
		c.OnRetry = func(error) {}
	}
	if c.Now == nil {
		c.Now = time.Now
	}
	if c.Random == nil {
		c.Random = rand.Uint64
	}
	return c
}

func newTransport(d *dialer) *http.Transport {
	return &http.Transport{
		Proxy:               proxyFor,
		DialContext:         d.DialContext,
		DialTLSContext:      d.DialTLSContext,
		TLSClientConfig:     d.tls, // applies only to connections through a proxy; direct TLS connections use DialTLSContext
		TLSHandshakeTimeout: dialTimeout,
		IdleConnTimeout:     idleTimeout,
		MaxIdleConnsPerHost: idlePerHost,
		DisableCompression:  true, // return values exactly as they are stored
	}
}

// SetToken sets the access token for later requests. With an empty token, requests are sent without one.
func (c *Client) SetToken(token string) { c.token.Set(token) }

// SetRoots replaces [Config.Roots] for new HTTPS connections, as a rotation of the cluster secret requires. It does not affect
// connections through an HTTP proxy or a custom [Config.Transport]. A nil pool restores Config.Roots.
func (c *Client) SetRoots(roots *x509.CertPool) { c.dialer.roots.Store(roots) }
