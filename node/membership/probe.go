package membership

import (
	"context"
	"errors"
	"net"
	"slices"
	"time"

	"github.com/hashicorp/memberlist"
	"go.uber.org/zap"
)

// probeResult describes the process at a gossip address.
type probeResult struct {
	address string // the dialed address
	err     error  // why no node of this cluster responded; node and listed are set only if it is nil
	silent  bool   // the probe timed out, so a process may be running there
	node    Peer   // the node that responded
	listed  []Peer // the nodes that it knows, including itself
}

// isRunning reports whether a node responded that takes part in gossip.
func (r probeResult) isRunning() bool { return r.err == nil && !r.node.held }

var (
	errProbeOnly    = errors.New("a probe only reads the state of a node")
	errNotInCluster = errors.New("the node does not belong to this cluster")
)

// probeAddress reads the list of nodes from the process at address, which learns nothing about this node. A probe
// is a state exchange in which one side is empty, so nodes of all releases respond to it.
func (g *Gossip) probeAddress(address string) probeResult {
	result, began, p := probeResult{address: address}, time.Now(), &prober{transport: g.transport}
	if result.err = p.exchangeState(g.keys, address); result.err != nil {
		result.silent = time.Since(began) >= connectTimeout
		return result
	}
	cluster, _ := g.views.Cluster()
	at := slices.IndexFunc(p.listed, func(n Peer) bool { return n.gossipName() == p.sender || n.held })
	if at < 0 || p.listed[at].Cluster != cluster {
		result.err = errNotInCluster
		return result
	}
	result.node, result.listed = p.listed[at], p.listed
	return result
}

// prober is the transport and the delegate of a memberlist instance that lives for one probe. The instance has no
// sockets, and admits no node, not even its own.
type prober struct {
	transport *guardedTransport // nil before the node has opened its sockets
	sender    string            // gossip name of the node that responded; a held node sends none, but lists only itself
	listed    []Peer
}

func (p *prober) exchangeState(keys *memberlist.Keyring, address string) error {
	lc := memberlist.DefaultLANConfig()
	lc.Name, lc.Keyring, lc.Label, lc.TCPTimeout, lc.EnableCompression = "(probe)", keys, protocolLabel, streamTimeout, false
	lc.ProbeInterval, lc.GossipInterval, lc.PushPullInterval = 0, 0, 0
	lc.Transport, lc.Delegate, lc.Alive, lc.Merge, lc.Logger = p, p, p, p, newMemberlistLogger(zap.NewNop())
	list, err := memberlist.Create(lc)
	if err != nil {
		return err
	}
	_, err = list.Join([]string{address})
	return errors.Join(err, list.Shutdown())
}

// NotifyMerge records the nodes that the other side lists.
func (p *prober) NotifyMerge(nodes []*memberlist.Node) error {
	for _, n := range nodes {
		m, err := decodeMetadata(n.Meta)
		if err != nil {
			continue
		}
		peer := newPeer(n.Name, n.Address(), m)
		if n.State == memberlist.StateLeft {
			peer.State = Left
		} else if n.State == memberlist.StateDead && !m.leaving {
			peer.State = Dead
		}
		p.listed = append(p.listed, peer)
	}
	return nil
}

// MergeRemoteState records which node has responded.
func (p *prober) MergeRemoteState(b []byte, _ bool) {
	if s, err := decodeState(b); err == nil {
		p.sender = s.sender.name
	}
}

// DialTimeout opens the connection for the probe.
func (p *prober) DialTimeout(address string, _ time.Duration) (net.Conn, error) {
	if p.transport == nil {
		return (&net.Dialer{Timeout: connectTimeout}).DialContext(context.Background(), "tcp", address)
	}
	return p.transport.DialTimeout(address, connectTimeout)
}

// FinalAdvertiseAddr returns a placeholder, which is never sent.
func (*prober) FinalAdvertiseAddr(string, int) (net.IP, int, error) { return net.IPv6loopback, 1, nil }

func (*prober) NotifyAlive(*memberlist.Node) error        { return errProbeOnly }
func (*prober) NodeMeta(int) []byte                       { return nil }
func (*prober) NotifyMsg([]byte)                          {}
func (*prober) GetBroadcasts(int, int) [][]byte           { return nil }
func (*prober) LocalState(bool) []byte                    { return nil }
func (*prober) WriteTo([]byte, string) (time.Time, error) { return time.Time{}, errProbeOnly }
func (*prober) PacketCh() <-chan *memberlist.Packet       { return nil }
func (*prober) StreamCh() <-chan net.Conn                 { return nil }
func (*prober) Shutdown() error                           { return nil }
