package bench

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/valyala/fasthttp"
)

// HTTP configures connections to Starling's HTTP API. The benchmark's two reference servers (package
// skeleton) implement a subset of that API.
type HTTP struct {
	Endpoints []string // http://host:port or https://host:port; connections are assigned round-robin
	// Roots holds the CAs that are trusted for HTTPS. The default is the system's roots.
	Roots *x509.CertPool
	// Token is the access token sent with each request, if any.
	Token  string
	Bucket string
	// Query is sent with every request, for parameters such as n, r, w and sync. WriteQuery is added for
	// writes.
	Query, WriteQuery url.Values
	Timeout           time.Duration // timeout of one request
	// WriteID, if set, returns a new ID for the next write, which is sent as a first attempt.
	WriteID func() string
	// Headers lists additional headers for GET and PUT requests, each as "Name: value".
	Headers []string
}

const (
	headerContext  = "X-Starling-Context"
	headerSiblings = "X-Starling-Siblings"
	headerWriteID  = "X-Starling-Write-Id"

	statusSiblings = fasthttp.StatusMultipleChoices
)

// Dial opens the i-th connection of a benchmark run. It is a [Dial] function.
func (h *HTTP) Dial(ctx context.Context, i int) (Conn, error) {
	c, err := h.openConn(ctx, i)
	if err != nil {
		return nil, err
	}
	return c, nil
}

// FetchDate returns the Date header of the i-th endpoint.
func (h *HTTP) FetchDate(ctx context.Context, i int) (string, error) {
	c, err := h.openConn(ctx, i)
	if err != nil {
		return "", err
	}
	c.out = append(c.out[:0], "GET /livez"+c.readSuffix+"\r\n"...)
	_, err = c.roundTrip()
	return string(c.response.Header.Peek(fasthttp.HeaderDate)), errors.Join(err, c.Close())
}

func (h *HTTP) openConn(ctx context.Context, i int) (*httpConn, error) {
	endpoint := h.Endpoints[i%len(h.Endpoints)]
	u, err := url.Parse(endpoint)
	if err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Host == "" {
		return nil, fmt.Errorf("endpoint %q: write it as http://host:port", endpoint)
	}
	nc, err := (&net.Dialer{Timeout: h.Timeout}).DialContext(ctx, "tcp", u.Host)
	if err == nil && u.Scheme == "https" {
		nc, err = h.handshakeTLS(ctx, nc, u.Hostname())
	}
	if err != nil {
		return nil, err
	}
	c := &httpConn{
		HTTP: h, socket: newSocket(nc, h.Timeout), path: " /v1/kv/" + h.Bucket + "/",
		readSuffix: h.requestSuffix(u.Host, h.Query), writeSuffix: h.requestSuffix(u.Host, h.Query, h.WriteQuery),
	}
	return c, nil
}

func (h *HTTP) handshakeTLS(ctx context.Context, nc net.Conn, host string) (net.Conn, error) {
	secured := tls.Client(nc, &tls.Config{RootCAs: h.Roots, ServerName: host})
	ctx, cancel := context.WithTimeout(ctx, h.Timeout)
	defer cancel()
	if err := secured.HandshakeContext(ctx); err != nil {
		return nil, errors.Join(err, nc.Close())
	}
	return secured, nil
}

// requestSuffix returns the constant part of a request after the key: the query, the protocol version and the
// fixed headers.
func (h *HTTP) requestSuffix(host string, queries ...url.Values) string {
	var parts []string
	for _, q := range queries {
		if len(q) > 0 {
			parts = append(parts, q.Encode())
		}
	}
	query := strings.Join(parts, "&")
	if query != "" {
		query = "?" + query
	}
	line := query + " HTTP/1.1\r\nHost: " + host + "\r\n"
	if h.Token != "" {
		line += "Authorization: Bearer " + h.Token + "\r\n"
	}
	if len(h.Headers) > 0 {
		line += strings.Join(h.Headers, "\r\n") + "\r\n"
	}
	return line
}

// httpConn formats requests by hand and parses responses with fasthttp. It must be cheap, because the load
// generator shares the cores with the servers.
type httpConn struct {
	*HTTP
	socket

	path, readSuffix, writeSuffix string
	response                      fasthttp.Response
}

func (c *httpConn) Get(key []byte) (Reply, error) {
	c.startRequest("GET", key, c.readSuffix)
	c.out = append(c.out, "\r\n"...)
	status, err := c.roundTrip()
	switch {
	case err != nil:
		return Reply{}, err
	case status == fasthttp.StatusOK, status == statusSiblings, status == fasthttp.StatusNotFound:
		return c.buildReply(status != fasthttp.StatusNotFound), nil
	}
	return Reply{}, c.statusError(status)
}

