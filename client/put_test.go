package client

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
)

// describeRequests returns the methods of the requests since the last call, and marks those with overwrite=read.
func (tr *transport) describeRequests() string {
	methods := make([]string, 0, len(tr.requests))
	for _, r := range tr.requests {
		if methods = append(methods, r.method); strings.Contains(r.query, "overwrite=read") {
			methods[len(methods)-1] += "+read"
		}
	}
	tr.steps, tr.requests = tr.steps[len(tr.requests):], nil
	return strings.Join(methods, " ")
}

func TestWhenPutIsOneRequest(t *testing.T) {
	for _, tt := range []struct {
		write Write
		size  int
		want  string
	}{
		{Write{}, largeBody, "PUT+read"},
		{Write{W: "all", TTL: time.Hour, Durability: Async}, 0, "PUT+read"},
		{Write{W: "quorum"}, 0, "PUT+read"},
		{Write{}, largeBody + 1, "HEAD PUT"},
		{Write{W: "2"}, 0, "HEAD PUT"},
		{Write{R: "all"}, 0, "HEAD PUT"},
		{Write{N: 3}, 0, "HEAD PUT"},
		{Write{Sloppy: true}, 0, "HEAD PUT"},
		{Write{IfMatch: "*"}, 0, "HEAD PUT"},
		{Write{IfNoneMatch: `"e"`}, 0, "HEAD PUT"},
		{Write{WriteID: kv.WriteID{1}}, 0, "HEAD PUT"},
		{Write{Context: "c"}, 0, "PUT"},
		{Write{Exclusive: true}, 0, "PUT"},
	} {
		c, tr := newScriptedClient(t, step{status: 200}, step{status: 200})
		_, err := c.Put(t.Context(), key, Value{Data: make([]byte, tt.size)}, tt.write)
		if got := tr.describeRequests(); err != nil || got != tt.want {
			t.Errorf("%+v with %d bytes: sent %s, want %s: %v", tt.write, tt.size, got, tt.want, err)
		}
	}
}

func TestPutReadsForAMinuteAfterARefusal(t *testing.T) {
	for _, status := range []int{428, 400} {
		synctest.Test(t, func(t *testing.T) {
			c, tr := newScriptedClient(t)
			refused, ok := step{status: status}, step{status: 200}
			expect := func(bucket, want string, steps ...step) {
				t.Helper()
				tr.steps = steps
				_, _ = c.Put(t.Context(), Key{Bucket: bucket, Name: "k"}, Value{}, Write{})
				if got := tr.describeRequests(); got != want {
					t.Errorf("after status %d: sent %s, want %s", status, got, want)
				}
			}
			expect("b", "PUT+read HEAD PUT", refused, ok, step{status: 400})
			expect("b", "PUT+read HEAD PUT", refused, ok, ok)
			expect("b", "HEAD PUT", ok, ok)
			expect("other", "PUT+read", ok)
			time.Sleep(time.Minute)
			expect("b", "PUT+read", ok)
		})
	}
}

func TestPutKeepsItsIDAfterAnAttemptInDoubt(t *testing.T) {
	for name, fallback := range map[string][]step{
		"it succeeds":     {{status: 200}, {status: 204}},
		"its read fails":  {{status: 403}, {status: 403}},
		"its write fails": {{status: 200}, {status: 413}},
	} {
		synctest.Test(t, func(t *testing.T) {
			c, tr := newScriptedClient(t, append([]step{{status: 504}, {status: 428}}, fallback...)...)
			done, err := c.Put(t.Context(), key, Value{}, Write{})
			if failed, ok := errors.AsType[*Error](err); ok {
				done.WriteID = failed.WriteID
			}
			first, last := tr.requests[0].header, tr.requests[3].header
			if done.WriteID.String() != first.Get(headerWriteID) || last.Get(headerAttempt) != "" {
				t.Errorf("%s: the ID is %s, after requests with %v and %v", name, done.WriteID, first, last)
			}
			if (err == nil) != (name == "it succeeds") || err != nil && (OutcomeOf(err) != kv.Unknown || kvError(err).Outcome != kv.Unknown) {
				t.Errorf("%s: %v", name, err)
			}
		})
	}
}
