package peer

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/node/transport/transporttest"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// fencedReplica is a fake replica that does nothing but reject requests whose digest of the ring layouts
// differs from its own.
type fencedReplica struct {
	stub

	store *fakeStore
}

func (f *fencedReplica) checkFence(digest uint64) error {
	f.store.mu.Lock()
	defer f.store.mu.Unlock()
	return f.store.checkFence(digest)
}

func (f *fencedReplica) Store(req message.StoreRequest, done func(error)) {
	done(f.checkFence(req.Fence.Digest))
}

func (f *fencedReplica) Value(req message.ValueRequest) ([]byte, error) {
	return nil, f.checkFence(req.Fence.Digest)
}

func (f *fencedReplica) FetchNow(req message.FetchRequest) (message.FetchReply, bool, error) {
	return message.FetchReply{}, false, f.checkFence(req.Fence.Digest)
}

func (f *fencedReplica) Names(req message.ListRequest) (message.ListReply, error) {
	return message.ListReply{}, f.checkFence(req.Fence.Digest)
}

// slowTransport delays each request and reply in proportion to its size, and counts the bytes in each
// direction.
type slowTransport struct {
	transport.Transport

	lose     atomic.Bool // drop the next large reply
	sent     atomic.Int64
	received atomic.Int64
	factor   time.Duration // delay per byte
}

func (s *slowTransport) Call(ctx context.Context, to kv.NodeID, m transport.Method, body []byte) ([]byte, error) {
	s.sent.Add(int64(len(body)))
	time.Sleep(time.Duration(len(body)) * s.factor)
	reply, err := s.Transport.Call(ctx, to, m, body)
	s.received.Add(int64(len(reply)))
	if len(reply) > 1<<10 && s.lose.Swap(false) {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	time.Sleep(time.Duration(len(reply)) * s.factor)
	return reply, err
}

func (s *slowTransport) Go(ctx context.Context, to kv.NodeID, m transport.Method, body []byte, done func([]byte, error)) {
	body = append([]byte(nil), body...)
	go func() { done(s.Call(ctx, to, m, body)) }()
}

// viewPair is a caller and a server that initially know different ring layouts.
type viewPair struct {
	client        *Client
	net           *slowTransport
	caller, other *fakeStore
}

func withViewPair(t *testing.T, caller, other ring.View, process uint64, fn func(ctx context.Context, m *viewPair)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		m := &viewPair{caller: newFakeStore(caller), other: newFakeStore(other)}
		remote := &fencedReplica{store: m.other}
		server := NewServer(Handlers{Replica: remote, Coordinator: remote, Learn: m.other.Learn, Source: m.other})
		wire := transporttest.NewNetwork()
		a := wire.Join(1, NewServer(Handlers{Replica: &stub{}, Coordinator: &stub{}}))
		b := wire.Join(2, transport.HandlerFunc(func(ctx context.Context, req *transport.Request) {
			req.From.Process = process
			server.Handle(ctx, req)
		}))
		m.net = &slowTransport{Transport: a, factor: 100 * time.Nanosecond}
		m.client = NewClient(Config{Self: 1, Local: &stub{}, Merger: m.caller, Views: m.caller, Transport: m.net})
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		fn(ctx, m)
		if err := errors.Join(a.Close(), b.Close()); err != nil {
			t.Error(err)
		}
		server.Wait()
	})
}

// callConcurrently makes 60 concurrent calls of several kinds, and returns the number that failed.
func (m *viewPair) callConcurrently(ctx context.Context) (failed int64) {
	calls := []func(message.Fence) error{
		func(f message.Fence) error {
			done := make(chan error, 1)
			m.client.Store(ctx, 2, message.StoreRequest{Fence: f, Key: key}, func(err error) { done <- err })
			return <-done
		},
		func(f message.Fence) error {
			done := make(chan error, 1)
			m.client.Fetch(ctx, 2, message.FetchRequest{Fence: f, Key: key}, func(_ message.FetchReply, err error) { done <- err })
			return <-done
		},
		func(f message.Fence) error {
			_, err := m.client.Value(ctx, 2, message.ValueRequest{Fence: f, Key: key, Dot: vclock.Dot{Actor: 1, Counter: 1}})
			return err
		},
	}
	var running sync.WaitGroup
	var failures atomic.Int64
	for i := range 60 {
		running.Go(func() {
			if m.client.withAgreedView(calls[i%len(calls)]) != nil {
				failures.Add(1)
			}
		})
	}
	running.Wait()
	return failures.Load()
}

// When two nodes know different ring layouts, all concurrent requests between them are rejected and retried.
// The layouts must be sent with only one of the retries, while the others wait. All requests together may
// take only as long as sending the layouts three times.
func TestViewIsSentOnce(t *testing.T) {
	old := viewOf(t, 100, nil)
	newer := viewOf(t, 99, old.Newest())
	size := int64(len(newer.Append(nil)))
	const small = 60 * 2 * 64 // bytes allowed for all traffic other than the ring layouts
	for name, tt := range map[string]struct {
		caller, other ring.View
		remote, back  int64 // number of times that the caller may send (remote) and receive (back) the full ring layouts
	}{
		"the caller's view is newer":             {newer, old, 1, 1},
		"the caller's view is older":             {old, newer, 0, 1},
		"each has a layout that the other lacks": {newer.Without(func(h ring.Hash) bool { return h == old.Newest().Hash() }), old, 1, 2},
	} {
		withViewPair(t, tt.caller, tt.other, 7, func(ctx context.Context, m *viewPair) {
			start := time.Now()
			if failed := m.callConcurrently(ctx); failed > 0 {
				t.Errorf("%s: %d requests failed", name, failed)
			}
			if took, most := time.Since(start), time.Duration(3*size)*m.net.factor+time.Millisecond; took > most {
				t.Errorf("%s: took %v, more than %v", name, took, most)
			}
			t.Logf("%s: %d bytes sent, %d received", name, m.net.sent.Load(), m.net.received.Load())
			if remote, back := m.net.sent.Load(), m.net.received.Load(); remote > tt.remote*size+small || back > tt.back*size+small {
				t.Errorf("%s: %d bytes sent, %d received, with views of %d bytes", name, remote, back, size)
			}
		})
	}
}

// If the reply that carries the server's ring layouts is lost, the server must send them again, and only the
// request whose reply was lost may fail.
func TestLostView(t *testing.T) {
	old := viewOf(t, 100, nil)
	newer := viewOf(t, 99, old.Newest())
	for name, views := range map[string][2]ring.View{"newer server": {old, newer}, "newer caller": {newer, old}} {
		withViewPair(t, views[0], views[1], 7, func(ctx context.Context, m *viewPair) {
			m.net.lose.Store(true)
			if failed := m.callConcurrently(ctx); failed > 1 {
				t.Errorf("%s: %d requests failed, want only the one whose reply was lost", name, failed)
			}
		})
	}
}
