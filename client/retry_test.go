package client

import (
	"context"
	"io"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
)

func TestEarlyWriteIDIsReplacedOnlyIfNotApplied(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		clusterTime := time.Now().Add(-100 * time.Second).UTC()
		refused := step{status: 409, header: "Date: " + clusterTime.Format(http.TimeFormat), body: `{"code":"write_id_expired"}`}
		c, _ := newScriptedClient(t, refused, step{status: 204})
		done, err := c.Put(t.Context(), key, Value{}, Write{Blind: true})
		if lead := done.WriteID.Issued().Sub(clusterTime); err != nil || lead < 0 || lead > 2*time.Second {
			t.Errorf("the second ID is %v ahead: %v", lead, err)
		}
		c, tr := newScriptedClient(t, step{status: 504}, refused, refused)
		if _, err := c.Put(t.Context(), key, Value{}, Write{Blind: true}); OutcomeOf(err) != kv.Unknown || len(tr.requests) != 2 {
			t.Errorf("after an unknown outcome: %v", err)
		}
		if _, err := c.Put(t.Context(), key, Value{}, Write{Blind: true, WriteID: done.WriteID}); err == nil || len(tr.requests) != 3 {
			t.Errorf("with the caller's ID: %v", err)
		}
	})
}

func TestAttemptsOfAWriteSendOneSessionToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, tr := newScriptedClient(t, step{status: 504, header: headerSession + ": s2"}, step{status: 204})
		s := c.Session("s1")
		_, err := s.Put(t.Context(), key, Value{}, Write{Blind: true})
		if sent := tr.requests[1].header.Get(headerSession); err != nil || sent != "s1" || s.Token() != "s2" {
			t.Errorf("the retry sent %q, and the session has %q: %v", sent, s.Token(), err)
		}
	})
}

// slowLink transfers both bodies in three parts, with a pause for each.
type slowLink time.Duration

func (l slowLink) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.Method == http.MethodGet {
		return new(transport).RoundTrip(r)
	}
	for range 3 {
		_, _ = io.CopyN(io.Discard, r.Body, largeBody)
		time.Sleep(time.Duration(l))
	}
	body, w := io.Pipe()
	go func() {
		for range 3 {
			time.Sleep(time.Duration(l))
			_, _ = w.Write([]byte("x"))
		}
		w.CloseWithError(context.Cause(r.Context()))
	}()
	return &http.Response{StatusCode: http.StatusNoContent, ContentLength: -1, Body: body}, nil
}

func TestTimeLimitFollowsProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limit := attemptTimeout(0)
		for _, pause := range []time.Duration{limit - time.Second, limit + time.Second} {
			c := newTestClient(t, Config{Transport: slowLink(pause), Attempts: 1}, "http://a")
			if _, err := c.Put(t.Context(), key, Value{Data: make([]byte, 3*largeBody)}, Write{Blind: true}); (err == nil) != (pause < limit) {
				t.Errorf("with pauses of %v: %v", pause, err)
			}
		}
	})
}
