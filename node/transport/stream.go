package transport

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"net"

	"github.com/starling-kv/starling/kv"
)

// laneStream is the lane number that requests a raw stream instead of a lane of a link. A node that accepts
// no streams closes the connection.
const laneStream = 255

// DialStream opens an authenticated connection to a node, for any protocol other than calls. The peer
// receives the connection through [Options.Stream]. The caller must close it.
func (t *TCP) DialStream(ctx context.Context, to kv.NodeID) (net.Conn, error) {
	p, err := t.getPeer(to)
	if err != nil {
		return nil, err
	}
	addr, ok := t.opts.Resolve(to)
	if !ok {
		return nil, notRun(to, ErrUnknownPeer)
	}
	var random [8]byte
	_, _ = rand.Read(random[:]) // rand.Read crashes the process instead of returning an error
	lane := laneID{link: binary.BigEndian.Uint64(random[:]), lane: laneStream}
	s, _, err := p.dialLane(addr, lane) //nolint:contextcheck // options bound it
	if err == nil && ctx.Err() != nil {
		s.abort()
		err = ctx.Err()
	}
	if err != nil {
		return nil, notRun(to, err)
	}
	return s, nil
}

// offerStream passes a connection that was opened as a stream to [Options.Stream], and reports whether it was
// accepted.
func (t *TCP) offerStream(id laneID, s socket) bool {
	return id.lane == laneStream && t.opts.Stream != nil && t.opts.Stream(s)
}
