// Package linkhttp carries the calls of links over HTTP.
package linkhttp

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/kv"
)

const (
	connectTimeout = 10 * time.Second
	idleTimeout    = time.Minute // less than the server's
	maxIdle        = 16          // for each address; enough for all concurrent calls of a sender
)

// Transport implements [link.Transport]. It follows no redirects and uses no proxy, so that a token goes only to the address of its call.
type Transport struct {
	dial func(ctx context.Context, network, address string) (net.Conn, error)

	mu   sync.Mutex
	byCA map[string]*http.Transport
}

// New returns a transport that connects with dial, or with plain sockets if that is nil.
func New(dial func(ctx context.Context, network, address string) (net.Conn, error)) *Transport {
	if dial == nil {
		dial = (&net.Dialer{Timeout: connectTimeout}).DialContext
	}
	return &Transport{dial: dial, byCA: make(map[string]*http.Transport)}
}

// Send implements [link.Transport].
func (t *Transport) Send(ctx context.Context, call link.Call) ([]byte, error) {
	path := "/v1/link/" + url.PathEscape(call.Bucket) + "/" + string(call.Method)
	if call.Method == link.MethodSetup || call.Method == link.MethodNotice {
		path = "/v1/link-" + string(call.Method) + "/" + url.PathEscape(call.Bucket)
	}
	target := strings.TrimSuffix(call.Address, "/") + path
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, target, bytes.NewReader(call.Body))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Authorization", "Bearer "+call.Token)
	req.Header.Set("Content-Type", "application/octet-stream")
	resp, err := t.findPool(call.CA).RoundTrip(req)
	if err != nil {
		return nil, err
	}
	defer func() { _ = resp.Body.Close() }()
	body, err := io.ReadAll(io.LimitReader(resp.Body, link.MaxReplyBytes))
	if err != nil || resp.StatusCode == http.StatusOK {
		return body, err
	}
	if refusal := new(kv.Error); json.Unmarshal(body, refusal) == nil && refusal.Code != "" {
		return nil, refusal
	}
	return nil, link.ProxyError(resp.StatusCode)
}

func (t *Transport) findPool(ca string) *http.Transport {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.byCA[ca] == nil {
		roots, err := x509.SystemCertPool()
		if err != nil {
			roots = x509.NewCertPool()
		}
		roots.AppendCertsFromPEM([]byte(ca))
		t.byCA[ca] = &http.Transport{
			DialContext: t.dial, TLSClientConfig: &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12},
			TLSHandshakeTimeout: connectTimeout, IdleConnTimeout: idleTimeout, MaxIdleConnsPerHost: maxIdle, DisableCompression: true,
		}
	}
	return t.byCA[ca]
}

// Close closes the idle connections.
func (t *Transport) Close() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, pool := range t.byCA {
		pool.CloseIdleConnections()
	}
	return nil
}
