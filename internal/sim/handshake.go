package sim

import (
	"errors"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// admittedPeer is the process that another one takes for a node.
type admittedPeer struct {
	endpoint *Endpoint
	peer     transport.Peer // what it said of itself
}

// performHandshake has two processes meet before the first word between them, as the real
// transport does: each decides whether it admits the other.
func performHandshake(from, target *Endpoint) error {
	if from.Core.Load() == nil || target.Core.Load() == nil {
		return nil // a test of the transport alone
	}
	if err := target.admitPeer(from, true); err != nil {
		return err
	}
	return from.admitPeer(target, false)
}

// admitPeer takes o for its node, unless another process is connected that it took for
// it before. byOther says that o is the one that called. Whoever is admitted no longer
// loses its connection, as by [transport.TCP.Review].
func (e *Endpoint) admitPeer(o *Endpoint, byOther bool) error {
	known := e.peers[o.id]
	if known.endpoint == o && !e.HasRemoved(o) {
		return nil
	}
	hello := o.Core.Load().Hello()
	if err := e.Core.Load().Admit(hello); err != nil {
		refused := transport.Refusal(err)
		refused.Remote, refused.Proven = byOther, true
		return refused
	}
	if known.endpoint != nil && !known.endpoint.dead.Load() && !e.net.IsKnownCut(e.id, o.id) {
		return &transport.HandshakeError{Reason: transport.ReasonOtherProcess, Text: "another process is connected", Remote: byOther}
	}
	if e.peers == nil {
		e.peers = make(map[kv.NodeID]admittedPeer)
	}
	hello.Name = o.self.Name
	e.peers[o.id] = admittedPeer{o, hello.Peer()}
	return nil
}

// HasRemoved reports whether a process that is connected is of a node that is gone.
func (e *Endpoint) HasRemoved(o *Endpoint) bool {
	return e.Core.Load() != nil && o.Core.Load() != nil && errors.Is(e.Core.Load().Admit(o.Core.Load().Hello()), transport.ErrGone)
}

// peerInfo returns what a process said of itself when it was greeted.
func (e *Endpoint) peerInfo(o *Endpoint) transport.Peer {
	if known, ok := e.peers[o.id]; ok {
		return known.peer
	}
	return o.self
}
