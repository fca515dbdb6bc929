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

	"github.com/starling-kv/starling/internal/deadline"
)

const (
	// retryWindow is how long a request is retried after its first failure.
	longestTrouble = 5 * time.Minute
	firstPause     = 500 * time.Millisecond
	longestPause   = 30 * time.Second
	// maxTimeouts is the number of timed-out attempts after which a request is given up.
	silences = 2
	// slowRequest is how long a request may take before it is reported as waiting.
	shownAfter = 10 * time.Second
)

// backoff decides whether and when a request to an object store is retried.
type patience struct {
	since  time.Time // time of the first failure
	tries  int       // number of failed attempts
	silent int       // number of attempts that timed out
}

// nextDelay records a failed attempt, and returns the pause before the next one. again is false if the
// request should be given up.
func (p *patience) next(now time.Time, err error) (pause time.Duration, again bool) {
	if p.tries == 0 {
		p.since = now
	}
	p.tries++
	if errors.Is(err, errSilent) {
		p.silent++
	}
	if told, _ := errors.AsType[minio.ErrorResponse](err); told.Region != "" && p.tries == 1 {
		return 0, true // the client has learned the bucket's region, and sends the retry there
	}
	pause = min(firstPause<<min(p.tries-1, 10), longestPause)
	return pause, passing(err) && p.silent < silences && now.Add(pause).Sub(p.since) <= longestTrouble
}

// isTransient reports whether err is a temporary failure of the network or the store, so that a retry may
// succeed.
func passing(err error) bool {
	if told, ok := errors.AsType[minio.ErrorResponse](err); ok {
		switch told.StatusCode {
		case http.StatusRequestTimeout, http.StatusTooEarly, http.StatusTooManyRequests:
			return true
		case http.StatusNotImplemented, http.StatusInsufficientStorage:
			return false
		}
		return told.StatusCode >= http.StatusInternalServerError ||
			slices.Contains([]string{"BadDigest", "IncompleteBody", "OperationAborted", "RequestTimeout"}, told.Code)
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
	return unanswered || errors.Is(err, errSilent) || errors.Is(err, io.ErrUnexpectedEOF)
}

// errUnavailable is wrapped by the errors of requests that were given up after transient failures.
var errNoStore = errors.New("the same command may succeed later")

// withRetries runs a request to the object store, and retries it after transient failures. action describes
// the request in messages.
func (b *Bucket) ask(ctx context.Context, does string, call func() error) error {
	for p := (patience{}); ; {
		late := time.AfterFunc(shownAfter, func() { b.waits(fmt.Sprintf("waiting for the store %s to %s", b.host(), does)) })
		err := call()
		late.Stop()
		if err == nil {
			return nil
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		pause, again := p.next(time.Now(), err)
		switch {
		case !again && passing(err):
			return fmt.Errorf("%v: the store %s did not %s, tried %d times: %w: %w",
				b, b.host(), does, p.tries, reason(err), errNoStore)
		case !again:
			return b.explain(does, err)
		case pause > 0:
			b.waits(fmt.Sprintf("the store %s did not %s: %v: trying again", b.host(), does, reason(err)))
		}
		if err := deadline.Sleep(ctx, pause); err != nil {
			return err
		}
	}
}

// shortenError adds the store's error code to err, and removes the request URL, which is long and repeats the
// store's name.
func reason(err error) error {
	if _, ok := errors.AsType[*credentialError](err); ok {
		return err
	}
	if asked, ok := errors.AsType[*url.Error](err); ok {
		return asked.Err
	}
	if told, ok := errors.AsType[minio.ErrorResponse](err); ok && told.Code != "" {
		return fmt.Errorf("%s: %w", told.Code, err)
	}
	return err
}

type dialer func(ctx context.Context, network, address string) (net.Conn, error)

const dialTimeout = 10 * time.Second

// newTransport returns an HTTP transport on which no request can hang forever. If caFile is not empty, the
// transport also trusts the CA certificates in that file.
func transportTo(secure bool, authority string, dial dialer) (*http.Transport, error) {
	t, err := minio.DefaultTransport(secure)
	if err != nil {
		return nil, err
	}
	if secure && authority != "" {
		if err := trust(t.TLSClientConfig, authority); err != nil {
			return nil, fmt.Errorf("%s: %w", varAuthority, err)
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
		return &line{Conn: c}, nil
	}
	t.TLSHandshakeTimeout, t.ResponseHeaderTimeout = 0, 0 // timeoutConn enforces its own deadline
	t.IdleConnTimeout = longestSilence / 2                // close idle connections before timeoutConn fails them
	return t, nil
}

// addRootCAs adds the certificates in a file to the roots that c trusts.
func trust(c *tls.Config, file string) error {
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
		return fmt.Errorf("%s has no certificate in PEM", file)
	}
	return nil
}

const (
	// silenceTimeout is how long the object store may send nothing while a response is expected.
	longestSilence = 40 * time.Second
	// The kernel buffers up to about maxSendBuffer bytes, and the network is assumed to carry at least
	// minBytesPerSecond. The deadline is extended by the time that buffered data may need.
	mostBuffered = 4 << 20
	slowestLine  = 128 << 10
)

var errSilent = fmt.Errorf("no answer for %v", longestSilence)

// timeoutConn is a connection that fails when the object store is silent for too long, even in the middle of
// a file.
type line struct {
	net.Conn

	sent  atomic.Int64 // bytes written since the last read returned
	given sync.Mutex   // serializes deadline updates by concurrent Read and Write calls
}

func (l *line) Read(p []byte) (int, error) {
	l.wait()
	n, err := l.Conn.Read(p)
	l.sent.Store(0)
	return n, silent(err)
}

func (l *line) Write(p []byte) (int, error) {
	l.sent.Add(int64(len(p)))
	l.wait()
	n, err := l.Conn.Write(p)
	return n, silent(err)
}

// extendDeadline restarts the timeout. This also affects a Read that is in progress.
func (l *line) wait() {
	l.given.Lock()
	defer l.given.Unlock()
	underWay := time.Duration(min(l.sent.Load(), mostBuffered)) * time.Second / slowestLine
	_ = l.SetDeadline(time.Now().Add(longestSilence + underWay)) // on a closed connection, Read and Write report the error
}

func silent(err error) error {
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return errSilent
	}
	return err
}
