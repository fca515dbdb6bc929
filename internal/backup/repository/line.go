package repository

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/minio/minio-go/v7"
)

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
