package client

import (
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
)

// Config are the choices of a [Client]. What is zero has a default.
type Config struct {
	// Attempts bounds how often one request is tried, over all endpoints; 8 if 0.
	Attempts int
	// OnRetry is told of every failed attempt that another one follows. It may
	// be called by several goroutines at once.
	OnRetry func(err error)
	// Roots are what nodes are trusted by, as starling ca prints them, and have the client
	// speak HTTPS alone. Default: endpoints of https are trusted by the authorities of the
	// system.
	Roots *x509.CertPool
	// Token is the access token that requests show, as starling token create prints it.
	// [Client.SetToken] changes it. To an endpoint of http on another machine it is shown only
	// if that asks for one: a closed cluster takes none there, but a proxy may hide the rest of
	// the way. Who could pose as the endpoint can ask too: give Roots, or endpoints of https,
	// where that matters. Default: none.
	Token string
	// Transport carries the requests; if nil, one of the client's own.
	Transport http.RoundTripper
	// Discovery says whether the client learns of nodes that it was not given.
	// It does if nothing is said, Transport is nil, and no endpoint is of https unless
	// Roots are given.
	Discovery Discovery
	// Now is the clock, and Random 64 random bits, for write ids and jitter.
	Now    func() time.Time
	Random func() uint64
}

// Discovery says whether a client learns of nodes that it was not given.
type Discovery string

// The choices of discovery.
const (
	// DiscoveryOn is for clients with a [Config.Transport]. That must lead to the
	// host of the URL: an address is checked before its first use, but only a
	// transport of the client's own does so for every connection.
	DiscoveryOn Discovery = "on"
	// DiscoveryOff keeps a client to the endpoints that it is given.
	DiscoveryOff Discovery = "off"
)

// The schemes of endpoints.
const (
	schemePlain  = "http"
	schemeSecure = "https"
)

const (
	defaultAttempts = 8
	dialTimeout     = 3 * time.Second
	idleTimeout     = 90 * time.Second
	idlePerHost     = 64
)

// Client speaks to a cluster. It is safe for concurrent use.
type Client struct {
	cfg       Config
	pool      *pool
	http      *http.Client
	names     *dialer
	scheme    string // of endpoints that the cluster tells of
	discovery rounds
	token     *bearer.Token
}

// New returns a client of the cluster of which endpoints are some nodes, each as
// host:port, http://host:port or https://host:port. Names are looked up again for every new
// connection. Close the client to free its connections and to end its discovery.
func New(endpoints []string, c Config) (*Client, error) {
	if len(endpoints) == 0 {
		return nil, errors.New("no endpoint is given: name at least one node, as host:port")
	}
	if c.Roots != nil && c.Transport != nil {
		return nil, errors.New("roots and a transport are both given: have the transport trust the nodes")
	}
	given := make([]*endpoint, len(endpoints))
	for i, s := range endpoints {
		base, err := c.parse(s)
		if err != nil {
			return nil, err
		}
		given[i] = &endpoint{base: base}
	}
	scheme := schemePlain
	if slices.ContainsFunc(given, func(e *endpoint) bool { return e.base.Scheme == schemeSecure }) {
		scheme = schemeSecure // who asks for it must not get to a node without
	}
	discover, err := c.discovers(scheme)
	if err != nil {
		return nil, err
	}
	c = c.withDefaults()
	token := new(bearer.Token)
	token.Set(c.Token)
	names := newDialer(c.Roots, token)
	if c.Transport == nil {
		c.Transport = newTransport(names)
	}
	stay := func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	cl := &Client{
		cfg: c, pool: newPool(given), names: names, scheme: scheme, token: token,
		http: &http.Client{Transport: c.Transport, CheckRedirect: stay},
	}
	if discover {
		cl.startDiscovery()
	}
	return cl, nil
}

// parse reads an endpoint, which is of https if the client has roots.
func (c Config) parse(s string) (*url.URL, error) {
	base, err := ParseEndpoint(s)
	switch {
	case err != nil || c.Roots == nil || base.Scheme == schemeSecure:
		return base, err
	case strings.Contains(s, "://"):
		return nil, fmt.Errorf("endpoint %q: with roots the client speaks HTTPS alone: write %s://%s", s, schemeSecure, base.Host)
	}
	base.Scheme = schemeSecure
	return base, nil
}

// discovers reports whether a client of endpoints of that scheme learns of others. What
// answers by https may be a proxy, unless the program knows what nodes are trusted by.
func (c Config) discovers(scheme string) (bool, error) {
	switch c.Discovery {
	case DiscoveryOff, DiscoveryOn:
		return c.Discovery == DiscoveryOn, nil
	case "":
		return c.Transport == nil && (scheme == schemePlain || c.Roots != nil), nil
	}
	return false, fmt.Errorf("discovery %q: choose %q or %q", c.Discovery, DiscoveryOn, DiscoveryOff)
}

// Close ends discovery and frees idle connections. Requests under way end by their
// own deadlines.
func (c *Client) Close() {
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
		Proxy:               proxy,
		DialContext:         d.DialContext,
		DialTLSContext:      d.DialTLSContext,
		TLSClientConfig:     d.tls, // through a proxy
		TLSHandshakeTimeout: dialTimeout,
		IdleConnTimeout:     idleTimeout,
		MaxIdleConnsPerHost: idlePerHost,
		DisableCompression:  true, // values are handed out as they are stored
	}
}
