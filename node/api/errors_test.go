package api

import (
	"context"
	"encoding/json"
	"strings"
	"testing"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
)

// decodeError decodes the body of an error response.
func (a response) decodeError(t *testing.T) kv.Error {
	t.Helper()
	var e kv.Error
	if err := json.Unmarshal([]byte(a.body), &e); err != nil {
		t.Fatalf("%d %q: %v", a.status, a.body, err)
	}
	if a.Header.Get("Content-Type") != httpd.TypeJSON {
		t.Errorf("content type %q", a.Header.Get("Content-Type"))
	}
	return e
}

func failingKV(err error) *fakeKV {
	return &fakeKV{
		get: func(context.Context, coordinator.Get) (coordinator.GetResult, error) {
			return coordinator.GetResult{}, err
		},
		put: func(context.Context, coordinator.Put) (coordinator.PutResult, error) {
			return coordinator.PutResult{}, err
		},
	}
}

func TestFailures(t *testing.T) {
	full := &kv.Error{
		Code: kv.CodeQuorumUnreached, Message: "1 of 2 owners stored it", Outcome: kv.Unknown, N: 3, W: 2,
		Acked: []string{"n1"}, Hinted: []string{"n4 for n2"}, Failed: []kv.Failure{{Node: "n3", Reason: "refused"}},
		RetryAfter: 1500 * time.Millisecond,
	}
	for _, c := range []struct {
		name, method string
		err          error
		status       int
		body         string
		retryAfter   string
	}{
		{
			"all fields", "PUT", full, 503,
			`{"code":"quorum_unreached","message":"1 of 2 owners stored it","outcome":"unknown","n":3,"w":2,"acked":["n1"],` +
				`"hinted":["n4 for n2"],"failed":[{"node":"n3","reason":"refused"}],"write_id":"` + testID + `"}` + "\n",
			"2",
		},
		{"a read has no outcome", "GET", &kv.Error{Code: kv.CodeTimeout, Message: "late"}, 504, `{"code":"timeout","message":"late",`, ""},
		{"outcome not given", "DELETE", &kv.Error{Code: kv.CodeTimeout, Message: "late"}, 504, `"outcome":"unknown"`, ""},
		{"not applied", "PUT", &kv.Error{Code: kv.CodePrecondition, Outcome: kv.NotApplied}, 412, `"outcome":"not_applied"`, ""},
		{"stale", "GET", &kv.Error{Code: kv.CodeStale, Message: "old"}, 504, `"code":"stale"`, ""},
		{"overloaded", "GET", &kv.Error{Code: kv.CodeOverloaded}, 503, `"code":"overloaded"`, "1"},
		{"disk full", "PUT", &kv.Error{Code: kv.CodeDiskFull}, 507, `"code":"disk_full"`, ""},
		{"siblings", "PUT", &kv.Error{Code: kv.CodeTooManySiblings}, 409, `"code":"too_many_siblings"`, ""},
		{"write id", "PUT", &kv.Error{Code: kv.CodeWriteIDReused}, 409, `"code":"write_id_reused"`, ""},
		{"too large", "PUT", &kv.Error{Code: kv.CodeTooLarge}, 413, `"code":"too_large"`, ""},
		{"unknown code", "PUT", &kv.Error{Code: "unheard_of"}, 500, `"code":"unheard_of"`, ""},
		{"out of time", "PUT", context.DeadlineExceeded, 504, `"code":"timeout","message":"the request timed out","outcome":"unknown"`, ""},
		{"shutting down", "GET", context.Canceled, 503, `"code":"not_ready"`, "1"},
		{
			"internal error", "PUT", errBroken, 500,
			`"code":"internal","message":"internal error: see the node's log for request 1","outcome":"unknown"`, "",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			n := startServer(t, failingKV(c.err))
			a := n.do(c.method, validTarget("/kv/", c.method), "", schema.HeaderWriteID+": "+testID)
			if a.status != c.status || !strings.Contains(a.body, c.body) {
				t.Errorf("%d %s", a.status, a.body)
			}
			if got := a.Header.Get("Retry-After"); got != c.retryAfter {
				t.Errorf("Retry-After %q, want %q", got, c.retryAfter)
			}
			if a.Header.Get(schema.HeaderWriteID) != testID || a.decodeError(t).WriteID != testID {
				t.Errorf("write id %q, want %q", a.Header.Get(schema.HeaderWriteID), testID)
			}
			if full.WriteID != "" {
				t.Error("the coordinator's error was changed")
			}
		})
	}
}

// For an internal error, the client gets only a request number, and the log has the cause under that number.
func TestInternalErrorsAreLogged(t *testing.T) {
	core, logs := observer.New(zap.ErrorLevel)
	n := startServer(t, failingKV(errBroken), func(o *Options) { o.Log = zap.New(core) })
	for range 2 {
		if a := n.do("GET", "/kv/b/k", ""); strings.Contains(a.body, "fire") {
			t.Errorf("the response reveals the cause: %s", a.body)
		}
	}
	entries := logs.All()
	if len(entries) != 2 || entries[1].ContextMap()["request"] != "2" || entries[1].ContextMap()["error"] != errBroken.Error() {
		t.Errorf("logged %v", entries)
	}
}

// A panic in a handler fails only its own request and connection.
func TestPanicIsContained(t *testing.T) {
	n := startServer(t, &fakeKV{get: func(context.Context, coordinator.Get) (coordinator.GetResult, error) { panic("oh") }})
	w := n.dial()
	w.send(formatRequest("GET", "/kv/b/k"))
	if a := w.readResponse("GET"); a.status != 500 || a.decodeError(t).Code != kv.CodeInternal {
		t.Errorf("%d %s", a.status, a.body)
	}
	w.expectClosed()
	if a := n.do("GET", "/livez", ""); a.status != 200 {
		t.Errorf("the next request got %d", a.status)
	}
}

func TestNotReady(t *testing.T) {
	n := startServer(t, new(fakeKV), func(o *Options) { o.Keyring = noKeyring })
	a := n.do("PUT", "/kv/b/k", "x")
	e := a.decodeError(t)
	if a.status != 503 || e.Code != kv.CodeNotReady || e.Outcome != kv.NotApplied || a.Header.Get("Retry-After") != "1" {
		t.Errorf("%d %+v", a.status, e)
	}
}
