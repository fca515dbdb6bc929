package peer

import (
	"cmp"
	"context"
	"encoding/binary"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// The node that executes a forwarded request reports its longest wait, so that the sender's slow log can name the cause. The
// report precedes the reply: replyWaited, the stage, the node and the microseconds.

// minReportedWait keeps the replies of fast requests short.
const minReportedWait = time.Millisecond

var recorders = sync.Pool{New: func() any { return new(trace.Recorder) }}

// recordWaits gives a forwarded request a recorder, unless it is traced and has one.
func (s *Server) recordWaits(req *transport.Request) {
	if s.Tracer != nil && req.Recorder() == nil {
		rec, _ := recorders.Get().(*trace.Recorder) // the pool holds no other type
		rec.Reset(time.Now())
		req.SetRecorder(rec)
	}
}

// appendWait appends the report for a request, if it needs one, and releases its recorder. It must be called only once.
func (s *Server) appendWait(dst []byte, req *transport.Request) []byte {
	rec := req.Recorder()
	if rec == nil {
		return dst
	}
	w := rec.LongestWait()
	if !rec.IsTracing() {
		recorders.Put(rec)
	}
	if w.Took < minReportedWait {
		return dst
	}
	dst = binary.AppendUvarint(append(dst, replyWaited, byte(w.Stage)), uint64(cmp.Or(w.Node, s.Tracer.Self)))
	return binary.AppendUvarint(dst, uint64(w.Took.Microseconds()))
}

// cutWait notes the report that precedes a reply, if there is one, and returns the reply. rec may be nil.
func cutWait(rec *trace.Recorder, reply []byte) []byte {
	if len(reply) == 0 || reply[0] != replyWaited {
		return reply
	}
	rd := wire.NewReader(reply[1:])
	w := trace.Wait{Stage: trace.Stage(rd.Byte()), Node: kv.NodeID(rd.Uvarint()), Took: time.Duration(rd.Uvarint()) * time.Microsecond}
	if rd.Err() != nil {
		return nil
	}
	rec.NoteWait(w, time.Now().Add(-w.Took))
	return rd.Rest()
}

// forwardCallback is [decodeCallback] for the reply to a forwarded request.
func forwardCallback[R any](ctx context.Context, c *Client, decode func([]byte) (R, error), done func(R, error)) func([]byte, error) {
	rec := trace.From(ctx)
	return func(b []byte, err error) { deliverReply(c, cutWait(rec, b), err, decode, done) }
}
