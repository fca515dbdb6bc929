package peer

import (
	"context"
	"encoding/binary"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// Waits has the clients of Redis that wait until something is stored: those of this node, and those
// of all nodes that wait at this one. Its methods return at once.
type Waits interface {
	// Called has a client of this node look again, and calls done once it has.
	Called(ticket uint64, done func())
	// Visited notes which clients of another node wait here no more, and reports whether a visit of
	// that node still lasts: see [Visit].
	Visited(from kv.NodeID, visit kv.HLC, gone []uint64) bool
}

// Visit says of clients of a node that they wait at another one.
type Visit struct {
	Number kv.HLC   // of the visit, which ends when the other node forgets the clients; 0: nothing is asked
	Gone   []uint64 // tickets of clients that wait no more
}

// Append appends the encoding of v.
func (v Visit) Append(dst []byte) []byte {
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, uint64(v.Number)), uint64(len(v.Gone)))
	for _, ticket := range v.Gone {
		dst = binary.AppendUvarint(dst, ticket)
	}
	return dst
}

const maxGone = 1 << 20 // tickets in one message

func decodeVisit(b []byte) (Visit, error) {
	rd := wire.NewReader(b)
	v := Visit{Number: kv.HLC(rd.Uvarint())}
	for range rd.Count(1, maxGone) {
		v.Gone = append(v.Gone, rd.Uvarint())
	}
	return v, closeMessage(rd, "message about waiting clients")
}

// CallClient has a client of another node look again. done is called once it has, or with the reason
// why that is not known.
func (c *Client) CallClient(ctx context.Context, to kv.NodeID, ticket uint64, done func(error)) {
	send(ctx, c, to, methodCallClient, plain(binary.AppendUvarint(nil, ticket)), func(b []byte, err error) {
		_, err = opened(b, err)
		done(err)
	})
}

func (s *Server) callClient(req *transport.Request) {
	rd := wire.NewReader(req.Body)
	ticket := rd.Uvarint()
	if err := closeMessage(rd, "call of a client"); err != nil || s.Waits == nil {
		s.answer(req, nil, err)
		return
	}
	s.Waits.Called(ticket, func() { s.answer(req, nil, nil) })
}

// Visit tells a node which clients wait there no more, and reports whether it knows the others.
func (c *Client) Visit(ctx context.Context, to kv.NodeID, v Visit) (known bool, err error) {
	b, err := c.call(ctx, to, methodVisit, v)
	if err != nil {
		return false, err
	}
	rd := wire.NewReader(b)
	return rd.Bool(), closeMessage(rd, "answer about waiting clients")
}

func (s *Server) visit(req *transport.Request) {
	v, err := decodeVisit(req.Body)
	known := err == nil && s.Waits != nil && s.Waits.Visited(req.From.ID, v.Number, v.Gone)
	s.answer(req, wire.AppendBool(nil, known), err)
}
