package membership

import (
	"errors"
	"net"
	"time"

	"github.com/hashicorp/memberlist"
)

var errPartitioned = errors.New("the network is partitioned: starling dev heal ends the partition")

// partitionedTransport implements [Config.IsCut]. It filters only outgoing gossip, because the other side does the same.
type partitionedTransport struct {
	memberlist.NodeAwareTransport
	isCut func(address string) bool
}

// WriteTo is like WriteToAddress, but takes a plain address.
func (p partitionedTransport) WriteTo(b []byte, addr string) (time.Time, error) {
	return p.WriteToAddress(b, memberlist.Address{Addr: addr})
}

// WriteToAddress sends a packet, or drops it silently, as a network would.
func (p partitionedTransport) WriteToAddress(b []byte, addr memberlist.Address) (time.Time, error) {
	if p.isCut(addr.Addr) {
		return time.Now(), nil
	}
	return p.NodeAwareTransport.WriteToAddress(b, addr)
}

// DialAddressTimeout connects to addr, unless it is on the other side.
func (p partitionedTransport) DialAddressTimeout(addr memberlist.Address, timeout time.Duration) (net.Conn, error) {
	if p.isCut(addr.Addr) {
		return nil, errPartitioned
	}
	return p.NodeAwareTransport.DialAddressTimeout(addr, timeout)
}
