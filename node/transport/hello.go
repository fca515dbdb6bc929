package transport

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// The range of protocol versions that this build supports. Two nodes use the newest version that both
// support. Version 3 adds TLS, so a node with TLS disabled advertises at most version 2. Release 0.1 used
// version 1.
const (
	oldestProtocol uint16 = 2
	newestProtocol uint16 = 3

	protocolTLS uint16 = 3
)

// maxName limits the node name in a hello, in bytes.
const maxName = 255

// Hello is the identity that a node presents in the handshake.
type Hello struct {
	// Cluster is the id of the node's cluster. It is zero if the node has not joined a cluster yet; all
	// handshakes with such a node fail.
	Cluster [16]byte
	Node    kv.NodeID
	Name    string // name chosen by the operator, truncated to 255 bytes
	Start   uint64
	View    uint64 // digest of the ring layouts (partition assignments) that the node knows
	// Process is an id for this run of the node's process. Two processes have different ids even if they run
	// on copies of the same data directory.
	Process uint64
	// Generation numbers the successive data directories of a node, so that peers can tell a newer one from
	// an older one; see package recovery.
	Generation uint64
	// Release is the release that the node runs. Releases up to 0.4 do not state it, and it is then 0.
	Release release.Number
}

// Peer converts h to the [Peer] that identifies the sender of each request on the connection.
func (h Hello) Peer() Peer {
	return Peer{ID: h.Node, Name: h.Name, Start: h.Start, Process: h.Process, Generation: h.Generation}
}

// toHello converts p back to a Hello. The fields that a Peer does not keep are zero.
func (p Peer) toHello() Hello {
	return Hello{Node: p.ID, Name: p.Name, Start: p.Start, Process: p.Process, Generation: p.Generation}
}

// wireHello is a [Hello] together with the fields that only the handshake needs.
type wireHello struct {
	Hello
	oldest, newest uint16    // range of supported protocol versions
	want           kv.NodeID // id of the node that the sender expects at the other end
	link           uint64    // random id shared by the two connections that a dialer opens to a node
	lane           uint8
	nonce          [32]byte // random for each handshake, so that a recorded handshake cannot be replayed
	secrets        secretIDs
}

// secretIDs identifies the first four cluster secrets that a node knows. Unused entries are 0.
type secretIDs [4]uint32

var helloMagic = [4]byte{'S', 'T', 'R', 'L'}

var errMagic = errors.New("not a Starling node")

// encode returns the wire form of the hello. The decoder ignores trailing bytes, so later versions can append
// fields. The protocol versions come first, so that any release can tell which side needs an upgrade.
func (h wireHello) encode() []byte {
	dst := helloMagic[:4:4]
	dst = binary.BigEndian.AppendUint16(dst, h.oldest)
	dst = binary.BigEndian.AppendUint16(dst, h.newest)
	dst = wire.AppendBytes(dst, h.Cluster[:])
	dst = binary.BigEndian.AppendUint64(dst, uint64(h.Node))
	dst = wire.AppendString(dst, h.Name[:min(len(h.Name), maxName)])
	dst = binary.BigEndian.AppendUint64(dst, h.Start)
	dst = binary.BigEndian.AppendUint64(dst, h.View)
	dst = binary.BigEndian.AppendUint64(dst, uint64(h.want))
	dst = binary.BigEndian.AppendUint64(dst, h.link)
	dst = append(dst, h.lane)
	dst = wire.AppendBytes(dst, h.nonce[:])
	dst = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(dst, h.Process), h.Generation)
	if h.newest >= protocolTLS {
		for _, name := range h.secrets {
			dst = binary.BigEndian.AppendUint32(dst, name)
		}
	}
	if h.Release != 0 {
		dst = binary.BigEndian.AppendUint16(dst, uint16(h.Release))
	}
	return dst
}

