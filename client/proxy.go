package client

import (
	"bytes"
	"context"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/kv"
)

// This file keeps a reverse proxy from causing wrong results.

const pathCheckInterval = time.Minute

// parsePrefixedEndpoint is like [ParseEndpoint], but also accepts a URL with the path under which a proxy serves the cluster.
func parsePrefixedEndpoint(s string) (*url.URL, error) {
	u, err := url.Parse(s)
	if err != nil || u.Host == "" || strings.Trim(u.Path, "/") == "" {
		return ParseEndpoint(s)
	}
	prefix := strings.TrimSuffix(strings.TrimRight(u.Path, "/"), apiPrefix)
	u.Path, u.RawPath = "", ""
	if u, err = ParseEndpoint(u.String()); err == nil {
		u.Path = prefix
	}
	return u, err
}

// hasFragilePath reports whether a proxy that decodes and normalizes paths would send the request to another key.
func (r *request) hasFragilePath() bool {
	if r.key.Bucket == "." || r.key.Bucket == ".." {
		return true
	}
	for segment := range strings.SplitSeq(strings.TrimSuffix(r.key.Name, "/"), "/") {
		if segment == "" || segment == "." || segment == ".." {
			return r.path == ""
		}
	}
	return false
}

// unsentError is a failure that came before the request itself was sent.
type unsentError struct{ error }

// Unwrap returns the failure.
func (e unsentError) Unwrap() error { return e.error }

// sendIfPathIsKept sends req, unless a proxy at e would change its key. The probes lead to no route, except through a proxy that
// resolves dot segments or merges slashes. nginx does both, even to percent-encoded paths, if its proxy_pass has a path.
func (c *Client) sendIfPathIsKept(ctx context.Context, e *endpoint, req *request) (response, error) {
	if !req.hasFragilePath() || c.cfg.Now().UnixNano() < e.keepsPathsUntil.Load() {
		return c.sendWithTrace(ctx, e, req)
	}
	ctx = req.backup.arm(ctx)
	for _, path := range []string{"/x%2F..%2Flivez", "/%2Flivez"} {
		res, err := c.sendWithTimeout(ctx, e, &request{
			method: http.MethodGet, path: strings.ReplaceAll(path, "%2F", "/"), rawPath: path, timeout: attemptTimeout(0),
		})
		switch err = findFailure(res, err); {
		case CodeOf(err) == codeNoRoute:
		case err != nil && isRetryable(false, res.status, err):
			return res, unsentError{err}
		default:
			return response{refusal: &kv.Error{
				Code:    kv.CodeBadRequest,
				Message: "a proxy at " + e.base.String() + " may change this key's name: make it forward paths unchanged, or use a batch",
			}}, nil
		}
	}
	e.keepsPathsUntil.Store(c.cfg.Now().Add(pathCheckInterval).UnixNano())
	return c.sendWithTrace(ctx, e, req)
}

// checkOrigin returns an error if the response would pass for a value, a missing key or a successful write, but cannot have come
// from a node.
func (a response) checkOrigin(req *request) *kv.Error {
	if !a.isForeign(req) {
		return nil
	}
	e := &kv.Error{Code: kv.CodeBadRequest, Message: "unexpected response: check that the address leads to Starling: " + a.errorText()}
	if req.hasOutcome() && a.status != http.StatusNotFound {
		e.Outcome = kv.Unknown
	}
	return e
}

func (a response) isForeign(req *request) bool {
	switch {
	case a.header.has(headerContext), a.header.has(headerChecksum):
		return false
	case a.status == http.StatusNotFound:
		return !a.isJSON() || (len(a.body) > 0 && !hasErrorCode(a.body))
	case a.status < http.StatusOK, a.status >= http.StatusMultipleChoices:
		return false
	case req.path != "":
		return lacksFieldsOfPath(a.body, req.path)
	case req.kind != "":
		return !hasAnyField(a.body, "value", "items", "count", "removed", "added", "expires")
	}
	return !req.isWrite() || a.status != http.StatusNoContent
}

func lacksFieldsOfPath(body []byte, path string) bool {
	switch {
	case strings.HasPrefix(path, "/buckets"), path == derivePath:
		return !hasAnyField(body, "bucket", "buckets", "token", "indexes")
	case strings.HasPrefix(path, "/kv/"):
		return !hasAnyField(body, "keys", "entries", "deleted")
	case strings.HasPrefix(path, "/watch/"):
		return !hasAnyField(body, "events", "cursor")
	}
	return false
}

// hasErrorCode reports whether the field "code" is a string. Gateways often put the status into a field of that name.
func hasErrorCode(body []byte) bool {
	_, value, _ := bytes.Cut(body, []byte(`"code":`))
	return bytes.HasPrefix(bytes.TrimSpace(value), []byte(`"`))
}

// hasAnyField reports whether body looks like a JSON object with one of the fields, without the cost of parsing it.
func hasAnyField(body []byte, names ...string) bool {
	hasField := func(name string) bool { return bytes.Contains(body, []byte(`"`+name+`":`)) }
	return bytes.HasPrefix(body, []byte("{")) && slices.ContainsFunc(names, hasField)
}

// strongETag returns the ETag without the mark of a weak one, which a compressing proxy adds, and which never satisfies If-Match.
func (a response) strongETag() string { return strings.TrimPrefix(a.header.get("ETag"), "W/") }
