package base

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/kv"
)

const (
	// RequestTimeout is the default time limit for an admin or cluster-state request.
	RequestTimeout = 5 * time.Second
	// MaxResponseBytes limits the size of a JSON response.
	MaxResponseBytes = 16 << 20
)

var defaultHTTPClient = &http.Client{Transport: &http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true}}

// chooseTimeout returns the time limit for a request to target. A request that one node forwards to another gets RequestTimeout for
// each hop, because each opens a connection. Between regions, that takes seconds.
func chooseTimeout(target string) time.Duration {
	if u, err := url.Parse(target); err == nil && strings.HasPrefix(u.Path, "/v1/node/") {
		return 2 * RequestTimeout
	}
	return RequestTimeout
}

// GetJSON fetches a JSON document from a node like [CallJSON], and decodes it into the last argument.
func GetJSON(ctx context.Context, target string, into any) error {
	return CallJSON(ctx, http.MethodGet, target, into)
}

// CallJSON sends a request without a body to a node within RequestTimeout per hop, and decodes the JSON response into
// the last argument.
func CallJSON(ctx context.Context, method, target string, into any) error {
	return CallJSONWithin(ctx, chooseTimeout(target), method, target, into)
}

// CallJSONWithin is like [CallJSON], but with the given timeout.
func CallJSONWithin(ctx context.Context, timeout time.Duration, method, target string, into any) error {
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, TimeoutError(timeout))
	defer cancel()
	body, err := Open(ctx, method, target)
	if err != nil {
		return err
	}
	defer body.Close() //nolint:errcheck // the body is only read
	document, err := io.ReadAll(io.LimitReader(body, MaxResponseBytes))
	if err != nil {
		return NoResponseError(ctx, target, err)
	}
	if err := json.Unmarshal(document, into); err != nil {
		return fmt.Errorf("%s: %w", target, err)
	}
	return nil
}

// ErrTimeout matches the errors of [TimeoutError].
var ErrTimeout = errors.New("no data")

// TimeoutError returns the cause to report when a node has sent nothing for the duration d.
func TimeoutError(d time.Duration) error { return fmt.Errorf("%w for %v", ErrTimeout, d) }

// Open sends a request without a body, and returns the response body if the status is 2xx. The caller must
// close it. If the node does not respond, the error has the exit code ExitNoResponse.
func Open(ctx context.Context, method, target string) (io.ReadCloser, error) {
	return Send(ctx, method, target, http.NoBody)
}

// Send is like [Open], but sends content as the request body.
func Send(ctx context.Context, method, target string, content io.Reader) (io.ReadCloser, error) {
	req, err := http.NewRequestWithContext(ctx, method, target, content)
	if err != nil {
		return nil, err
	}
	caller := CallerFrom(ctx)
	resp, err := caller.Bearer.Do(caller.HTTPClient.Do, req)
	if err != nil {
		return nil, caller.files.noteFailure(NoResponseError(ctx, target, err))
	}
	if resp.StatusCode/100 == 2 {
		return resp.Body, nil
	}
	defer resp.Body.Close() //nolint:errcheck // the body is only read
	body, err := io.ReadAll(io.LimitReader(resp.Body, MaxResponseBytes))
	if err != nil {
		return nil, NoResponseError(ctx, target, err)
	}
	return nil, caller.files.noteFailure(parseErrorResponse(target, resp.Status, body))
}

// NoResponseError returns the error for a node that did not respond, is not trusted, or whose response was cut short. Its
// exit code is ExitNoResponse.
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
	switch _, distrusted := errors.AsType[*tls.CertificateVerificationError](err); {
	case CallerFrom(ctx).hasSecret && secret.IsUnknownSecret(err):
		err = fmt.Errorf("the cluster secret differs from that of %s (%w): give that node's secret with --secret-file or %s",
			where, err, secretFileVariable)
	case distrusted:
		err = fmt.Errorf("%s is not trusted: %w", where, secret.ExplainTLSError(err))
	default:
		err = fmt.Errorf("%s does not respond: %w", where, err)
	}
	return WithExitCode(ExitNoResponse, &cluster.NoResponseError{Err: err})
}

// parseErrorResponse converts a response with an error status into an error.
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

// OpenStream sends a GET request whose response may be of any length. Each read from the returned body fails
// after RequestTimeout per hop without data. The caller must close the body.
func OpenStream(ctx context.Context, target string) (io.ReadCloser, error) {
	return OpenStreamWithin(ctx, chooseTimeout(target), target)
}

// OpenStreamWithin is like [OpenStream], but with the given idle timeout.
func OpenStreamWithin(ctx context.Context, idleTimeout time.Duration, target string) (io.ReadCloser, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	s := &streamBody{ctx: ctx, cancel: cancel, idleTimeout: idleTimeout, target: target}
	timer := time.AfterFunc(idleTimeout, func() { cancel(TimeoutError(idleTimeout)) })
	defer timer.Stop()
	body, err := Open(ctx, http.MethodGet, target)
	if err != nil {
		cancel(nil)
		return nil, err
	}
	s.body = body
	return s, nil
}

// streamBody is a response body with an idle timeout on each read.
type streamBody struct {
	ctx         context.Context //nolint:containedctx // the request's context
	cancel      context.CancelCauseFunc
	idleTimeout time.Duration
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

// StripErrorCode reduces an error response from a node to its message, and keeps the exit code. It returns
// other errors unchanged.
func StripErrorCode(err error) error {
	if reported, ok := errors.AsType[*kv.Error](err); ok {
		return WithExitCode(ExitCode(err), errors.New(reported.Message))
	}
	return err
}
