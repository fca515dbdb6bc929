package transport

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// The protocol versions that this build speaks. Two nodes use the newest that both speak.
// Nodes that are set to speak without TLS say that they speak no newer one than 2. Release
// 0.1 spoke version 1.
const (
	oldestProtocol uint16 = 2
	newestProtocol uint16 = 3

	protocolTLS uint16 = 3
)

// maxName bounds the name in a hello, in bytes.
const maxName = 255

// Hello is what a node says of itself when a connection is made.
type Hello struct {
	// Cluster names the cluster that the node is of. Zero: none yet; such a node
	// has nobody to talk to.
	Cluster [16]byte
	Node    kv.NodeID
	Name    string // the operator's name; cut at 255 bytes
	Start   uint64
	View    uint64 // digest of the layouts that the node knows
	// Process tells the processes of a node apart, which a copied data directory
	// does not.
	Process uint64
	// Tenure orders the data directories that a node has had: see
	// [standing.Tenure].
	Tenure uint64
}

// Peer returns who sends the requests of a connection that began with h.
func (h Hello) Peer() Peer {
	return Peer{ID: h.Node, Name: h.Name, Start: h.Start, Process: h.Process, Tenure: h.Tenure}
}

// hello returns what is kept of the hello that a connection began with.
func (p Peer) hello() Hello {
	return Hello{Node: p.ID, Name: p.Name, Start: p.Start, Process: p.Process, Tenure: p.Tenure}
}

// hello is a Hello as it travels.
type hello struct {
	Hello
	oldest, newest uint16    // protocol versions
	want           kv.NodeID // who the sender believes it talks to
	link           uint64    // joins the lanes of one link
	lane           uint8
	nonce          [32]byte // fresh, so that no proof serves twice
	known          known
}

// known are the names of the first secrets that a node knows, 0 for none.
type known [4]uint32

var helloMagic = [4]byte{'S', 'T', 'R', 'L'}

var errMagic = errors.New("not a Starling node")

// encode writes the hello. Later versions append fields: a decoder ignores what
// follows those that it knows, and versions come first, so that any version
// can say which side is too old.
func (h hello) encode() []byte {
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
	dst = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(dst, h.Process), h.Tenure)
	if h.newest >= protocolTLS {
		for _, name := range h.known {
			dst = binary.BigEndian.AppendUint32(dst, name)
		}
	}
	return dst
}

// decodeHello reads what encode wrote. If it fails behind the versions, it
// returns them with the error.
func decodeHello(b []byte) (hello, error) {
	var h hello
	r := wire.NewReader(b)
	if r.Uint32() != binary.BigEndian.Uint32(helloMagic[:]) {
		return h, errMagic
	}
	h.oldest, h.newest = r.Uint16(), r.Uint16()
	if r.Err() == nil && h.newest < h.oldest {
		r.Fail(wire.ErrBadValue)
	}
	fixed(r, h.Cluster[:])
	h.Node = kv.NodeID(r.Uint64())
	h.Name = r.String(maxName)
	h.Start = r.Uint64()
	h.View = r.Uint64()
	h.want = kv.NodeID(r.Uint64())
	h.link = r.Uint64()
	h.lane = r.Byte()
	fixed(r, h.nonce[:])
	h.Process, h.Tenure = r.Uint64(), r.Uint64()
	for i := range h.known {
		if h.newest >= protocolTLS {
			h.known[i] = r.Uint32()
		}
	}
	if err := r.Err(); err != nil {
		return hello{oldest: h.oldest, newest: h.newest}, fmt.Errorf("hello: %w", err)
	}
	return h, nil
}

// fixed reads bytes of which there must be len(dst).
func fixed(r *wire.Reader, dst []byte) {
	b := r.Bytes(len(dst))
	if r.Err() == nil && len(b) != len(dst) {
		r.Fail(wire.ErrBadValue)
	}
	copy(dst, b)
}

// Reason says why a handshake was refused.
type Reason uint8

// The reasons of a [*HandshakeError]. They travel: values are never reused.
const (
	ReasonMalformed   Reason = 1 // what came is no handshake of ours
	ReasonVersion     Reason = 2 // no protocol version in common
	ReasonNoCluster   Reason = 3 // one side has joined no cluster yet
	ReasonCluster     Reason = 4 // the two are of different clusters
	ReasonOwnID       Reason = 5 // both have one node id
	ReasonWrongNode   Reason = 6 // another node than the one that was dialled
	ReasonSecret      Reason = 7 // the cluster secrets differ
	ReasonNotAdmitted Reason = 8 // the layout does not admit the node
	ReasonTimeout     Reason = 9 // too slow; never travels

	ReasonOtherProcess Reason = 10 // another process of the node is connected
	ReasonGone         Reason = 11 // the node's id is gone for good
	ReasonRemoved      Reason = 12 // likewise, says a side of the cluster that was the smaller one
	ReasonPlain        Reason = 13 // both speak TLS, and the dialler began without
)

// reasonNames are in the order of the reasons; 0 is a reason of a later version.
var reasonNames = [...]string{
	"other", "malformed", "version", "no_cluster", "cluster", "own_id", "wrong_node", "secret", "not_admitted", "timeout",
	"other_process", "gone", "removed", "plain",
}

