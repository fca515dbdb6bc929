package membership

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/memberlist"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// metadata is the description of a node that accompanies each of its announcements. The fields that can
// change have a fixed length, so the size limit needs to be checked only at startup. The encoding is:
//
//	byte      encoding version, 1
//	byte      flags
//	8 bytes   node id
//	8 bytes   start number
//	16 bytes  cluster id; zero if the node is not bound to a cluster
//	8 bytes   view digest; zero if the node knows no layout
//	4 bytes   weight
//	string    peer address
//	string    client URL
//	string    zone
type metadata struct {
	id          kv.NodeID
	start       uint64
	cluster     ring.ClusterID
	digest      uint64
	weight      uint32
	peerAddress string
	clientURL   string
	zone        string
	bootstraps  bool // the node is configured to create a cluster, and does not belong to one yet
	leaving     bool // the node is shutting down gracefully
	held        bool // the node is checking that it is not a copy; no other node admits it
}

const (
	metadataEncoding = 1

	flagBootstraps = 1 << 0
	flagLeaving    = 1 << 1
	flagHeld       = 1 << 2 // releases up to 0.5 refuse it as unknown, which has the intended effect
	knownFlags     = flagBootstraps | flagLeaving | flagHeld
)

var (
	errNoNodeID = errors.New("node id 0 is not valid")
	errVersion  = errors.New("unknown encoding version: the two nodes run incompatible versions of Starling")
)

func (m metadata) encode() []byte {
	var flags byte
	if m.bootstraps {
		flags |= flagBootstraps
	}
	if m.leaving {
		flags |= flagLeaving
	}
	if m.held {
		flags |= flagHeld
	}
	dst := []byte{metadataEncoding, flags}
	dst = binary.BigEndian.AppendUint64(dst, uint64(m.id))
	dst = binary.BigEndian.AppendUint64(dst, m.start)
	dst = append(dst, m.cluster[:]...)
	dst = binary.BigEndian.AppendUint64(dst, m.digest)
	dst = binary.BigEndian.AppendUint32(dst, m.weight)
	dst = wire.AppendString(dst, m.peerAddress)
	dst = wire.AppendString(dst, m.clientURL)
	return wire.AppendString(dst, m.zone)
}

// decodeMetadata decodes the output of [metadata.encode], and rejects any other input.
func decodeMetadata(b []byte) (metadata, error) {
	r := wire.NewReader(b)
	readVersion(r, metadataEncoding)
	flags := r.Byte()
	m := metadata{
		bootstraps:  flags&flagBootstraps != 0,
		leaving:     flags&flagLeaving != 0,
		held:        flags&flagHeld != 0,
		id:          kv.NodeID(r.Uint64()),
		start:       r.Uint64(),
		cluster:     r.Array16(),
		digest:      r.Uint64(),
		weight:      r.Uint32(),
		peerAddress: r.String(memberlist.MetaMaxSize),
		clientURL:   r.String(memberlist.MetaMaxSize),
		zone:        r.String(ring.MaxNameLen),
	}
	switch {
	case flags&^knownFlags != 0, m.cluster == (ring.ClusterID{}) && m.digest != 0:
		r.Fail(wire.ErrBadValue)
	case m.id == 0:
		r.Fail(errNoNodeID)
	}
	if err := r.Close(); err != nil {
		return metadata{}, fmt.Errorf("node metadata: %w", err)
	}
	return m, nil
}

// readVersion reads the version byte of an encoding, and fails with errVersion if it is not want.
func readVersion(r *wire.Reader, want byte) {
	if v := r.Byte(); v != want && r.Err() == nil {
		r.Fail(fmt.Errorf("%w (%d)", errVersion, v))
	}
}

// validate returns an error if a field of m is not allowed for a member of a ring layout, or is not safe to
// display.
func (m metadata) validate() error {
	switch {
	case !isHostPort(m.peerAddress):
		return fmt.Errorf("peer address %q: use host:port", m.peerAddress)
	case m.clientURL != "" && !isURL(m.clientURL):
		return fmt.Errorf("client URL %q: use http://host:port or https://host:port", m.clientURL)
	case m.zone != "" && !isValidName(m.zone):
		return fmt.Errorf("zone %q: use at most %d of A-Z a-z 0-9 . _ -", m.zone, ring.MaxNameLen)
	}
	return nil
}

