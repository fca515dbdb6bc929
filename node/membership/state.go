package membership

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// maxStateLen is the largest encoded gossipState, in bytes. It has room for four layouts of the maximum size.
// Memberlist's limit is 20 MiB, which includes its own list of up to 700 bytes per node.
const maxStateLen = 12 << 20

// maxViewLen is the largest encoded view that fits into a gossipState along with the other fields.
const maxViewLen = maxStateLen - 128*maxPeers

// gossipState is the data that this package adds to memberlist's state exchange (push/pull) between two
// nodes. The encoding is:
//
//	byte      encoding version, 1
//	binding   sender
//	16 bytes  sender's cluster id; zero if it is not bound to a cluster
//	8 bytes   digest of the sender's view
//	varint    number of live nodes, followed by a binding for each
//	rest      encoded view; empty if there is none, it is too large, or all nodes have it
//
// A binding is a string with the gossip name, 8 bytes of node id and 8 bytes of start number.
type gossipState struct {
	sender  binding
	cluster ring.ClusterID
	digest  uint64
	live    []binding // nodes that the sender considers alive, including itself
	view    []byte    // left encoded, because the receiver usually has this view already
}

// binding associates a name with a node id and a start number, which together identify one process.
type binding struct {
	name  string // gossip name, which may be an alias: see [Peer.gossipName]
	id    kv.NodeID
	start uint64
}

// listsAlive reports whether the sender considers the process b alive. If not, the sender has refused that
// node, considers it dead, or knows only an earlier start of it.
func (s gossipState) listsAlive(b binding) bool { return slices.Contains(s.live, b) }

func bindingsOf(peers []Peer) []binding {
	bs := make([]binding, len(peers))
	for i, p := range peers {
		bs[i] = p.binding()
	}
	return bs
}

const (
	stateEncoding = 1
	maxPeers      = 2 * ring.MaxMembers // leaves room for nodes that are not members of the layout
)

func (s gossipState) encode() []byte {
	dst := make([]byte, 0, len(s.view)+128*(len(s.live)+1))
	dst = append(dst, stateEncoding)
	dst = appendBinding(dst, s.sender)
	dst = append(dst, s.cluster[:]...)
	dst = binary.BigEndian.AppendUint64(dst, s.digest)
	dst = binary.AppendUvarint(dst, uint64(len(s.live)))
	for _, b := range s.live {
		dst = appendBinding(dst, b)
	}
	return append(dst, s.view...)
}

func appendBinding(dst []byte, b binding) []byte {
	dst = wire.AppendString(dst, b.name)
	dst = binary.BigEndian.AppendUint64(dst, uint64(b.id))
	return binary.BigEndian.AppendUint64(dst, b.start)
}

// decodeState decodes the output of [gossipState.encode]. The view in the result aliases b.
func decodeState(b []byte) (gossipState, error) {
	r := wire.NewReader(b)
	if len(b) > maxStateLen {
		r.Fail(wire.ErrTooLarge)
	}
	if v := r.Byte(); v != stateEncoding && r.Err() == nil {
		r.Fail(fmt.Errorf("%w (%d)", errVersion, v))
	}
	s := gossipState{sender: readBinding(r), cluster: readClusterID(r), digest: r.Uint64()}
	const minBindingLen = 1 + 8 + 8 // size of an encoded binding with an empty name
	n := r.Count(minBindingLen, maxPeers+1)
	for i := 0; i < n && r.Err() == nil; i++ {
		s.live = append(s.live, readBinding(r))
	}
	s.view = r.Rest()
	if err := r.Err(); err != nil {
		return gossipState{}, fmt.Errorf("gossip state: %w", err)
	}
	return s, nil
}

func readBinding(r *wire.Reader) binding {
	return binding{name: r.String(ring.MaxNameLen), id: kv.NodeID(r.Uint64()), start: r.Uint64()}
}