// String returns the reason as the label of a metric.
func (r Reason) String() string {
	if int(r) >= len(reasonNames) {
		return reasonNames[0]
	}
	return reasonNames[r]
}

// HandshakeError says why two nodes did not come to talk. It matches
// [ErrHandshake].
type HandshakeError struct {
	Reason Reason
	Text   string // for people: names both sides and the remedy
	Remote bool   // the other side refused, in its words
	Proven bool   // and it had proven the secret before
	// By are the members that removed the node, for [ReasonRemoved].
	By []kv.NodeID
}

// Error names the reason, who refused, and the text.
func (e *HandshakeError) Error() string {
	if e.Remote { // quoted: it came from outside
		return fmt.Sprintf("%v by the other node (%v): %q", ErrHandshake, e.Reason, e.Text)
	}
	return fmt.Sprintf("%v (%v): %s", ErrHandshake, e.Reason, e.Text)
}

// Unwrap returns [ErrHandshake].
func (*HandshakeError) Unwrap() error { return ErrHandshake }

// Refusal returns the refusal for an error of [Options.Admit].
func Refusal(err error) *HandshakeError {
	e := &HandshakeError{Reason: ReasonNotAdmitted, Text: err.Error()}
	if removed, ok := errors.AsType[*RemovedError](err); ok {
		e.Reason, e.By = ReasonRemoved, removed.By
	} else if errors.Is(err, ErrGone) {
		e.Reason = ReasonGone
	}
	return e
}

func refuse(r Reason, format string, args ...any) error {
	return &HandshakeError{Reason: r, Text: fmt.Sprintf(format, args...)}
}

// judgeVersion is judge for a hello of which nothing but the versions may be
// readable.
func judgeVersion(self, other hello) error {
	const text = "node %v speaks protocol %d to %d, its peer %d to %d: upgrade %s"
	switch {
	case other.newest < self.oldest:
		return refuse(ReasonVersion, text, self.Node, self.oldest, self.newest, other.oldest, other.newest,
			"the peer, which runs release 0.1, to 0.2 first")
	case self.newest < other.oldest:
		return refuse(ReasonVersion, text, self.Node, self.oldest, self.newest, other.oldest, other.newest, self.Node)
	}
	return nil
}

// judge decides whether two nodes fit, from what each says of itself, and from whether
// they speak TLS; nothing is proven yet. Both sides judge by it.
func judge(self, other hello, secured bool) error {
	if err := judgeVersion(self, other); err != nil {
		return err
	}
	if !secured && self.newest >= protocolTLS && other.newest >= protocolTLS {
		return refuse(ReasonPlain, "nodes %v and %v both speak TLS, and this connection is without", self.Node, other.Node)
	}
	none := [16]byte{}
	switch {
	case self.Cluster == none:
		return refuse(ReasonNoCluster, "node %v has joined no cluster yet", self.Node)
	case other.Cluster == none:
		return refuse(ReasonNoCluster, "node %v has joined no cluster yet", other.Node)
	case other.Cluster != self.Cluster:
		return refuse(ReasonCluster, "node %v is of cluster %x, node %v of cluster %x; clusters never merge",
			self.Node, self.Cluster, other.Node, other.Cluster)
	case other.Node == self.Node:
		return refuse(ReasonOwnID, "both ends are node %v: an address leads back to its node, or a data directory was copied", self.Node)
	case other.Node != self.want:
		return refuse(ReasonWrongNode, "dialled node %v, but node %v answered: its address is out of date", self.want, other.Node)
	case other.want != self.Node:
		return refuse(ReasonWrongNode, "node %v was dialled, but this is node %v: the address is out of date", other.want, self.Node)
	}
	return nil
}

// role keeps a proof of one side from being sent back as one of the other.
type role string

const (
	roleDialler  role = "dialler"
	roleAccepter role = "accepter"
)

// proofKey is what proofs are made with of one secret.
type proofKey struct {
	name uint32 // tells the secrets of a cluster apart, and nothing of them
	key  []byte
}

func proofKeys(secrets secret.Set) []proofKey {
	keys := make([]proofKey, len(secrets))
	for i, one := range secrets {
		keys[i].name = binary.BigEndian.Uint32(secret.Key(one, "starling node transport name v1"))
		keys[i].key = secret.Key(one, "starling node transport v1")
	}
	return keys
}

// nameAll returns the names of the first keys.
func nameAll(keys []proofKey) (names known) {
	for i := range min(len(keys), len(names)) {
		names[i] = keys[i].name
	}
	return names
}

// common returns the first key that the other side knows too, or, if that does not say, the
// first of all.
func common(keys []proofKey, other known) proofKey {
	for _, k := range keys {
		if slices.Contains(other[:], k.name) {
			return k
		}
	}
	return keys[0]
}

// prove binds the key to both hellos, nonces included, to the prover's role, and to the TLS
// connection, if it is one.
func (k proofKey) prove(r role, dialler, accepter, binding []byte) []byte {
	mac := hmac.New(sha256.New, k.key)
	said := wire.AppendBytes(wire.AppendBytes(wire.AppendString(nil, string(r)), dialler), accepter)
	if binding != nil {
		said = wire.AppendBytes(said, binding)
	}
	mac.Write(said)
	return mac.Sum(nil)
}
