package sim

import (
	"errors"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// counterpart is the process that another one takes for a node.
type counterpart struct {
	endpoint *endpoint
	peer     transport.Peer // what it said of itself
}

// shake has two processes meet before the first word between them, as the real
// transport does: each decides whether it admits the other.
func shake(from, there *endpoint) error {
	if from.core.Load() == nil || there.core.Load() == nil {
		return nil // a test of the transport alone
	}
	if err := there.greet(from, true); err != nil {
		return err
	}
	return from.greet(there, false)
}

// greet takes o for its node, unless another process is connected that it took for
// it before. byOther says that o is the one that called. Whoever is admitted no longer
// loses its connection, as by [transport.TCP.Review].
func (e *endpoint) greet(o *endpoint, byOther bool) error {
	known := e.greeted[o.id]
	if known.endpoint == o && !e.disowns(o) {
		return nil
	}
	hello := o.core.Load().Hello()
	if err := e.core.Load().Admit(hello); err != nil {
		refused := transport.Refusal(err)
		refused.Remote, refused.Proven = byOther, true
		return refused
	}
	if known.endpoint != nil && !known.endpoint.dead.Load() && !e.net.deaf(e.id, o.id) {
		return &transport.HandshakeError{Reason: transport.ReasonOtherProcess, Text: "another process is connected", Remote: byOther}
	}
	if e.greeted == nil {
		e.greeted = make(map[kv.NodeID]counterpart)
	}
	hello.Name = o.self.Name
	e.greeted[o.id] = counterpart{o, hello.Peer()}
	return nil
}

// disowns reports whether a process that is connected is of a node that is gone.
func (e *endpoint) disowns(o *endpoint) bool {
	return e.core.Load() != nil && o.core.Load() != nil && errors.Is(e.core.Load().Admit(o.core.Load().Hello()), transport.ErrGone)
}

// as returns what a process said of itself when it was greeted.
func (e *endpoint) as(o *endpoint) transport.Peer {
	if known, ok := e.greeted[o.id]; ok {
		return known.peer
	}
	return o.self
}
