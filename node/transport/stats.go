package transport

import "sync/atomic"

// Stats holds the counters of a [TCP] transport since it started. Connections is a gauge of the open
// connections, both dialed and accepted.
type Stats struct {
	Calls             uint64 // calls made by this node
	BytesIn, BytesOut uint64 // bytes of frames, excluding handshakes
	Refused           uint64 // calls and replies dropped because a local queue was full
	Busy              uint64 // incoming requests that this node rejected without running them
	CorruptFrames     uint64 // corrupt frames received, each of which ended its link
	Dials             uint64 // connection attempts
	Connections       int64
	// HandshakesRefused counts the handshakes that either side rejected, by reason. Unknown reasons are
	// counted under 0.
	HandshakesRefused map[Reason]uint64
}

type counters struct {
	calls, bytesIn, bytesOut, refused, busy, corrupt, dials atomic.Uint64

	connections atomic.Int64
	handshakes  [len(reasonNames)]atomic.Uint64
}

func (c *counters) countRefusedHandshake(r Reason) {
	if int(r) >= len(c.handshakes) {
		r = 0
	}
	c.handshakes[r].Add(1)
}

func (c *counters) snapshot() Stats {
	s := Stats{
		Calls:             c.calls.Load(),
		BytesIn:           c.bytesIn.Load(),
		BytesOut:          c.bytesOut.Load(),
		Refused:           c.refused.Load(),
		Busy:              c.busy.Load(),
		CorruptFrames:     c.corrupt.Load(),
		Dials:             c.dials.Load(),
		Connections:       c.connections.Load(),
		HandshakesRefused: make(map[Reason]uint64),
	}
	for r := range c.handshakes {
		if n := c.handshakes[r].Load(); n > 0 {
			s.HandshakesRefused[Reason(r)] = n
		}
	}
	return s
}
