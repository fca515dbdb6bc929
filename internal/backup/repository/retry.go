package repository

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/starling-kv/starling/internal/base/deadline"
)

const (
	// retryWindow is how long a request is retried after its first failure.
	retryWindow = 5 * time.Minute
	firstPause  = 500 * time.Millisecond
	maxPause    = 30 * time.Second
	// maxTimeouts is the number of timed-out attempts after which a request is given up.
	maxTimeouts = 2
	// slowRequest is how long a request to the object store may take before a progress message is shown.
	slowRequest = 10 * time.Second
)

// backoff decides whether and when a request to an object store is retried.
type backoff struct {
	since    time.Time // time of the first failure
	tries    int       // number of failed attempts
	timeouts int       // number of attempts that timed out
}

// nextDelay records a failed attempt, and returns the pause before the next one. again is false if the
// request should be given up.
func (p *backoff) nextDelay(now time.Time, err error) (pause time.Duration, again bool) {
	if p.tries == 0 {
		p.since = now
	}
	p.tries++
	if errors.Is(err, errTimeout) {
		p.timeouts++
	}
	if resp, _ := errors.AsType[minio.ErrorResponse](err); resp.Region != "" && p.tries == 1 {
		return 0, true // retry immediately: the error named the bucket's region, which the S3 client uses from now on
	}
	pause = min(firstPause<<min(p.tries-1, 10), maxPause)
	return pause, isTransient(err) && p.timeouts < maxTimeouts && now.Add(pause).Sub(p.since) <= retryWindow
}

// isTransient reports whether err is a temporary failure of the network or the store, so that a retry may
// succeed.
func isTransient(err error) bool {
	if resp, ok := errors.AsType[minio.ErrorResponse](err); ok {
		switch resp.StatusCode {
		case http.StatusRequestTimeout, http.StatusTooEarly, http.StatusTooManyRequests:
			return true
		case http.StatusNotImplemented, http.StatusInsufficientStorage:
			return false
		}
		return resp.StatusCode >= http.StatusInternalServerError ||
			slices.Contains([]string{"BadDigest", "IncompleteBody", "OperationAborted", "RequestTimeout"}, resp.Code)
	}
	if _, untrusted := errors.AsType[*tls.CertificateVerificationError](err); untrusted || errors.Is(err, http.ErrSchemeMismatch) {
		return false
	}
	if name, ok := errors.AsType[*net.DNSError](err); ok {
		return !name.IsNotFound
	}
	if broken, ok := errors.AsType[*net.OpError](err); ok {
		return broken.Op != "remote error" // a TLS alert: the store rejects the handshake
	}
	_, unanswered := errors.AsType[*url.Error](err)
	return unanswered || errors.Is(err, errTimeout) || errors.Is(err, io.ErrUnexpectedEOF)
}

// errUnavailable is wrapped by the errors of requests that were given up after transient failures.
var errUnavailable = errors.New("the same command may succeed later")

// withRetries runs a request to the object store, and retries it after transient failures. action describes
// the request in messages.
func (b *Bucket) withRetries(ctx context.Context, action string, call func() error) error {
	for p := (backoff{}); ; {
		late := time.AfterFunc(slowRequest, func() { b.onWait(fmt.Sprintf("waiting for the store %s to %s", b.host(), action)) })
		err := call()
		late.Stop()
		if err == nil {
			return nil
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		pause, again := p.nextDelay(time.Now(), err)
		switch {
		case !again && isTransient(err):
			return fmt.Errorf("%v: the store %s failed to %s in %d attempts: %w: %w",
				b, b.host(), action, p.tries, shortenError(err), errUnavailable)
		case !again:
			return b.explainError(action, err)
		case pause > 0:
			b.onWait(fmt.Sprintf("the store %s failed to %s: %v: retrying", b.host(), action, shortenError(err)))
		}
		if err := deadline.Sleep(ctx, pause); err != nil {
			return err
		}
	}
}

// shortenError adds the store's error code to err, and removes the request URL, which is long and repeats the
// store's name.
func shortenError(err error) error {
	if _, ok := errors.AsType[*credentialError](err); ok {
		return err
	}
	if asked, ok := errors.AsType[*url.Error](err); ok {
		return asked.Err
	}
	if resp, ok := errors.AsType[minio.ErrorResponse](err); ok && resp.Code != "" {
		return fmt.Errorf("%s: %w", resp.Code, err)
	}
	return err
}

type dialer func(ctx context.Context, network, address string) (net.Conn, error)

const dialTimeout = 10 * time.Second

// newTransport returns an HTTP transport on which no request can hang forever. If caFile is not empty, the
// transport also trusts the CA certificates in that file.
func newTransport(secure bool, caFile string, dial dialer) (*http.Transport, error) {
	t, err := minio.DefaultTransport(secure)
	if err != nil {
		return nil, err
	}
	if secure && caFile != "" {
		if err := addRootCAs(t.TLSClientConfig, caFile); err != nil {
			return nil, fmt.Errorf("%s: %w", varCABundle, err)
		}
	}
	if dial == nil {
		dial = (&net.Dialer{Timeout: dialTimeout}).DialContext
	}
	t.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		c, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return &timeoutConn{Conn: c}, nil
	}
	t.TLSHandshakeTimeout, t.ResponseHeaderTimeout = 0, 0 // disabled, because timeoutConn enforces its own deadline
	t.IdleConnTimeout = silenceTimeout / 2                // close idle connections before timeoutConn times them out
	return t, nil
}

// addRootCAs adds the certificates in a file to the roots that c trusts.
func addRootCAs(c *tls.Config, file string) error {
	certificates, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	if c.RootCAs == nil {
		if c.RootCAs, err = x509.SystemCertPool(); err != nil {
			return err
		}
	}
	if !c.RootCAs.AppendCertsFromPEM(certificates) {
		return fmt.Errorf("%s contains no certificate in PEM format", file)
	}
	return nil
}

const (
	// silenceTimeout is how long the object store may send nothing while a response is expected.
	silenceTimeout = 40 * time.Second
	// The kernel buffers up to about maxSendBuffer bytes, and the network is assumed to carry at least
	// minBytesPerSecond. A connection's deadline is extended by the time that sending the buffered data may
	// take.
	maxSendBuffer     = 4 << 20
	minBytesPerSecond = 128 << 10
)

var errTimeout = fmt.Errorf("no response for %v", silenceTimeout)

// timeoutConn is a connection that fails when the object store is silent for too long, even in the middle of
// a file.
type timeoutConn struct {
	net.Conn

	sent atomic.Int64 // bytes written since the last read returned
	mu   sync.Mutex   // serializes deadline updates by concurrent Read and Write calls
}

func (l *timeoutConn) Read(p []byte) (int, error) {
	l.extendDeadline()
	n, err := l.Conn.Read(p)
	l.sent.Store(0)
	return n, translateTimeout(err)
}

func (l *timeoutConn) Write(p []byte) (int, error) {
	l.sent.Add(int64(len(p)))
	l.extendDeadline()
	n, err := l.Conn.Write(p)
	return n, translateTimeout(err)
}

// extendDeadline restarts the timeout. This also affects a Read that is in progress.
func (l *timeoutConn) extendDeadline() {
	l.mu.Lock()
	defer l.mu.Unlock()
	inFlight := time.Duration(min(l.sent.Load(), maxSendBuffer)) * time.Second / minBytesPerSecond
	_ = l.SetDeadline(time.Now().Add(silenceTimeout + inFlight)) // on a closed connection, Read and Write report the error
}

func translateTimeout(err error) error {
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return errTimeout
	}
	return err
}
