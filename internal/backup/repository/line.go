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

// transportTo returns a transport on which no request waits for ever. It trusts the
// authorities of a file, too, if authority names one.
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
	t.TLSHandshakeTimeout, t.ResponseHeaderTimeout = 0, 0 // a line has its own
	t.IdleConnTimeout = longestSilence / 2                // before the line ends it
	return t, nil
}

// trust adds the certificates of a file to those that a client trusts.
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
	// longestSilence is how long a store may send nothing while something is due.
	longestSilence = 40 * time.Second
	// The system takes up to about so many bytes at once, and sends them at the pace of the
	// line: of so many a second at least.
	mostBuffered = 4 << 20
	slowestLine  = 128 << 10
)

var errSilent = fmt.Errorf("no answer for %v", longestSilence)

// line is a connection to a store that fails once the store is silent for too long, be it
// in the middle of a file.
type line struct {
	net.Conn

	sent  atomic.Int64 // bytes since the store sent some
	given sync.Mutex   // the time: a Read and a Write may give some at once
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

// wait gives the store time from now on. It holds for a Read that is under way, too.
func (l *line) wait() {
	l.given.Lock()
	defer l.given.Unlock()
	underWay := time.Duration(min(l.sent.Load(), mostBuffered)) * time.Second / slowestLine
	_ = l.SetDeadline(time.Now().Add(longestSilence + underWay)) // of a closed connection Read and Write fail themselves
}

func silent(err error) error {
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return errSilent
	}
	return err
}