// decodeHello decodes the output of encode. If decoding fails after the protocol versions, it returns the
// versions along with the error.
func decodeHello(b []byte) (wireHello, error) {
	var h wireHello
	r := wire.NewReader(b)
	if r.Uint32() != binary.BigEndian.Uint32(helloMagic[:]) {
		return h, errMagic
	}
	h.oldest, h.newest = r.Uint16(), r.Uint16()
	r.RejectIf(r.Err() == nil && h.newest < h.oldest)
	readFixed(r, h.Cluster[:])
	h.Node = kv.NodeID(r.Uint64())
	h.Name = r.String(maxName)
	h.Start = r.Uint64()
	h.View = r.Uint64()
	h.want = kv.NodeID(r.Uint64())
	h.link = r.Uint64()
	h.lane = r.Byte()
	readFixed(r, h.nonce[:])
	h.Process, h.Generation = r.Uint64(), r.Uint64()
	for i := range h.secrets {
		if h.newest >= protocolTLS {
			h.secrets[i] = r.Uint32()
		}
	}
	if r.Len() > 0 {
		h.Release = release.Number(r.Uint16())
	}
	if err := r.Err(); err != nil {
		return wireHello{oldest: h.oldest, newest: h.newest}, fmt.Errorf("hello: %w", err)
	}
	return h, nil
}

// readFixed reads a byte string into dst, and fails r unless its length is exactly len(dst).
func readFixed(r *wire.Reader, dst []byte) {
	b := r.Bytes(len(dst))
	r.RejectIf(r.Err() == nil && len(b) != len(dst))
	copy(dst, b)
}

// Reason says why a handshake was rejected.
type Reason uint8

// The reasons for a [*HandshakeError]. The values are sent on the wire and must never be reused.
const (
	ReasonMalformed   Reason = 1 // the peer did not send a valid Starling handshake
	ReasonVersion     Reason = 2 // the releases or protocol versions of the nodes are too far apart
	ReasonNoCluster   Reason = 3 // one side has not joined a cluster yet
	ReasonCluster     Reason = 4 // the nodes belong to different clusters
	ReasonOwnID       Reason = 5 // both sides have the same node id
	ReasonWrongNode   Reason = 6 // a different node listens at the dialed address
	ReasonSecret      Reason = 7 // the nodes have no cluster secret in common
	ReasonNotAdmitted Reason = 8 // the node is not admitted to the cluster; see [Options.Admit]
	ReasonTimeout     Reason = 9 // the handshake timed out; detected locally

	ReasonOtherProcess Reason = 10 // another process with the same node id is connected
	ReasonGone         Reason = 11 // the node has permanently left the cluster
	ReasonRemoved      Reason = 12 // the node was removed by members that did not form a majority of the cluster
	ReasonPlain        Reason = 13 // both sides support TLS, but the dialer did not use it
)

// reasonNames holds the metric label of each Reason. Index 0 stands for reasons that this version does not
// know.
var reasonNames = [...]string{
	"other", "malformed", "version", "no_cluster", "cluster", "own_id", "wrong_node", "secret", "not_admitted", "timeout",
	"other_process", "gone", "removed", "plain",
}

// String returns the metric label for r.
func (r Reason) String() string {
	if int(r) >= len(reasonNames) {
		return reasonNames[0]
	}
	return reasonNames[r]
}

// HandshakeError explains why a handshake was rejected. It matches [ErrHandshake].
type HandshakeError struct {
	Reason Reason
	Text   string // human-readable explanation that names both nodes and the remedy
	Remote bool   // the peer rejected the handshake, and Text comes from the peer
	Proven bool   // the rejection is authentic: the peer first proved that it knows the cluster secret
	// By lists the members that removed the node. It is set only for [ReasonRemoved].
	By []kv.NodeID
}

// Error returns the reason, the side that rejected the handshake, and the text.
func (e *HandshakeError) Error() string {
	if e.Remote { // quote the text, because it is untrusted
		return fmt.Sprintf("%v by the other node (%v): %q", ErrHandshake, e.Reason, e.Text)
	}
	return fmt.Sprintf("%v (%v): %s", ErrHandshake, e.Reason, e.Text)
}

// Unwrap returns [ErrHandshake].
func (*HandshakeError) Unwrap() error { return ErrHandshake }

// Refusal converts an error from [Options.Admit] into the handshake error that the peer receives.
func Refusal(err error) *HandshakeError {
	e := &HandshakeError{Reason: ReasonNotAdmitted, Text: err.Error()}
	if removed, ok := errors.AsType[*RemovedError](err); ok {
		e.Reason, e.By = ReasonRemoved, removed.By
	} else if errors.Is(err, ErrGone) {
		e.Reason = ReasonGone
	}
	return e
}

