package client

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/http"
	"net/textproto"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unicode"

	"github.com/starling-kv/starling/kv"
)

// This file sends small requests on single keys over the shared connections of multiplex.go.

const (
	reopenPause  = time.Second // between two attempts to open an endpoint's shared connection
	refusalPause = time.Minute

	// After a response above largeResponse, the bucket's next ordinaryReads reads use ordinary connections.
	largeResponse = 60 << 10
	ordinaryReads = 16

	// maxRun is how many consecutive calls may go to one endpoint in order to be written together.
	maxRun = 32
)

var errInvalidMessage = errors.New("the response on the shared connection is not valid HTTP")

// bucketHints holds a number for each bucket, in a fixed amount of memory. Some buckets share a number, so it may affect only speed.
type bucketHints [256]atomic.Int64

func (h *bucketHints) find(bucket string) *atomic.Int64 {
	return &h[kv.Checksum([]byte(bucket))%uint64(len(h))]
}

// sharing is the state of one endpoint's shared connection.
type sharing struct {
	current atomic.Pointer[sharedConn] // the newest connection, which may be retired

	mu        sync.Mutex
	isWanted  bool // whether any request could have used a shared connection
	isOpening bool
	notBefore time.Time // the earliest time for opening the next one
}

func (s *sharing) retire() {
	if conn := s.current.Load(); conn != nil {
		conn.retire()
	}
}

// hasRoomInNextWrite reports whether requests are about to be written, and another one should join them.
func (s *sharing) hasRoomInNextWrite() bool {
	conn := s.current.Load()
	if conn == nil {
		return false
	}
	queued := conn.queuedCalls.Load()
	return queued > 0 && queued < maxRun
}

// claimOpening reports whether the caller should open a connection now. The first request opens none, because it may be the only one.
func (s *sharing) claimOpening(now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if conn := s.current.Load(); !s.isWanted || s.isOpening || now.Before(s.notBefore) || conn != nil && conn.isUsable() {
		s.isWanted = true
		return false
	}
	s.isOpening = true
	return true
}

// finishOpening records the result of an attempt to open a connection.
func (s *sharing) finishOpening(conn *sharedConn, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.current.Store(conn)
	s.isOpening, s.notBefore = false, time.Now().Add(reopenPause)
	if errors.Is(err, errNotShared) {
		s.notBefore = time.Now().Add(refusalPause)
	}
}

// runSharedConn opens a shared connection to e, and serves it until it ends. The end of ctx retires it. It does not refer to the
// [Client], which can therefore be garbage-collected without [Client.Close].
func runSharedConn(ctx context.Context, d *dialer, e *endpoint) {
	conn, err := dialForSharing(e.withExpectedNode(ctx), d, e)
	if err != nil {
		e.sharing.finishOpening(nil, err)
		return
	}
	e.sharing.serve(ctx, conn)
}

// serve makes conn the current shared connection, if the other side agrees. It closes conn before it returns.
func (s *sharing) serve(ctx context.Context, conn net.Conn) {
	defer conn.Close() //nolint:errcheck // all calls have ended
	shared, err := exchangeGreetings(ctx, conn)
	if s.finishOpening(shared, err); err == nil {
		defer context.AfterFunc(ctx, shared.retire)()
		shared.run()
	}
}

// dialForSharing connects to e. It returns errNotShared if ordinary requests would go through a proxy, or if only net/http knows how
// to write the host: with an IPv6 zone, or as an international name.
func dialForSharing(ctx context.Context, d *dialer, e *endpoint) (net.Conn, error) {
	proxy, err := proxyFor((&http.Request{URL: e.base}).WithContext(ctx))
	isSpecial := strings.ContainsFunc(e.base.Host, func(r rune) bool { return r == '%' || r > unicode.MaxASCII })
	if proxy != nil || err != nil || e.base.Path != "" || isSpecial {
		return nil, errNotShared
	}
	if e.base.Scheme == schemeSecure {
		return d.DialTLSContext(ctx, "tcp", net.JoinHostPort(e.base.Hostname(), cmp.Or(e.base.Port(), "443")))
	}
	return d.DialContext(ctx, "tcp", net.JoinHostPort(e.base.Hostname(), cmp.Or(e.base.Port(), "80")))
}

// mayShare reports whether req suits a shared connection. It counts req among the reads that follow a large response.
func (c *Client) mayShare(req *request) bool {
	if !c.hasOwnTransport || req.path != "" || len(req.body) > largeBody {
		return false
	}
	left := c.ordinaryReadsLeft.find(req.key.Bucket)
	return req.method != http.MethodGet || left.Load() <= 0 || left.Add(-1) < 0
}