// isValidName reports whether s is a valid node name or zone name.
func isValidName(s string) bool {
	const allowed = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._-"
	return s != "" && len(s) <= ring.MaxNameLen && strings.Trim(s, allowed) == ""
}

func isHostPort(s string) bool {
	host, port, err := net.SplitHostPort(s)
	return err == nil && host != "" && isPort(port) && isGraphicASCII(s)
}

func isPort(s string) bool {
	n, err := strconv.ParseUint(s, 10, 16)
	return err == nil && n > 0
}

func isURL(s string) bool {
	u, err := url.Parse(s)
	return err == nil && (u.Scheme == "http" || u.Scheme == "https") && u.Host != "" && isGraphicASCII(s)
}

// isGraphicASCII reports whether s consists of printable ASCII characters other than space.
func isGraphicASCII(s string) bool {
	return !strings.ContainsFunc(s, func(r rune) bool { return r <= ' ' || r > '~' })
}

// maxStateLen is the largest encoded gossipState, in bytes. It has room for four layouts of the maximum size.
// Memberlist's limit is 20 MiB, which includes its own list of up to 700 bytes per node.
const maxStateLen = 12 << 20

// maxViewLen is the size limit, in bytes, of the encoded ring layouts in a gossipState. It leaves room for
// the other fields.
const maxViewLen = maxStateLen - 128*maxPeers

// gossipState is the data that this package adds to memberlist's state exchange (push/pull) between two
// nodes. It identifies each node by a [binding], encoded as the gossip name (a string), the node id (8 bytes)
// and the restart counter (8 bytes). The fields are encoded in this order:
//
//	encoding version, 1 (byte)
//	sender (binding)
//	sender's cluster id, or zero if it has none (16 bytes)
//	digest of the sender's view (8 bytes)
//	number of live nodes (varint), followed by a binding for each
//	encoded view (remaining bytes)
//
// The view is omitted if there is none, if it is too large, or if all nodes have it.
type gossipState struct {
	sender  binding
	cluster ring.ClusterID
	digest  uint64
	live    []binding // nodes that the sender considers alive, including itself
	view    []byte    // the sender's ring layouts; left encoded, because the receiver usually has them already
}

// binding associates a node name with a node id and a restart counter, which together identify one process.
type binding struct {
	name  string // name in memberlist: the node's name, or name.id while it replaces a member of that name
	id    kv.NodeID
	start uint64
}

// listsAlive reports whether the node that sent s considers the process b alive. If not, that node has
// refused b, considers b dead, or has not noticed that b's node restarted.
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
	maxPeers      = 2 * ring.MaxMembers // limit on known nodes; leaves room for nodes that gossip but are not cluster members
)

func (s gossipState) encode() []byte {
	dst := make([]byte, 0, len(s.view)+128*(len(s.live)+1))
	dst = append(dst, stateEncoding)
	dst = appendBinding(dst, s.sender)
	dst = append(dst, s.cluster[:]...)
	dst = binary.BigEndian.AppendUint64(dst, s.digest)
	dst = wire.AppendList(dst, s.live, appendBinding)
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
	readVersion(r, stateEncoding)
	s := gossipState{sender: readBinding(r), cluster: r.Array16(), digest: r.Uint64()}
	const minBindingLen = 1 + 8 + 8 // length byte of an empty name, node id and restart counter
	s.live = wire.ReadList(r, minBindingLen, maxPeers+1, func() binding { return readBinding(r) })
	s.view = r.Rest()
	if err := r.Err(); err != nil {
		return gossipState{}, fmt.Errorf("gossip state: %w", err)
	}
	return s, nil
}

func readBinding(r *wire.Reader) binding {
	return binding{name: r.String(ring.MaxNameLen), id: kv.NodeID(r.Uint64()), start: r.Uint64()}
}
