package exportcmd

import (
	"io"
	"net/http"
	"net/http/httptrace"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node/api/schema"
)

// brokenConnection fails its first request, either before or after the request has been sent.
type brokenConnection struct{ afterSending, failed bool }

func (c *brokenConnection) RoundTrip(r *http.Request) (*http.Response, error) {
	if c.failed {
		return &http.Response{StatusCode: http.StatusOK, Body: io.NopCloser(strings.NewReader("{}"))}, nil
	}
	if c.failed = true; c.afterSending {
		httptrace.ContextClientTrace(r.Context()).WroteRequest(httptrace.WroteRequestInfo{})
	}
	return nil, io.ErrUnexpectedEOF
}

func TestRetryDoesNotOverlapAnImport(t *testing.T) {
	for _, c := range []struct {
		method              string
		afterSending, waits bool
	}{{http.MethodPost, true, true}, {http.MethodPost, false, false}, {http.MethodGet, true, false}} {
		synctest.Test(t, func(t *testing.T) {
			caller := base.NewCaller("")
			caller.HTTPClient = &http.Client{Transport: &brokenConnection{afterSending: c.afterSending}}
			nodes, began := &cluster{urls: []string{"http://n1.invalid"}, attempts: 2, stderr: io.Discard}, time.Now()
			err := nodes.call(base.WithCaller(t.Context(), caller), c.method, "/", nil, &struct{}{})
			if waited := time.Since(began); err != nil || (waited > schema.TransferTimeout) != c.waits {
				t.Errorf("%+v: retried after %v: %v", c, waited, err)
			}
		})
	}
}
