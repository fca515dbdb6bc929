package membership

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// State is a node's liveness according to gossip. Memberlist does not expose suspicions, so a suspected node
// counts as alive.
type State uint8

// The liveness states of a [Peer]. None of them removes a node from the ring layout. Only the log distinguishes Left
// from Dead. A node that shut down gracefully can appear as Dead, because gossip may deliver memberlist's notice of its
// departure before its own announcement.
const (
	Alive State = iota
	Dead        // the node does not respond, or has not been seen since this process started
	Left        // the node shut down gracefully
)

// String returns "alive", "dead" or "left".
func (s State) String() string {
	switch s {
	case Alive:
		return "alive"
	case Left:
		return "left"
	case Dead:
	}
	return "dead"
}

// MarshalText returns the same text as [State.String].
func (s State) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// Peer describes a node that gossip has seen, based on its latest announcement.
type Peer struct {
	Name        string
	ID          kv.NodeID
	Start       uint64
	State       State
	Address     string         // gossip address, host:port
	PeerAddress string         // address of the peer transport, host:port
	ClientURL   string         // URL for clients; may be empty
	Zone        string         // failure domain; may be empty
	Weight      uint32         // configured share of the data; the weight in effect is the one in the ring layout
	Cluster     ring.ClusterID // zero if the node does not belong to a cluster yet
	ViewDigest  uint64         // digest of the ring layouts that the node has stored: see [ring.View.Digest]

	bootstraps bool
	held       bool
	alias      bool // whether the node gossips as name.id, because it is replacing a member of the same name
}

// newPeer returns the Peer for an announcement with the given gossip name, address and metadata.
func newPeer(gossipName, address string, m metadata) Peer {
	name, alias := parseGossipName(gossipName, m.id)
	p := Peer{
		Name:        name,
		alias:       alias,
		ID:          m.id,
		Start:       m.start,
		Address:     address,
		PeerAddress: m.peerAddress,
		ClientURL:   m.clientURL,
		Zone:        m.zone,
		Weight:      m.weight,
		Cluster:     m.cluster,
		ViewDigest:  m.digest,
		bootstraps:  m.bootstraps,
		held:        m.held,
	}
	if m.leaving {
		p.State = Left
	}
	return p
}

// gossipName returns the name under which memberlist knows p. Unlike p.Name, it is unique.
func (p Peer) gossipName() string {
	if p.alias {
		return makeAlias(p.Name, p.ID)
	}
	return p.Name
}

func (p Peer) binding() binding {
	return binding{name: p.gossipName(), id: p.ID, start: p.Start}
}

// roster is an immutable snapshot of the nodes that gossip has seen, as kept in a peerTable.
type roster struct {
	peers []Peer // sorted by gossip name
	// byID maps a node id to its index in peers. A node has two entries if it has gossiped both under its
	// plain name and as "<name>.<id>". byID then prefers a live entry, and otherwise the plain name.
	byID map[kv.NodeID]int
}

func newRoster(peers []Peer) *roster {
	slices.SortFunc(peers, func(a, b Peer) int { return cmp.Compare(a.gossipName(), b.gossipName()) })
	r := &roster{peers: peers, byID: make(map[kv.NodeID]int, len(peers))}
	for i, p := range peers {
		if other, dup := r.byID[p.ID]; !dup || peers[other].State != Alive && (p.State == Alive || !p.alias) {
			r.byID[p.ID] = i
		}
	}
	return r
}

func (r *roster) findByName(gossipName string) (Peer, bool) {
	i, ok := slices.BinarySearchFunc(r.peers, gossipName, func(p Peer, name string) int { return cmp.Compare(p.gossipName(), name) })
	if !ok {
		return Peer{}, false
	}
	return r.peers[i], true
}

func (r *roster) findByID(id kv.NodeID) (Peer, bool) {
	i, ok := r.byID[id]
	if !ok {
		return Peer{}, false
	}
	return r.peers[i], true
}

// livePeers returns the peers that are alive, sorted by gossip name.
func (r *roster) livePeers() []Peer {
	return slices.DeleteFunc(slices.Clone(r.peers), func(p Peer) bool { return p.State != Alive })
}

// liveCluster returns the cluster id of the live peers, or zero if none has one yet. Their ids cannot differ,
// because nodes of a second cluster are refused.
func (r *roster) liveCluster() ring.ClusterID {
	for _, p := range r.peers {
		if p.State == Alive && p.Cluster != (ring.ClusterID{}) {
			return p.Cluster
		}
	}
	return ring.ClusterID{}
}

// peerTable holds every node seen so far. Reads take no lock, and each write copies the whole table. That is
// cheap enough, because writes are much rarer than reads and a cluster has at most a few thousand nodes.
type peerTable struct {
	mu      sync.Mutex // serializes writes
	current atomic.Pointer[roster]
}

func newPeerTable(peers []Peer) *peerTable {
	t := new(peerTable)
	t.current.Store(newRoster(peers))
	return t
}

func (t *peerTable) snapshot() *roster { return t.current.Load() }

// putPeer adds p, replacing any entry with the same gossip name.
func (t *peerTable) putPeer(p Peer) { t.refreshPeer(p.gossipName(), func() Peer { return p }) }

// refreshPeer replaces the entry for gossipName with the result of the function latest. It calls that
// function under the lock, so that a concurrent call cannot overwrite a newer result with an older one.
func (t *peerTable) refreshPeer(gossipName string, latest func() Peer) {
	t.mu.Lock()
	defer t.mu.Unlock()
	peers := slices.DeleteFunc(slices.Clone(t.snapshot().peers), func(p Peer) bool { return p.gossipName() == gossipName })
	t.current.Store(newRoster(append(peers, latest())))
}

// markDead records that a node has stopped responding. A node that has announced its shutdown stays in the
// state [Left].
func (t *peerTable) markDead(gossipName string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	peers := slices.Clone(t.snapshot().peers)
	for i := range peers {
		if peers[i].gossipName() == gossipName && peers[i].State == Alive {
			peers[i].State = Dead
		}
	}
	t.current.Store(newRoster(peers))
}

// peersEncoding is the version of the stored peer list, which has the form:
//
//	byte    encoding version, 1
//	varint  number of peers
//	for each peer: string gossip name, string gossip address, bytes metadata
const peersEncoding = 1

// appendPeers appends the encoded peer list to dst. It omits fields that change often, such as the digest of
// a peer's ring layouts, so that the list needs to be saved only rarely.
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
	readVersion(r, peersEncoding)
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
		g.log.Warn("could not read the stored peer addresses: falling back to the seeds", zap.Error(err))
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
			g.log.Warn("could not save the peer addresses", zap.Error(err))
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

// isTransient reports whether the peer p is not worth contacting or saving. That is true for a node that is
// neither alive nor a cluster member, because it can find the members itself if it returns. It is also true
// for an old entry of a node that is now alive under another gossip name.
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

// peersToSave returns the other nodes that are worth remembering across restarts. It leaves out nodes that
// are neither alive nor members, and outdated entries of live nodes.
func (g *Gossip) peersToSave() []Peer {
	var others []Peer
	for _, p := range g.table.snapshot().peers {
		if p.gossipName() != g.cfg.gossipName() && !g.isTransient(p) {
			others = append(others, p)
		}
	}
	return others
}