func newHandshakeError(r Reason, format string, args ...any) error {
	return &HandshakeError{Reason: r, Text: fmt.Sprintf(format, args...)}
}

// checkVersion returns an error if the two nodes have no protocol version in common. It uses only the version
// fields of other, so it also works for a hello that failed to decode.
func checkVersion(self, other wireHello) error {
	const text = "node %v supports protocol versions %d to %d, and its peer %d to %d: upgrade %s"
	switch {
	case other.newest < self.oldest:
		return newHandshakeError(ReasonVersion, text, self.Node, self.oldest, self.newest, other.oldest, other.newest,
			"the peer, which runs release 0.1, to 0.2 first; "+release.DescribeUpgradePath())
	case self.newest < other.oldest:
		return newHandshakeError(ReasonVersion, text, self.Node, self.oldest, self.newest, other.oldest, other.newest, self.Node)
	}
	return nil
}

// checkHellos returns an error if two nodes must not talk, based on their hello messages and on whether the
// connection uses TLS. Both sides run it before they authenticate each other.
func checkHellos(self, other wireHello, secured bool) error {
	if err := checkVersion(self, other); err != nil {
		return err
	}
	if !secured && self.newest >= protocolTLS && other.newest >= protocolTLS {
		return newHandshakeError(ReasonPlain, "nodes %v and %v both support TLS, but this connection does not use it", self.Node, other.Node)
	}
	none := [16]byte{}
	switch {
	case self.Cluster == none:
		return newHandshakeError(ReasonNoCluster, "node %v has not joined a cluster yet", self.Node)
	case other.Cluster == none:
		return newHandshakeError(ReasonNoCluster, "node %v has not joined a cluster yet", other.Node)
	case other.Cluster != self.Cluster:
		return newHandshakeError(ReasonCluster, "node %v belongs to cluster %x and node %v to cluster %x; clusters never merge",
			self.Node, self.Cluster, other.Node, other.Cluster)
	case other.Node == self.Node:
		return newHandshakeError(ReasonOwnID,
			"both ends are node %v: a peer address points to the node itself, or a data directory was copied", self.Node)
	case other.Node != self.want:
		return newHandshakeError(ReasonWrongNode, "dialed node %v, but node %v answered: its address is out of date", self.want, other.Node)
	case other.want != self.Node:
		return newHandshakeError(ReasonWrongNode, "node %v was dialed, but this is node %v: the address is out of date", other.want, self.Node)
	}
	return nil
}

// role names one side of the handshake, dialer or acceptor. It is an input of that side's HMAC proof, so that
// an attacker cannot reflect the proof back as the other side's. The strings are part of the protocol and
// must not change.
type role string

const (
	roleDialer   role = "dialler"
	roleAcceptor role = "accepter"
)

// proofKey is the HMAC key for handshake proofs, derived from one cluster secret.
type proofKey struct {
	id  uint32 // identifies the secret without revealing anything about it
	key []byte
}

func proofKeys(secrets secret.Set) []proofKey {
	keys := make([]proofKey, len(secrets))
	for i, one := range secrets {
		keys[i].id = binary.BigEndian.Uint32(secret.Key(one, "starling node transport name v1"))
		keys[i].key = secret.Key(one, "starling node transport v1")
	}
	return keys
}

// idsOf returns the ids of the first four keys.
func idsOf(keys []proofKey) (ids secretIDs) {
	for i := range min(len(keys), len(ids)) {
		ids[i] = keys[i].id
	}
	return ids
}

// pickCommonKey returns the first of keys whose secret the peer also knows. If there is none, it returns
// keys[0].
func pickCommonKey(keys []proofKey, other secretIDs) proofKey {
	for _, k := range keys {
		if slices.Contains(other[:], k.id) {
			return k
		}
	}
	return keys[0]
}

// computeProof returns an HMAC over the prover's role, both hellos with their nonces, and the TLS channel
// binding if there is one.
func (k proofKey) computeProof(r role, dialer, acceptor, binding []byte) []byte {
	mac := hmac.New(sha256.New, k.key)
	transcript := wire.AppendBytes(wire.AppendBytes(wire.AppendString(nil, string(r)), dialer), acceptor)
	if binding != nil {
		transcript = wire.AppendBytes(transcript, binding)
	}
	mac.Write(transcript)
	return mac.Sum(nil)
}