// noteLargeResponse makes the next reads of the request's bucket use ordinary connections.
func (c *Client) noteLargeResponse(req *request) {
	if req.method == http.MethodGet && req.path == "" {
		c.ordinaryReadsLeft.find(req.key.Bucket).Store(ordinaryReads)
	}
}

// sendShared sends req over the shared connection to e. If it returns errNotShared, nothing was applied, and the attempt must continue
// on an ordinary connection.
func (c *Client) sendShared(ctx context.Context, e *endpoint, req *request, now time.Time) (response, error) {
	if !c.mayShare(req) {
		return response{}, errNotShared
	}
	token, isWithheld := c.token.FindHeader(e.base)
	if hasControlCharacter(token) || hasControlCharacter(req.header.get(headerSession)) {
		return response{}, errNotShared // net/http reports the error
	}
	conn, number, pending := e.sharing.current.Load(), uint32(0), newCall(now, req.timeout)
	if req.backup != nil {
		pending.lateAt = now.Add(req.flight.computeBackupDelay())
	}
	if conn != nil && ctx.Err() == nil {
		number = conn.start(pending, req.appendHead(make([]byte, 0, 512), e.base.Host, token), req.body, now)
	}
	if number == 0 {
		if c.prober.closing.Err() == nil && e.sharing.claimOpening(now) {
			go runSharedConn(c.prober.closing, c.dialer, e) //nolint:contextcheck // the connection outlives the request
		}
		return response{}, errNotShared
	}
	if err := awaitCall(ctx, pending, req.backup); err != nil {
		conn.abandon(number)
		return response{}, err
	}
	if errors.Is(pending.err, errNotShared) {
		c.noteLargeResponse(req)
	}
	if pending.err != nil {
		return response{}, pending.err
	}
	res, err := parseMessage(pending.head, pending.body, req.method)
	if isWithheld && res.status == http.StatusUnauthorized {
		return response{}, errNotShared // an ordinary request explains why the token was withheld
	}
	return res, err
}

// awaitCall waits until c has a result, and returns an error if ctx ends first. It arms the backup once the call is late.
func awaitCall(ctx context.Context, c *call, b *backup) error {
	for {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case hasEnded := <-c.events:
			if hasEnded {
				return nil
			}
			ctx = b.arm(ctx) //nolint:fatcontext // a call becomes late only once
		}
	}
}

// appendHead appends the request line and the header of a request on a key. token is the value for Authorization, if it is not empty.
func (r *request) appendHead(b []byte, host, token string) []byte {
	b = appendStrings(b, r.method, " "+apiPrefix+"/", cmp.Or(r.kind, kindValue), "/", r.key.Bucket, "/", Escape(r.key.Name))
	if len(r.query) > 0 {
		b = appendStrings(b, "?", r.query.Encode())
	}
	b = appendStrings(b, " HTTP/1.1\r\nHost: ", host)
	for _, f := range r.header {
		b = appendStrings(b, "\r\n", f.name, ": ", f.value)
	}
	if token != "" {
		b = appendStrings(b, "\r\nAuthorization: ", token)
	}
	if r.method == http.MethodPut || r.method == http.MethodPost || r.method == http.MethodPatch {
		b = strconv.AppendInt(append(b, "\r\nContent-Length: "...), int64(len(r.body)), 10)
	}
	return append(b, "\r\n\r\n"...)
}

func appendStrings(b []byte, parts ...string) []byte {
	for _, part := range parts {
		b = append(b, part...)
	}
	return b
}

// parseMessage parses the response to a request with the given method. head ends before the empty line.
func parseMessage(head string, body []byte, method string) (response, error) {
	const statusAt, statusEnd = len("HTTP/1.1 "), len("HTTP/1.1 200")
	line, rest, _ := strings.Cut(head, "\n")
	if len(line) < statusEnd || !strings.HasPrefix(line, "HTTP/1.") {
		return response{}, errInvalidMessage
	}
	status, err := strconv.Atoi(line[statusAt:statusEnd])
	res := response{status: status, header: make(header, 0, strings.Count(rest, "\n")+1), body: body}
	for line := range strings.Lines(rest) {
		name, value, _ := strings.Cut(line, ":")
		res.header = append(res.header, field{name, textproto.TrimString(value)})
	}
	if declared := res.header.get("Content-Length"); err == nil && declared != "" {
		res.length, err = strconv.ParseInt(declared, 10, 64)
	}
	if err != nil || method != http.MethodHead && res.length != int64(len(body)) {
		return response{}, errInvalidMessage
	}
	return res, nil
}
