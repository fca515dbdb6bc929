package peer

import (
	"context"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// loopback passes calls to a server, and remembers the last method and reply.
type loopback struct {
	transport.Transport

	server *Server
	method transport.Method
	reply  []byte
}

func (*loopback) RoundTrip(kv.NodeID) time.Duration { return 0 }

func (l *loopback) Go(ctx context.Context, _ kv.NodeID, m transport.Method, body []byte, done func([]byte, error)) {
	transport.NewRequest(ctx, time.Now().Add(time.Minute), transport.Peer{}, m, body, func(reply []byte, err error) {
		l.method, l.reply = m, reply
		done(reply, err)
	}).Serve(l.server) //nolint:contextcheck // the request carries the context
}

// waitingCoordinator claims that each write has waited for node 3.
type waitingCoordinator struct{ Coordinator }

func (waitingCoordinator) TryServeForward(ctx context.Context, _ message.ForwardRequest, done func(message.PutResult, error)) bool {
	trace.From(ctx).NoteWait(trace.Wait{Stage: trace.StageReplica, Node: 3, Took: time.Second}, time.Now())
	done(message.PutResult{}, nil)
	return true
}

func TestForwardedWriteReportsItsWait(t *testing.T) {
	tracer := new(trace.Tracer)
	link := &loopback{server: NewServer(Handlers{Coordinator: waitingCoordinator{}, Tracer: tracer})}
	defer link.server.Wait()
	c := NewClient(Config{Self: 1, Transport: link})
	for _, rec := range []*trace.Recorder{new(trace.Recorder), tracer.Start(trace.Request{}, time.Time{}, nil)} {
		req := &message.ForwardRequest{Put: message.Put{Options: message.Options{N: 3}, Key: kv.Key{Bucket: "b", Name: "k"}}}
		c.ForwardAll(trace.With(t.Context(), rec), 2, []*message.ForwardRequest{req, req}, func(_ int, _ message.PutResult, err error) {
			if err != nil {
				t.Error(err)
			}
		})
		if (link.method == methodTraced) != rec.IsTracing() || rec.LongestWait().Node != 3 {
			t.Errorf("traced %t: got method %d and the reply %q", rec.IsTracing(), link.method, link.reply)
		}
	}
}

func TestTraceTellsFailedDialFromSilence(t *testing.T) {
	for wasSent, want := range map[bool]string{false: errNotConnected.Error(), true: "no reply before the deadline"} {
		failed := &transport.CallError{MayHaveRun: wasSent, Err: context.DeadlineExceeded}
		if got := trace.DescribeError(explainCallError(failed)); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
