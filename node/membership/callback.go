package membership

import (
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"sync"

	"github.com/hashicorp/memberlist"

	"github.com/starling-kv/starling/kv"
)

// A callback is the only user message that nodes send through memberlist. Its encoding is:
//
//	byte     encoding version, 1
//	8 bytes  token chosen by the node that requested the callback
const (
	callBackEncoding = 1
	callBackLen      = 1 + 8
)

// callbackRegistry holds the tokens that this node has asked other nodes to send back to it. It is safe for
// concurrent use.
type callbackRegistry struct {
	mu       sync.Mutex
	expected map[uint64]chan struct{} // by token; the channel is closed when the token arrives
}

// ExpectCall returns a channel that is closed when another node sends token to this node's gossip address
// with [Gossip.CallBack]. The caller must call forget when it stops waiting.
func (g *Gossip) ExpectCall(token uint64) (called <-chan struct{}, forget func()) {
	c, arrived := &g.callbacks, make(chan struct{})
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.expected == nil {
		c.expected = make(map[uint64]chan struct{})
	}
	c.expected[token] = arrived
	return arrived, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.expected, token)
	}
}

// handleMessage processes a user message from another node. It ignores everything except an expected
// callback.
func (c *callbackRegistry) handleMessage(msg []byte) {
	if len(msg) != callBackLen || msg[0] != callBackEncoding {
		return
	}
	token := binary.BigEndian.Uint64(msg[1:])
	c.mu.Lock()
	defer c.mu.Unlock()
	if called, ok := c.expected[token]; ok {
		close(called)
		delete(c.expected, token)
	}
}

// CallBack sends token to a node's advertised gossip address, to test that address. It uses TCP, like
// memberlist's fallback probe. A nil error only means that some process accepted the message. Only the target
// node can tell whether the token reached it.
func (g *Gossip) CallBack(to kv.NodeID, token uint64) error {
	p, ok := g.table.snapshot().findByID(to)
	if !ok {
		return fmt.Errorf("node %s has not been seen", to)
	}
	at, err := netip.ParseAddrPort(p.Address)
	if err != nil {
		return fmt.Errorf("gossip address of node %s: %w", p.Name, err)
	}
	node := &memberlist.Node{Name: p.gossipName(), Addr: net.IP(at.Addr().AsSlice()), Port: at.Port()}
	return g.list.SendReliable(node, binary.BigEndian.AppendUint64([]byte{callBackEncoding}, token))
}
