package base

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/kv"
)

const (
	RequestTimeout   = 5 * time.Second
	MaxResponseBytes = 16 << 20 // bytes of an answer about the cluster
)

var defaultHTTPClient = &http.Client{Transport: &http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true}}

// GetJSON gets one JSON document about the cluster.
func GetJSON(ctx context.Context, target string, into any) error {
	return CallJSON(ctx, http.MethodGet, target, into)
}

// CallJSON sends a request without a body to a node and reads the JSON document that
// it answers with, within RequestTimeout.
func CallJSON(ctx context.Context, method, target string, into any) error {
	return CallJSONWithin(ctx, RequestTimeout, method, target, into)
}

// CallJSONWithin is ask with a time of its own.
func CallJSONWithin(ctx context.Context, limit time.Duration, method, target string, into any) error {
	ctx, cancel := context.WithTimeoutCause(ctx, limit, TimeoutError(limit))
	defer cancel()
	body, err := Open(ctx, method, target)
	if err != nil {
		return err
	}
	defer body.Close() //nolint:errcheck // read to its end, or given up
	document, err := io.ReadAll(io.LimitReader(body, MaxResponseBytes))
	if err != nil {
		return NoResponseError(ctx, target, err)
	}
	if err := json.Unmarshal(document, into); err != nil {
		return fmt.Errorf("%s: %w", target, err)
	}
	return nil
}

func TimeoutError(d time.Duration) error { return fmt.Errorf("silent for %v", d) }

// Open sends a request and returns the body of the answer, if that is a good
// one. A node that does not answer has an exit code of its own.
func Open(ctx context.Context, method, target string) (io.ReadCloser, error) {
	return Send(ctx, method, target, http.NoBody)
}

// Send is open with a body.
func Send(ctx context.Context, method, target string, content io.Reader) (io.ReadCloser, error) {
	req, err := http.NewRequestWithContext(ctx, method, target, content)
	if err != nil {
		return nil, err
	}
	caller := CallerFrom(ctx)
	resp, err := caller.Bearer.Do(caller.HTTPClient.Do, req)
	if err != nil {
		return nil, NoResponseError(ctx, target, err)
	}
	if resp.StatusCode/100 == 2 {
		return resp.Body, nil
	}
	defer resp.Body.Close() //nolint:errcheck // read to its end, or given up
	body, err := io.ReadAll(io.LimitReader(resp.Body, MaxResponseBytes))
	if err != nil {
		return nil, NoResponseError(ctx, target, err)
	}
	return nil, parseErrorResponse(target, resp.Status, body)
}

// NoResponseError is the error of a node that does not answer, or whose answer broke off.
func NoResponseError(ctx context.Context, target string, err error) error {
	where := target
	if u, parsed := url.Parse(target); parsed == nil {
		where = u.Scheme + "://" + u.Host
	}
	if wrapped, ok := errors.AsType[*url.Error](err); ok {
		err = wrapped.Err
	}
	if cause := context.Cause(ctx); cause != nil {
		err = cause
	}
	return WithExitCode(ExitNoResponse, fmt.Errorf("%s does not answer: %w", where, secret.Untrusted(err)))
}

// parseErrorResponse is what a node answered in place of a document.
func parseErrorResponse(target, status string, body []byte) error {
	var reported kv.Error
	if json.Unmarshal(body, &reported) == nil && reported.Code == kv.CodeBadRequest {
		return Usagef("%w", &reported)
	}
	if reported.Code != "" {
		return &reported
	}
	return fmt.Errorf("%s: status %s: %.200s", target, status, strings.TrimSpace(string(body)))
}

// OpenStream opens an answer of any length, of which some has to come within
// RequestTimeout whenever it is read. Close it.
func OpenStream(ctx context.Context, target string) (io.ReadCloser, error) {
	return OpenStreamWithin(ctx, RequestTimeout, target)
}

// OpenStreamWithin is stream for who may be silent for longer.
func OpenStreamWithin(ctx context.Context, limit time.Duration, target string) (io.ReadCloser, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	s := &streamBody{ctx: ctx, cancel: cancel, idleTimeout: limit, target: target}
	timer := time.AfterFunc(limit, func() { cancel(TimeoutError(limit)) })
	defer timer.Stop()
	body, err := Open(ctx, http.MethodGet, target)
	if err != nil {
		cancel(nil)
		return nil, err
	}
	s.body = body
	return s, nil
}

// streamBody is the body of an answer that is read as it comes.
type streamBody struct {
	ctx         context.Context //nolint:containedctx // of the request
	cancel      context.CancelCauseFunc
	idleTimeout time.Duration // of silence
	target      string
	body        io.ReadCloser
}

// Read implements [io.Reader].
func (s *streamBody) Read(p []byte) (int, error) {
	timer := time.AfterFunc(s.idleTimeout, func() { s.cancel(TimeoutError(s.idleTimeout)) })
	defer timer.Stop()
	n, err := s.body.Read(p)
	if err == nil || errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return n, err
	}
	return n, NoResponseError(s.ctx, s.target, err)
}

// Close implements [io.Closer].
func (s *streamBody) Close() error {
	s.cancel(nil)
	return s.body.Close()
}

// StripErrorCode is why an order was refused, without the code for programs.
func StripErrorCode(err error) error {
	if reported, ok := errors.AsType[*kv.Error](err); ok {
		return WithExitCode(ExitCode(err), errors.New(reported.Message))
	}
	return err
}
