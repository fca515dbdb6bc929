package transport_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/node/transport/transporttest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestNetworkConforms(t *testing.T) {
	t.Parallel()
	transporttest.Run(t, inProcess)
}

// This test runs in a synctest bubble, where time is virtual. It hangs if the in-process network blocks on
// anything but a channel.
func TestNetworkConformsInVirtualTime(t *testing.T) {
	for _, c := range transporttest.Cases() {
		t.Run(c.Name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { c.Run(t, inProcess(t)) })
		})
	}
}

func inProcess(t *testing.T) transporttest.Join {
	t.Helper()
	network := transporttest.NewNetwork()
	return func(id kv.NodeID, h transport.Handler) transport.Transport {
		return closeOnCleanup(t, network.Join(id, h))
	}
}

// closeOnCleanup closes a transport when the test ends, and returns the transport.
func closeOnCleanup[T transport.Transport](tb testing.TB, tr T) T {
	tb.Helper()
	tb.Cleanup(func() {
		if err := tr.Close(); err != nil {
			tb.Errorf("close: %v", err)
		}
	})
	return tr
}

func TestTCPConforms(t *testing.T) {
	t.Parallel()
	transporttest.Run(t, func(t *testing.T) transporttest.Join {
		t.Helper()
		return newCluster(t).join
	})
}

func TestTCPConformsWithMixedTLS(t *testing.T) {
	t.Parallel()
	transporttest.Run(t, func(t *testing.T) transporttest.Join {
		t.Helper()
		c := newCluster(t)
		return func(id kv.NodeID, h transport.Handler) transport.Transport {
			change := func(o *transport.Options) { o.Plain = true }
			if id%2 == 0 {
				change = nil
			}
			return c.start(id, h, "127.0.0.1:0", change)
		}
	})
}

// pair is an in-process network of two nodes. The second node passes its requests to the test.
type pair struct {
	*transporttest.Network

	a, b     transport.Transport
	requests chan *transport.Request
	ended    chan error // receives the context error of each request when its context ends
}

const alice, bob kv.NodeID = 1, 2

func newPair(t *testing.T) *pair {
	t.Helper()
	p := &pair{
		Network:  transporttest.NewNetwork(),
		requests: make(chan *transport.Request, 10),
		ended:    make(chan error, 10),
	}
	p.a = closeOnCleanup(t, p.Join(alice, echoHandler))
	p.b = closeOnCleanup(t, p.Join(bob, transport.HandlerFunc(func(ctx context.Context, req *transport.Request) {
		p.requests <- req
		context.AfterFunc(ctx, func() { p.ended <- ctx.Err() })
	})))
	return p
}

// call starts a call from the first node to the second.
func (p *pair) call(ctx context.Context) <-chan error {
	done := make(chan error, 1)
	go func() {
		_, err := p.a.Call(ctx, bob, 1, nil)
		done <- err
	}()
	return done
}

func wantLost(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) || transport.NotRun(err) {
		t.Errorf("call: %v, want %v and MayHaveRun", err, want)
	}
}

func TestNetworkPartitionDropsRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t)
		p.Cut(alice, bob, true)
		wantLost(t, <-p.call(timeoutContext(t, time.Minute)), context.DeadlineExceeded)
		if len(p.requests) != 0 {
			t.Error("the request arrived")
		}
		if _, err := p.b.Call(timeoutContext(t, time.Minute), alice, 1, nil); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("the reply of the other direction arrived: %v", err)
		}
		if err := p.a.Reachable(timeoutContext(t, time.Minute), bob); !errors.Is(err, context.DeadlineExceeded) || !transport.NotRun(err) {
			t.Errorf("reachable: %v", err)
		}
		p.Cut(alice, bob, false)
		done := p.call(timeoutContext(t, time.Minute))
		(<-p.requests).Reply(nil)
		if err := <-done; err != nil {
			t.Errorf("after the partition healed: %v", err)
		}
	})
}

func TestNetworkPartitionDropsReplies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t)
		p.Cut(bob, alice, true)
		done := p.call(timeoutContext(t, time.Minute))
		(<-p.requests).Reply(nil)
		wantLost(t, <-done, context.DeadlineExceeded)
	})
}

func TestNetworkPartitionDropsCancellation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		done := p.call(ctx)
		<-p.requests
		p.Cut(alice, bob, true)
		cancel()
		wantLost(t, <-done, context.Canceled)
		if err := <-p.ended; !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("the handler's context ended with %v", err)
		}
	})
}

func TestNetworkNodeDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t)
		done := p.call(timeoutContext(t, time.Minute))
		held := <-p.requests
		p.SetDown(bob, true)
		wantLost(t, <-done, transport.ErrLost)
		if err := <-p.ended; !errors.Is(err, context.Canceled) {
			t.Errorf("the handler's context ended with %v", err)
		}
		if err := <-p.call(timeoutContext(t, time.Minute)); !errors.Is(err, transport.ErrRefused) || !transport.NotRun(err) {
			t.Errorf("call to a node that is down: %v", err)
		}
		if _, err := p.b.Call(timeoutContext(t, time.Minute), alice, 1, nil); !errors.Is(err, transport.ErrUnreachable) {
			t.Errorf("call from a node that is down: %v", err)
		}
		p.SetDown(bob, false)
		done = p.call(timeoutContext(t, time.Minute))
		held.Reply([]byte("from another start"))
		(<-p.requests).Reply(nil)
		if err := <-done; err != nil {
			t.Errorf("call to the node that is back: %v", err)
		}
	})
}

func TestNetworkCountsStarts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t)
		for want := range uint64(3) {
			done := p.call(timeoutContext(t, time.Minute))
			req := <-p.requests
			if req.From.Start != want+1 {
				t.Errorf("start %d, want %d", req.From.Start, want+1)
			}
			req.Reply(nil)
			if err := <-done; err != nil {
				t.Errorf("call: %v", err)
			}
			if err := p.a.Close(); err != nil {
				t.Fatal(err)
			}
			p.a = closeOnCleanup(t, p.Join(alice, echoHandler))
		}
	})
}

func TestNetworkInboxIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := transporttest.NewNetwork()
		release := make(chan struct{})
		from := closeOnCleanup(t, network.Join(alice, echoHandler))
		closeOnCleanup(t, network.Join(bob, transport.HandlerFunc(func(_ context.Context, req *transport.Request) {
			<-release
			req.Reply(nil)
		})))
		const calls = 8192 + 10
		errs := make(chan error, calls)
		ctx := timeoutContext(t, time.Minute)
		for range calls {
			go func() {
				_, err := from.Call(ctx, bob, 1, nil)
				errs <- err
			}()
		}
		synctest.Wait()
		if len(errs) != calls-8192-1 { // 8192 requests are queued, and one is in the handler
			t.Errorf("%d calls were refused", len(errs))
		}
		close(release)
		for range calls {
			if err := <-errs; err != nil && (!errors.Is(err, transport.ErrQueueFull) || !transport.NotRun(err)) {
				t.Errorf("call: %v", err)
			}
		}
	})
}
