package client

import (
	"context"
	"errors"
	"io"
	"net/http"
	"slices"
	"strings"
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

func TestBatchRepeatsWritesWithRefusedIDsAsFirstAttempts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		doubtful := strings.Replace(answerExpired, "not_applied", "unknown", 1)
		c, tr := newScriptedClient(t,
			respondToBatch(answerApplied, answerExpired, doubtful, answerExpired), respondToBatch(answerApplied, answerExpired),
			step{status: 400, body: `{"code":"bad_request","outcome":"unknown"}`})
		results, err := c.Batch(t.Context(), slices.Repeat([]BatchRequest{{Op: BatchPut, Key: key}}, 4), Batch{})
		if err != nil || results[0].Err != nil || results[1].Err != nil || CodeOf(results[2].Err) != kv.CodeWriteIDExpired {
			t.Fatalf("the batch returned %+v, %v", results, err)
		}
		for i, want := range []int{4, 2, 1} {
			if r := tr.requests[i]; r.header.Get(headerAttempt) != "1" || strings.Count(r.body, "write_id") != want {
				t.Errorf("request %d had the headers %v and the body %s", i, r.header, r.body)
			}
		}
		failed, _ := errors.AsType[*Error](results[3].Err)
		if id := failed.WriteID.String(); failed.Outcome != kv.Unknown || !strings.Contains(tr.requests[2].body, id) ||
			strings.Contains(tr.requests[1].body, id) {
			t.Errorf("the last write has not failed under its new ID: %v", failed)
		}
	})
}

func TestRefusedIDInABatchCorrectsTheClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		misdated := func(s step) step {
			s.header = "Date: " + time.Now().Add(-time.Hour).UTC().Format(http.TimeFormat)
			return s
		}
		tr := &transport{steps: []step{misdated(step{status: 200}), misdated(respondToBatch(answerExpired))}}
		c := newTestClient(t, Config{Transport: tr, Attempts: 1}, "http://a")
		if err := getKey(t.Context(), c); err != nil || time.Since(c.clock.Now()) < time.Hour/2 {
			t.Fatalf("the client does not follow the endpoint's time: %v", err)
		}
		_, err := c.Batch(t.Context(), []BatchRequest{{Op: BatchPut, Key: key}}, Batch{})
		if lag := time.Since(c.clock.Now()); err != nil || lag != 0 {
			t.Errorf("the clock is still %v behind: %v", lag, err)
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
