package membership

import (
	"encoding/binary"
	"fmt"
	"time"

	"github.com/hashicorp/memberlist"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/ring"
)

// peersEncoding is the version of the stored peer list, which has the form:
//
//	byte    encoding version, 1
//	varint  number of peers
//	for each peer: string gossip name, string gossip address, bytes metadata
const peersEncoding = 1

// appendPeers appends the encoded peer list to dst. It omits volatile fields such as the view digest, so that
// the list needs to be saved only rarely.
func appendPeers(dst []byte, peers []Peer) []byte {
	dst = append(dst, peersEncoding)
	dst = binary.AppendUvarint(dst, uint64(len(peers)))
	for _, p := range peers {
		dst = wire.AppendString(dst, p.gossipName())
		dst = wire.AppendString(dst, p.Address)
		dst = wire.AppendBytes(dst, metadata{
			id:          p.ID,
			start:       p.Start,
			cluster:     p.Cluster,
			weight:      p.Weight,
			peerAddress: p.PeerAddress,
			clientURL:   p.ClientURL,
			zone:        p.Zone,
		}.encode())
	}
	return dst
}

// decodePeers decodes the output of appendPeers. The peers are marked [Dead] until gossip sees them again.
func decodePeers(b []byte) ([]Peer, error) {
	r := wire.NewReader(b)
	if v := r.Byte(); v != peersEncoding && r.Err() == nil {
		r.Fail(fmt.Errorf("%w (%d)", errVersion, v))
	}
	n := r.Count(3, maxPeers)
	var peers []Peer
	for i := 0; i < n && r.Err() == nil; i++ {
		gossipName, address := r.String(ring.MaxNameLen), r.String(ring.MaxAddressLen)
		m, err := decodeMetadata(r.Bytes(memberlist.MetaMaxSize))
		if err != nil {
			r.Fail(err)
		}
		p := newPeer(gossipName, address, m)
		p.State = Dead
		peers = append(peers, p)
	}
	if err := r.Close(); err != nil {
		return nil, fmt.Errorf("stored peers: %w", err)
	}
	return peers, nil
}

// loadPeers returns the peers that the previous process saved. If they cannot be read, it logs a warning and
// returns nil, and the node relies on its seeds.
func (g *Gossip) loadPeers() []Peer {
	b, err := g.cfg.Peers.LoadPeers()
	if err == nil && len(b) > 0 {
		var peers []Peer
		if peers, err = decodePeers(b); err == nil {
			return peers
		}
	}
	if err != nil {
		g.log.Warn("the addresses of the other nodes could not be read: going by the seeds", zap.Error(err))
	}
	return nil
}

// saveInterval is the minimum time between two saves of the peer list.
const saveInterval = time.Second

// runPeerSaver saves the peer list whenever it changes, and one last time during Close.
func (g *Gossip) runPeerSaver() {
	saved := ""
	save := func() {
		now := string(appendPeers(nil, g.peersToSave()))
		if now == saved {
			return
		}
		if err := g.cfg.Peers.SavePeers([]byte(now)); err != nil {
			g.log.Warn("the addresses of the other nodes could not be saved", zap.Error(err))
			return
		}
		saved = now
	}
	for {
		select {
		case <-g.ctx.Done():
			save()
			return
		case <-g.peersChanged:
			save()
		}
		select {
		case <-g.ctx.Done():
		case <-time.After(saveInterval):
		}
	}
}

// isTransient reports whether p is not worth contacting or saving. That applies to a node that is neither
// alive nor a member of the layout, because it knows where to find the members if it returns. It also applies
// to an outdated entry, such as an alias, of a node that is alive under another gossip name.
func (g *Gossip) isTransient(p Peer) bool {
	layout := newestLayout(g.views.Current())
	if layout == nil || p.State == Alive {
		return false
	}
	if now, _ := g.table.snapshot().findByID(p.ID); now.State == Alive {
		return true
	}
	_, member := layout.Member(p.ID)
	return !member
}

// peersToSave returns the known peers, without this node and without transient ones.
func (g *Gossip) peersToSave() []Peer {
	var others []Peer
	for _, p := range g.table.snapshot().peers {
		if p.gossipName() != g.cfg.gossipName() && !g.isTransient(p) {
			others = append(others, p)
		}
	}
	return others
}
