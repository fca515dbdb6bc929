package transporttest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/node/transport"
)

func testEcho(t caseRun) {
	handler, requests := newCollector(1)
	a := t.join(alice, silentHandler)
	t.join(bob, handler)
	call := startCall(timeoutContext(t, testTimeout), a, "ping")
	req := receive(t, requests, "the request")
	if req.From.ID != alice || req.From.Name == "" || req.From.Start == 0 {
		t.Errorf("from %+v", req.From)
	}
	if req.Method != 1 || string(req.Body) != "ping" {
		t.Errorf("method %d, body %q", req.Method, req.Body)
	}
	req.Reply([]byte("pong"))
	if got := receive(t, call, "the reply"); got.err != nil || string(got.reply) != "pong" {
		t.Errorf("reply %q, error %v", got.reply, got.err)
	}
	if err := a.Reachable(timeoutContext(t, testTimeout), bob); err != nil {
		t.Errorf("reachable: %v", err)
	}
}

func testConcurrentCalls(t caseRun) {
	const callers, calls = 64, 100
	a, b := t.join(alice, echoHandler), t.join(bob, echoHandler)
	ctx := timeoutContext(t, testTimeout)
	var all sync.WaitGroup
	for i := range callers {
		all.Go(func() {
			from, to := a, bob
			if i%2 == 1 {
				from, to = b, alice
			}
			for n := range calls {
				body := fmt.Appendf(nil, "%d/%d/%s", i, n, strings.Repeat("x", i*n%200))
				got, err := from.Call(ctx, to, 1, body)
				if err != nil || !bytes.Equal(got, body) {
					t.Errorf("caller %d, call %d: reply %q, error %v", i, n, got, err)
					return
				}
			}
		})
	}
	all.Wait()
}

func testBodySizes(t caseRun) {
	a := t.join(alice, silentHandler)
	t.join(bob, echoHandler)
	for _, size := range []int{0, 1, 64<<10 - 1, 64 << 10, 64<<10 + 1, 1 << 20, transport.DefaultMaxBody} {
		body := bytes.Repeat([]byte("seventeen letters"), size/17+1)[:size]
		got, err := a.Call(timeoutContext(t, testTimeout), bob, 1, body)
		if err != nil || !bytes.Equal(got, body) {
			t.Errorf("%d bytes: %d came back, error %v", size, len(got), err)
		}
	}
}

func testBodyLimit(t caseRun) {
	large := make([]byte, transport.DefaultMaxBody+1)
	a := t.join(alice, silentHandler)
	t.join(bob, transport.HandlerFunc(func(_ context.Context, req *transport.Request) { req.Reply(large) }))
	_, err := a.Call(timeoutContext(t, testTimeout), bob, 1, large)
	if !errors.Is(err, transport.ErrTooLarge) || !transport.NotRun(err) {
		t.Errorf("large request: %v", err)
	}
	_, err = a.Call(timeoutContext(t, testTimeout), bob, 1, nil)
	if !errors.Is(err, transport.ErrTooLarge) || transport.NotRun(err) {
		t.Errorf("large reply: %v", err)
	}
}

func testNoSharedMemory(t caseRun) {
	handler, requests := newCollector(1)
	a := t.join(alice, silentHandler)
	t.join(bob, handler)
	for _, size := range []int{100, 100_000} {
		sent := bytes.Repeat([]byte{1}, size)
		done := make(chan result, 1)
		go func() {
			reply, err := a.Call(timeoutContext(t, testTimeout), bob, 1, sent)
			done <- result{reply, err}
		}()
		req := receive(t, requests, "the request")
		body := bytes.Clone(req.Body)
		answer := bytes.Repeat([]byte{2}, size)
		req.Reply(answer)
		clear(answer)
		clear(req.Body)
		got := receive(t, done, "the reply")
		if got.err != nil || !bytes.Equal(got.reply, bytes.Repeat([]byte{2}, size)) {
			t.Errorf("%d bytes: the reply changed after it was given, error %v", size, got.err)
		}
		if !bytes.Equal(body, sent) || sent[0] != 1 {
			t.Errorf("%d bytes: the handler's body is the caller's", size)
		}
	}
}

