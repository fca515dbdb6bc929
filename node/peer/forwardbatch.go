package peer

import (
	"context"
	"encoding/binary"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// The writes of one pipeline share one call to each home. The request is a sequence number, followed by the
// [message.ForwardRequest] of each write. The reply has the replies that the writes would have got alone. Each element
// is preceded by its length. Different clients do not share a call, because a locked key would delay them all.
// Only Redis commands are pipelined, so the replies carry no session tokens.

// ForwardAll implements [message.Forwarder].
func (c *Client) ForwardAll(
	ctx context.Context, to kv.NodeID, all []*message.ForwardRequest, done func(i int, result message.PutResult, err error),
) {
	for next := 0; next < len(all); {
		first := next
		if next == len(all)-1 {
			c.Forward(ctx, to, *all[first], func(result message.PutResult, err error) { done(first, result, err) })
			next++
			continue
		}
		body, one, rec := getBuffer(), getBuffer(), trace.From(ctx)
		*body = binary.AppendUvarint(*body, c.lastSequence.Add(1))
		for ; next < len(all) && next-first < maxKeys && len(*body) < fullBatchBytes; next++ {
			*one = all[next].Append((*one)[:0])
			*body = wire.AppendBytes(*body, *one)
		}
		c.sendBatch(ctx, to, methodForwardAll, *body, next-first, func(i int, reply []byte, err error) {
			deliverReply(c, cutWait(rec, reply), err, message.DecodePutResult, func(got message.PutResult, err error) { done(first+i, got, err) })
		})
		putBuffer(one)
		putBuffer(body)
	}
}

// errStillRunning makes the sender repeat a write at the same home, where the write's ID prevents a second execution.
var errStillRunning = &kv.Error{
	Code: kv.CodeTimeout, Outcome: kv.Unknown,
	Message: "the key's home replica has not finished the write in time: read the key",
}

// forwardOutcomes collects the results of a batch at the home.
type forwardOutcomes struct {
	server *Server
	req    *transport.Request
	from   transport.Peer

	mu      sync.Mutex
	replies [][]byte // nil once the reply has been sent
	open    int
}

func (s *Server) handleForwardAll(ctx context.Context, req *transport.Request, body []byte) {
	elements, err := splitBatch(body)
	if err != nil {
		req.Refuse(err.Error())
		return
	}
	outcomes := &forwardOutcomes{server: s, req: req, from: req.From, replies: make([][]byte, len(elements)), open: len(elements)}
	// The reply leaves after half of the time at the latest, so that one slow write cannot make the others time out.
	// That write goes on, although a reply cancels ctx.
	end, _ := ctx.Deadline()
	timer := time.AfterFunc(time.Until(end)/2, outcomes.sendReply)
	running := &deadline.Context{Parent: context.WithoutCancel(ctx), At: end}
	for i, element := range elements {
		if i > 0 && s.OnResume != nil {
			s.OnResume(0)
		}
		s.serveForward(running, element, func(result message.PutResult, err error) { //nolint:contextcheck // running is a child of ctx
			if outcomes.setResult(i, &result, err) && timer.Stop() {
				running.Cancel()
				outcomes.sendReply()
			}
		})
	}
}

// serveForward starts one write of a batch.
func (s *Server) serveForward(ctx context.Context, body []byte, done func(message.PutResult, error)) {
	m, err := message.DecodeForwardRequest(body)
	if err != nil {
		done(message.PutResult{}, errNotApplied(err))
		return
	}
	if s.Coordinator.TryServeForward(ctx, m, done) {
		return
	}
	slow := m // only this copy escapes to the heap
	if !s.tryRun(s.workerSlots, func() { done(s.Coordinator.ServeForward(ctx, slow)) }) {
		done(message.PutResult{}, message.ErrHomeAtCapacity)
	}
}

// setResult records the result of the i-th write, and reports whether it completes the batch.
func (o *forwardOutcomes) setResult(i int, result *message.PutResult, err error) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	switch {
	case o.replies == nil:
		return false
	case err != nil:
		o.replies[i] = o.server.encodeError(o.from, err)
	default:
		o.replies[i] = result.Append(append(make([]byte, 0, 96), replyOK))
	}
	o.open--
	return o.open == 0
}

func (o *forwardOutcomes) sendReply() {
	o.mu.Lock()
	replies := o.replies
	o.replies = nil
	o.mu.Unlock()
	buf := getBuffer()
	report := o.server.appendWait(make([]byte, 0, 32), o.req) // precedes only the first reply
	for _, reply := range replies {
		if reply == nil {
			reply = o.server.encodeError(o.from, errStillRunning)
		}
		*buf = append(append(binary.AppendUvarint(*buf, uint64(len(report)+len(reply))), report...), reply...)
		report = nil
	}
	o.req.Reply(*buf)
	putBuffer(buf)
}
