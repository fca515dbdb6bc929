package peer

import (
	"context"
	"encoding/binary"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// Waits tracks the clients of blocking Redis commands: the clients of this node, and the clients of any node
// that are queued at this node. Its methods must not block.
type Waits interface {
	// Wake makes a blocked client of this node retry its command, and calls done after the retry.
	Called(ticket uint64, done func())
	// Heartbeat removes the given tickets of another node's clients from this node's queues. It reports
	// whether the session with that node is still valid; see [Heartbeat].
	Visited(from kv.NodeID, visit kv.HLC, gone []uint64) bool
}

// Heartbeat is the message by which a node confirms that its blocked clients are still queued at another
// node.
type Visit struct {
	// Number identifies the session, which ends when the receiver forgets the clients. Zero requests no
	// check.
	Number kv.HLC
	Gone   []uint64 // tickets of the clients that have stopped waiting
}

// Append appends the encoding of v.
func (v Visit) Append(dst []byte) []byte {
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, uint64(v.Number)), uint64(len(v.Gone)))
	for _, ticket := range v.Gone {
		dst = binary.AppendUvarint(dst, ticket)
	}
	return dst
}

const maxGone = 1 << 20 // limit on the tickets in one heartbeat

func decodeHeartbeat(b []byte) (Visit, error) {
	rd := wire.NewReader(b)
	v := Visit{Number: kv.HLC(rd.Uvarint())}
	for range rd.Count(1, maxGone) {
		v.Gone = append(v.Gone, rd.Uvarint())
	}
	return v, closeMessage(rd, "message about waiting clients")
}

// WakeClient asks another node to make one of its blocked clients retry its command. done is called after the
// retry, or with an error if the outcome is unknown.
func (c *Client) CallClient(ctx context.Context, to kv.NodeID, ticket uint64, done func(error)) {
	sendAsync(ctx, c, to, methodWakeClient, rawMessage(binary.AppendUvarint(nil, ticket)), func(b []byte, err error) {
		_, err = unwrapReply(b, err)
		done(err)
	})
}

func (s *Server) handleWakeClient(req *transport.Request) {
	rd := wire.NewReader(req.Body)
	ticket := rd.Uvarint()
	if err := closeMessage(rd, "call of a client"); err != nil || s.Waits == nil {
		s.replyBytes(req, nil, err)
		return
	}
	s.Waits.Called(ticket, func() { s.replyBytes(req, nil, nil) })
}

// SendHeartbeat tells a node which clients have stopped waiting there, and reports whether that node still
// knows the remaining clients.
func (c *Client) Visit(ctx context.Context, to kv.NodeID, v Visit) (known bool, err error) {
	b, err := c.call(ctx, to, methodHeartbeat, v)
	if err != nil {
		return false, err
	}
	rd := wire.NewReader(b)
	return rd.Bool(), closeMessage(rd, "answer about waiting clients")
}

func (s *Server) handleHeartbeat(req *transport.Request) {
	v, err := decodeHeartbeat(req.Body)
	known := err == nil && s.Waits != nil && s.Waits.Visited(req.From.ID, v.Number, v.Gone)
	s.replyBytes(req, wire.AppendBool(nil, known), err)
}