func testDeadlineRequired(t caseRun) {
	a := t.join(alice, silentHandler)
	t.join(bob, echoHandler)
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	if _, err := a.Call(ctx, bob, 1, nil); !errors.Is(err, transport.ErrNoDeadline) || !transport.NotRun(err) {
		t.Errorf("call: %v", err)
	}
	if err := a.Reachable(ctx, bob); !errors.Is(err, transport.ErrNoDeadline) {
		t.Errorf("reachable: %v", err)
	}
}

func testContextAlreadyDone(t caseRun) {
	a := t.join(alice, silentHandler)
	t.join(bob, echoHandler)
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	cancel()
	if _, err := a.Call(ctx, bob, 1, nil); !errors.Is(err, context.Canceled) || !transport.NotRun(err) {
		t.Errorf("cancelled before: %v", err)
	}
}

func testDeadlinePropagates(t caseRun) {
	handler, requests := newCollector(1)
	a := t.join(alice, silentHandler)
	t.join(bob, handler)
	for _, budget := range []time.Duration{testTimeout, time.Hour} {
		call := startCall(timeoutContext(t, budget), a, "")
		req := receive(t, requests, "the request")
		deadline, ok := req.ctx.Deadline()
		if left := time.Until(deadline); !ok || left <= 0 || left > budget {
			t.Errorf("of %v, %v are left to the handler", budget, left)
		}
		if err := req.ctx.Err(); err != nil {
			t.Errorf("context is over at once: %v", err)
		}
		req.Reply(nil)
		receive(t, call, "the reply")
	}
}

func testDeadlineEndsCall(t caseRun) {
	handler, requests := newCollector(1)
	a := t.join(alice, silentHandler)
	t.join(bob, handler)
	mustConnect(t, a)
	call := startCall(timeoutContext(t, 200*time.Millisecond), a, "")
	req := receive(t, requests, "the request")
	got := receive(t, call, "the end of the call")
	if !errors.Is(got.err, context.DeadlineExceeded) || transport.NotRun(got.err) {
		t.Errorf("call: %v", got.err)
	}
	receive(t, req.ctx.Done(), "the end of the handler's context")
	if err := req.ctx.Err(); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("handler: %v", err)
	}
}

func testCancellation(t caseRun) {
	handler, requests := newCollector(2)
	a := t.join(alice, silentHandler)
	t.join(bob, handler)
	ctx, cancel := context.WithTimeout(context.Background(), time.Hour)
	defer cancel()
	call := startCall(ctx, a, "cancelled")
	other := startCall(timeoutContext(t, testTimeout), a, "kept")
	first, second := receive(t, requests, "a request"), receive(t, requests, "a request")
	if string(first.Body) == "kept" {
		first, second = second, first
	}
	derived, release := context.WithTimeout(first.ctx, time.Hour)
	defer release()
	cancel()
	if got := receive(t, call, "the end of the call"); !errors.Is(got.err, context.Canceled) || transport.NotRun(got.err) {
		t.Errorf("call: %v", got.err)
	}
	receive(t, first.ctx.Done(), "the end of the handler's context")
	receive(t, derived.Done(), "the end of a context derived from it")
	if !errors.Is(first.ctx.Err(), context.Canceled) || second.ctx.Err() != nil {
		t.Errorf("contexts: %v, of the other request: %v", first.ctx.Err(), second.ctx.Err())
	}
	second.Reply(nil)
	if got := receive(t, other, "the other reply"); got.err != nil {
		t.Errorf("the other call: %v", got.err)
	}
}

func testContextEndsWithReply(t caseRun) {
	handler, requests := newCollector(1)
	a := t.join(alice, silentHandler)
	t.join(bob, handler)
	call := startCall(timeoutContext(t, testTimeout), a, "")
	req := receive(t, requests, "the request")
	req.Reply(nil)
	receive(t, req.ctx.Done(), "the end of the context")
	receive(t, call, "the reply")
}

// mustConnect connects to bob, so that the next call does not have to wait for a connection.
func mustConnect(t caseRun, from transport.Transport) {
	t.Helper()
	if err := from.Reachable(timeoutContext(t, testTimeout), bob); err != nil {
		t.Fatalf("not reachable: %v", err)
	}
	if !from.Connected(bob) {
		t.Error("reachable, but not connected")
	}
}
