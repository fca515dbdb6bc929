package transport

import (
	"errors"
	"fmt"
	"syscall"
	"testing"
	"time"

	"pgregory.net/rapid"
)

const (
	minDelay = 50 * time.Millisecond
	maxDelay = 2 * time.Second
)

// now is an arbitrary fixed time.
var now = time.Date(2026, 11, 1, 0, 0, 0, 0, time.UTC)

func TestRedialDoublesUpToItsBound(t *testing.T) {
	for _, test := range []struct {
		name string
		err  error
		want []int64 // delays in milliseconds, at the largest jitter
	}{
		{"no response", ErrUnreachable, []int64{50, 100, 200, 400, 800, 1600, 2000, 2000}},
		{"refused", ErrRefused, []int64{50, 100, 200, 400, 500, 500}},
		{"reset", fmt.Errorf("%w: %w", ErrUnreachable, syscall.ECONNRESET), []int64{50, 100, 200, 400, 500, 500}},
		{"declined", &HandshakeError{Reason: ReasonCluster}, []int64{50, 100, 200, 400, 500, 500}},
		{"no handshake", &HandshakeError{Reason: ReasonTimeout}, []int64{50, 100, 200, 400, 800}},
	} {
		var r backoff
		for i, want := range test.want {
			r = r.afterFailure(now, "addr", test.err, 0.999999999, minDelay, maxDelay)
			if got := r.wait.Round(time.Millisecond).Milliseconds(); got != want {
				t.Errorf("%s: wait %d is %d ms, want %d", test.name, i, got, want)
			}
		}
	}
}

// TestRedialSilent checks the backoff for peers that do not respond. After a dial times out, checkSilent must
// return an error for the dialed address and for no other. When an established connection times out, a new
// dial must be allowed immediately.
func TestRedialSilent(t *testing.T) {
	var r backoff
	if r.checkSilent("addr") != nil {
		t.Error("the zero backoff returned an error")
	}
	for err, silent := range map[error]bool{
		ErrUnreachable: true, &HandshakeError{Reason: ReasonTimeout}: true,
		ErrRefused: false, &HandshakeError{Reason: ReasonCluster}: false,
	} {
		r := r.afterFailure(now, "addr", err, 0, minDelay, maxDelay)
		if got := r.checkSilent("addr"); (got != nil) != silent || r.checkSilent("elsewhere") != nil {
			t.Errorf("%v: %v", err, got)
		}
	}
	r = backoffAfterSilence(now, "addr", errSilent)
	if !errors.Is(r.checkSilent("addr"), errSilent) || r.checkDelay(now, "addr") != nil {
		t.Errorf("after a link went silent: checkSilent %v, checkDelay %v", r.checkSilent("addr"), r.checkDelay(now, "addr"))
	}
}

func TestRedialDelay(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var r backoff
		if r.checkDelay(now, "addr") != nil || r.checkRefused(now, "addr") != nil {
			t.Fatal("the zero backoff returned an error")
		}
		cause := rapid.SampledFrom([]error{ErrRefused, ErrUnreachable}).Draw(t, "cause")
		for range rapid.IntRange(1, 200).Draw(t, "failures") {
			r = r.afterFailure(now, "addr", cause, rapid.Float64Range(0, 0.999).Draw(t, "jitter"), minDelay, maxDelay)
		}
		if r.wait < minDelay/2 || r.wait > maxDelay {
			t.Fatalf("wait of %v", r.wait)
		}
		later := now.Add(time.Duration(rapid.Int64Range(0, int64(3*time.Second)).Draw(t, "later")))
		if vetoed := errors.Is(r.checkDelay(later, "addr"), cause); vetoed != (later.Sub(now) < r.wait) {
			t.Fatalf("after %v of a delay of %v: blocked %v", later.Sub(now), r.wait, vetoed)
		}
		brief := errors.Is(cause, ErrRefused) && later.Sub(now) < refusalMemory
		if fresh := r.checkRefused(later, "addr") != nil; fresh != brief {
			t.Fatalf("after %v: cached refusal %v", later.Sub(now), fresh)
		}
		if r.checkDelay(now, "elsewhere") != nil || r.checkRefused(now, "elsewhere") != nil {
			t.Fatal("a failure at one address delays dialing another")
		}
	})
}