func (c *httpConn) Put(key, value, token []byte) (Reply, error) {
	c.startRequest("PUT", key, c.writeSuffix)
	if len(token) > 0 {
		c.addHeader(headerContext, token)
	}
	if c.WriteID != nil {
		c.out = append(append(append(c.out, headerWriteID+": "...), c.WriteID()...), "\r\nX-Starling-Attempt: 1\r\n"...)
	}
	c.out = append(c.out, "Content-Length: "...)
	c.out = strconv.AppendInt(c.out, int64(len(value)), 10)
	c.out = append(append(c.out, "\r\n\r\n"...), value...)
	status, err := c.roundTrip()
	switch {
	case err != nil:
		return Reply{}, err
	case status == fasthttp.StatusNoContent, status == fasthttp.StatusOK:
		return c.buildReply(true), nil
	}
	return Reply{}, c.statusError(status)
}

func (c *httpConn) startRequest(method string, key []byte, tail string) {
	c.out = append(append(c.out[:0], method...), c.path...)
	c.out = append(append(c.out, key...), tail...)
}

func (c *httpConn) addHeader(name string, value []byte) {
	c.out = append(append(c.out, name...), ": "...)
	c.out = append(append(c.out, value...), "\r\n"...)
}

var errClosing = errors.New("the server closed the connection")

func (c *httpConn) roundTrip() (status int, err error) {
	if err := c.send(); err != nil {
		return 0, err
	}
	if err := c.response.ReadLimitBody(c.in, maxResponse); err != nil {
		return 0, err
	}
	if c.response.ConnectionClose() {
		return 0, fmt.Errorf("%w after status %d", errClosing, c.response.StatusCode())
	}
	return c.response.StatusCode(), nil
}

func (c *httpConn) buildReply(found bool) Reply {
	a := Reply{Found: found, Siblings: 1, Token: c.response.Header.Peek(headerContext), Value: c.response.Body()}
	if s := c.response.Header.Peek(headerSiblings); len(s) > 0 {
		a.Siblings, _ = strconv.Atoi(string(s)) // cannot fail, because Starling always sends a number in this header
	}
	return a
}

// statusError returns an error with the response's status and the error code in its body.
func (c *httpConn) statusError(status int) error {
	text := strconv.Itoa(status)
	if code := errorCode(c.response.Body()); code != "" {
		text += " " + code
	}
	return &StatusError{Status: text, maybeApplied: bytes.Contains(c.response.Body(), []byte(`"outcome":"unknown"`))}
}

func errorCode(body []byte) string {
	var doc struct {
		Code string `json:"code"`
	}
	_ = json.Unmarshal(body, &doc) // ignore a body that is not JSON, which some servers send with errors
	return doc.Code
}

// Routed is like [HTTP], but each connection reaches all nodes and picks the node for a request by its key.
type Routed struct {
	HTTP

	// Node returns the index in Endpoints of the node for a key.
	Node func(key []byte) int
}

// Dial opens one socket to every node. It is a [Dial] function.
func (r *Routed) Dial(ctx context.Context, _ int) (Conn, error) {
	c := &routedConn{node: r.Node}
	for i := range r.Endpoints {
		conn, err := r.HTTP.Dial(ctx, i)
		if err != nil {
			return nil, errors.Join(err, c.Close())
		}
		c.conns = append(c.conns, conn)
	}
	return c, nil
}

type routedConn struct {
	node  func(key []byte) int
	conns []Conn
}

func (c *routedConn) Get(key []byte) (Reply, error) { return c.conns[c.node(key)].Get(key) }

func (c *routedConn) Put(key, value, token []byte) (Reply, error) {
	return c.conns[c.node(key)].Put(key, value, token)
}

func (c *routedConn) Close() error {
	errs := make([]error, len(c.conns))
	for i, conn := range c.conns {
		errs[i] = conn.Close()
	}
	return errors.Join(errs...)
}

// Typed is like [HTTP], but its requests access counters, sets, hashes or sorted sets instead of plain
// values.
type Typed struct {
	HTTP

	// Request returns the request to send for a key. It is a GET if the body is empty, and a POST otherwise.
	Request func(key []byte) (path, body string)
}

// Dial opens the i-th connection of a benchmark run. It is a [Dial] function.
func (t *Typed) Dial(ctx context.Context, i int) (Conn, error) {
	conn, err := t.openConn(ctx, i)
	if err != nil {
		return nil, err
	}
	return &typedConn{conn, t.Request}, nil
}

type typedConn struct {
	*httpConn

	request func(key []byte) (path, body string)
}

func (c *typedConn) Get(key []byte) (Reply, error) { return c.sendRequest(key) }

func (c *typedConn) Put(key, _, _ []byte) (Reply, error) { return c.sendRequest(key) }

func (c *typedConn) sendRequest(key []byte) (Reply, error) {
	method := fasthttp.MethodPost
	path, body := c.request(key)
	if body == "" {
		method = fasthttp.MethodGet
	}
	c.out = fmt.Appendf(c.out[:0], "%s %s HTTP/1.1\r\nHost: %s\r\n", method, path, c.conn.RemoteAddr())
	c.out = fmt.Appendf(c.out, "Content-Length: %d\r\n\r\n%s", len(body), body)
	status, err := c.roundTrip()
	if err == nil && status != fasthttp.StatusOK {
		err = c.statusError(status)
	}
	return Reply{Found: true, Siblings: 1, Value: c.response.Body()}, err
}
