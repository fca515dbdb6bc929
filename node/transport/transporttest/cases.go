package transporttest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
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
			t.Errorf("%d bytes: the reply changed after Reply returned, error %v", size, got.err)
		}
		if !bytes.Equal(body, sent) || sent[0] != 1 {
			t.Errorf("%d bytes: the handler's body aliases the caller's", size)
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
		t.Errorf("call with a canceled context: %v", err)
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
			t.Errorf("with a timeout of %v, the handler has %v left", budget, left)
		}
		if err := req.ctx.Err(); err != nil {
			t.Errorf("the handler's context is already done: %v", err)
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

// mustConnect connects to the test node bob, so that the next call does not have to wait for a connection.
func mustConnect(t caseRun, from transport.Transport) {
	t.Helper()
	if err := from.Reachable(timeoutContext(t, testTimeout), bob); err != nil {
		t.Fatalf("not reachable: %v", err)
	}
	if !from.Connected(bob) {
		t.Error("reachable, but not connected")
	}
}

// wantNotRun checks that both Call and Reachable fail quickly with want, and that they are reported as not
// run.
func wantNotRun(t caseRun, from transport.Transport, to kv.NodeID, want error) {
	t.Helper()
	ctx := timeoutContext(t, testTimeout)
	if _, err := from.Call(ctx, to, 1, nil); !errors.Is(err, want) || !transport.NotRun(err) {
		t.Errorf("call: %v, want it not run: %v", err, want)
	}
	if err := from.Reachable(ctx, to); !errors.Is(err, want) || !transport.NotRun(err) {
		t.Errorf("reachable: %v, want %v", err, want)
	}
	if from.Connected(to) {
		t.Error("Connected returned true")
	}
	if ctx.Err() != nil {
		t.Error("the failure was not reported before the deadline")
	}
}

func testUnknownNode(t caseRun) {
	wantNotRun(t, t.join(alice, silentHandler), carol, transport.ErrUnknownPeer)
}

func testConnectionRefused(t caseRun) {
	a := t.join(alice, silentHandler)
	if err := t.join(bob, silentHandler).Close(); err != nil {
		t.Fatal(err)
	}
	wantNotRun(t, a, bob, transport.ErrRefused)
}

func testNodeRestarts(t caseRun) {
	a := t.join(alice, silentHandler)
	for range 3 {
		b := t.join(bob, echoHandler)
		mustConnect(t, a)
		if _, err := a.Call(timeoutContext(t, testTimeout), bob, 1, nil); err != nil {
			t.Errorf("call: %v", err)
		}
		if err := b.Close(); err != nil {
			t.Fatal(err)
		}
		eventuallyRefused(t, a)
	}
}

// eventuallyRefused calls the test node bob until the call fails with a refused connection.
func eventuallyRefused(t caseRun, a transport.Transport) {
	t.Helper()
	ctx := timeoutContext(t, testTimeout)
	for {
		_, err := a.Call(ctx, bob, 1, nil)
		switch {
		case errors.Is(err, transport.ErrRefused):
			return
		case err == nil || ctx.Err() != nil:
			t.Fatalf("call to a closed node: %v", err)
		}
	}
}

func testPeerClosesMidCall(t caseRun) {
	handler, requests := newCollector(1)
	a := t.join(alice, silentHandler)
	b := t.join(bob, handler)
	call := startCall(timeoutContext(t, testTimeout), a, "")
	req := receive(t, requests, "the request")
	if err := b.Close(); err != nil {
		t.Fatal(err)
	}
	if got := receive(t, call, "the end of the call"); !errors.Is(got.err, transport.ErrLost) || transport.NotRun(got.err) {
		t.Errorf("call: %v", got.err)
	}
	receive(t, req.ctx.Done(), "the end of the handler's context")
}

func testCallerCloses(t caseRun) {
	handler, requests := newCollector(1)
	a := t.join(alice, silentHandler)
	t.join(bob, handler)
	call := startCall(timeoutContext(t, testTimeout), a, "")
	req := receive(t, requests, "the request")
	for range 2 {
		if err := a.Close(); err != nil {
			t.Errorf("close: %v", err)
		}
	}
	if got := receive(t, call, "the end of the call"); !errors.Is(got.err, transport.ErrLost) || transport.NotRun(got.err) {
		t.Errorf("call in flight: %v", got.err)
	}
	wantNotRun(t, a, bob, transport.ErrClosed)
	req.Reply([]byte("to nobody"))
	receive(t, req.ctx.Done(), "the end of the handler's context")
}

func testBusyNode(t caseRun) {
	a := t.join(alice, silentHandler)
	t.join(bob, transport.HandlerFunc(func(_ context.Context, req *transport.Request) {
		req.Refuse("disk asleep")
	}))
	_, err := a.Call(timeoutContext(t, testTimeout), bob, 1, nil)
	if !errors.Is(err, transport.ErrBusy) || !transport.NotRun(err) || !strings.Contains(err.Error(), "disk asleep") {
		t.Errorf("call: %v", err)
	}
}

func testFirstReplyWins(t caseRun) {
	a := t.join(alice, silentHandler)
	t.join(bob, transport.HandlerFunc(func(_ context.Context, req *transport.Request) {
		req.Reply([]byte("first"))
		req.Reply([]byte("second"))
		req.Refuse("third")
	}))
	for range 10 {
		if got, err := a.Call(timeoutContext(t, testTimeout), bob, 1, nil); err != nil || string(got) != "first" {
			t.Fatalf("reply %q, error %v", got, err)
		}
	}
}

func testLateReply(t caseRun) {
	handler, requests := newCollector(1)
	a := t.join(alice, silentHandler)
	t.join(bob, handler)
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	gone := startCall(ctx, a, "")
	late := receive(t, requests, "the request")
	cancel()
	receive(t, gone, "the end of the call")
	next := startCall(timeoutContext(t, testTimeout), a, "")
	req := receive(t, requests, "the next request")
	late.Reply([]byte("late"))
	req.Reply([]byte("in time"))
	if got := receive(t, next, "the reply"); got.err != nil || string(got.reply) != "in time" {
		t.Errorf("reply %q, error %v", got.reply, got.err)
	}
}

func testReplyAfterClose(t caseRun) {
	handler, requests := newCollector(2)
	a := t.join(alice, silentHandler)
	b := t.join(bob, handler)
	one, two := startCall(timeoutContext(t, testTimeout), a, ""), startCall(timeoutContext(t, testTimeout), a, "")
	first, second := receive(t, requests, "a request"), receive(t, requests, "a request")
	if err := b.Close(); err != nil {
		t.Fatal(err)
	}
	first.Reply([]byte("too late"))
	second.Refuse("too late")
	for _, call := range []<-chan result{one, two} {
		if got := receive(t, call, "the end of the call"); got.err == nil || transport.NotRun(got.err) {
			t.Errorf("reply %q, error %v", got.reply, got.err)
		}
	}
}

func testSlowRequests(t caseRun) {
	const slow = 1000
	requests := make(chan *transport.Request, slow)
	a := t.join(alice, silentHandler)
	t.join(bob, transport.HandlerFunc(func(_ context.Context, req *transport.Request) {
		if string(req.Body) == "slow" {
			requests <- req
			return
		}
		req.Reply(req.Body)
	}))
	ctx := timeoutContext(t, testTimeout)
	waiting := make([]<-chan result, slow)
	for i := range waiting {
		waiting[i] = startCall(ctx, a, "slow")
	}
	if _, err := a.Call(ctx, bob, 1, []byte("fast")); err != nil {
		t.Errorf("fast call: %v", err)
	}
	for range waiting {
		receive(t, requests, "a slow request").Reply(nil)
	}
	for _, call := range waiting {
		if got := receive(t, call, "a slow reply"); got.err != nil {
			t.Errorf("slow call: %v", got.err)
		}
	}
}

func testStalledNode(t caseRun) {
	release := make(chan struct{})
	a := t.join(alice, silentHandler)
	t.join(bob, transport.HandlerFunc(func(_ context.Context, req *transport.Request) {
		<-release // blocks on purpose, which a real handler must never do
		req.Reply(nil)
	}))
	t.join(carol, echoHandler)
	stalled := startCall(timeoutContext(t, testTimeout), a, "")
	also := startCall(timeoutContext(t, testTimeout), a, "")
	for range 100 {
		if _, err := a.Call(timeoutContext(t, testTimeout), carol, 1, nil); err != nil {
			t.Fatalf("call to the healthy node: %v", err)
		}
	}
	close(release)
	for _, call := range []<-chan result{stalled, also} {
		if got := receive(t, call, "the end of a stalled call"); got.err != nil {
			t.Errorf("stalled call: %v", got.err)
		}
	}
}
