package transport

import (
	"crypto/hmac"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"os"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// messageKind identifies a message of the handshake, which precedes all frames. The handshake has four steps:
//
//  1. The dialer sends its hello.
//  2. The acceptor sends its hello, and a proof that it knows the cluster secret. The proof covers both
//     hellos.
//  3. The dialer sends its own proof.
//  4. The acceptor sends a welcome.
//
// Either side may send a refusal instead of its next message. Each message consists of a kind byte, a
// two-byte length and a body of that length.
type messageKind uint8

const (
	messageHello   messageKind = 1
	messageProof   messageKind = 2
	messageWelcome messageKind = 3
	messageRefuse  messageKind = 4
)

// maxMessage limits the size of a handshake message in bytes. Refusals have the larger limit maxRefusal.
const (
	maxMessage = 1024
	maxRefusal = 16 << 10
)

func appendMessage(dst []byte, k messageKind, b []byte) []byte {
	dst = binary.BigEndian.AppendUint16(append(dst, byte(k)), uint16(len(b)))
	return append(dst, b...)
}

// readMessage reads exactly one handshake message, so that any frames after it stay in the connection. If the
// message is a refusal, readMessage returns it as an error.
func readMessage(r io.Reader, want messageKind) ([]byte, error) {
	var head [3]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return nil, fmt.Errorf("handshake: %w", err)
	}
	kind, size := messageKind(head[0]), int(binary.BigEndian.Uint16(head[1:]))
	if kind != want && kind != messageRefuse || kind != messageRefuse && size > maxMessage || size > maxRefusal {
		return nil, newHandshakeError(ReasonMalformed, "got a message of kind %d with %d bytes, want kind %d", kind, size, want)
	}
	body := make([]byte, size)
	if _, err := io.ReadFull(r, body); err != nil {
		return nil, fmt.Errorf("handshake: %w", err)
	}
	if kind == messageRefuse {
		return nil, readRefusal(body)
	}
	return body, nil
}

// appendHandshakeRefusal appends a refusal message, which holds the reason and then the text. For
// [ReasonRemoved], the count and ids of the members that removed the node come in between.
func appendHandshakeRefusal(dst []byte, e *HandshakeError) []byte {
	body := []byte{byte(e.Reason)}
	if e.Reason == ReasonRemoved {
		body = wire.AppendUint64s(body, e.By)
	}
	return appendMessage(dst, messageRefuse, append(body, e.Text[:min(len(e.Text), maxRefusalText)]...))
}

func readRefusal(body []byte) error {
	if len(body) == 0 {
		return &HandshakeError{Remote: true}
	}
	e := &HandshakeError{Reason: Reason(body[0]), Remote: true}
	r := wire.NewReader(body[1:])
	if e.Reason == ReasonRemoved {
		e.By = wire.ReadUint64s[kv.NodeID](r, maxRefusal)
		// The refusal must name the members that removed this node. Callers interpret an empty e.By as
		// "removed by a majority", which is final.
		if r.Err() != nil || len(e.By) == 0 {
			return &HandshakeError{Reason: ReasonMalformed, Text: "the removal names no members", Remote: true}
		}
	}
	text := r.Rest()
	e.Text = string(text[:min(len(text), maxRefusalText)])
	return e
}

// handshaker runs the handshakes of one node. The caller limits their duration by setting the connection's
// deadline.
type handshaker struct {
	local func() Hello
	admit func(Hello) error // rejects a peer by returning a [*HandshakeError]

	secrets func() secret.Set // cluster secrets; the first is preferred, and all are accepted
	newest  uint16            // newest protocol version to offer
}

// laneID identifies the link, and the lane (connection) within it, that a dialer is opening.
type laneID struct {
	link uint64
	lane uint8
}

// dial runs the dialer's side of the handshake and returns the peer's hello. binding identifies the TLS
// session, and is nil without TLS.
func (s *handshaker) dial(nc net.Conn, want kv.NodeID, id laneID, binding []byte) (Hello, error) {
	other, err := s.dialSteps(nc, want, id, binding)
	s.sendRefusal(nc, err)
	return other, wrapTimeout(err)
}

// accept runs the acceptor's side of the handshake. It returns the dialer's hello and the lane that the
// dialer is opening.
func (s *handshaker) accept(nc net.Conn, binding []byte) (Hello, laneID, error) {
	other, err := s.acceptSteps(nc, binding)
	s.sendRefusal(nc, err)
	return other.Hello, laneID{link: other.link, lane: other.lane}, wrapTimeout(err)
}

func (s *handshaker) dialSteps(nc net.Conn, want kv.NodeID, id laneID, binding []byte) (Hello, error) {
	keys := proofKeys(s.secrets())
	self := s.newHello(keys, want, id)
	mine := self.encode()
	if _, err := nc.Write(appendMessage(nil, messageHello, mine)); err != nil {
		return Hello{}, fmt.Errorf("handshake: %w", err)
	}
	other, theirs, err := readHello(nc, self)
	if err != nil {
		return Hello{}, err
	}
	if err := checkHellos(self, other, binding != nil); err != nil {
		return Hello{}, err
	}
	key, err := s.verifyProof(nc, keys, func(k proofKey) []byte { return k.computeProof(roleAcceptor, mine, theirs, binding) })
	if err != nil {
		return Hello{}, err
	}
	refusal := s.admit(other.Hello)
	if refusal != nil && !isMinorityRemoval(refusal) {
		return Hello{}, refusal
	}
	if _, err := nc.Write(appendMessage(nil, messageProof, key.computeProof(roleDialer, mine, theirs, binding))); err != nil {
		return Hello{}, fmt.Errorf("handshake: %w", err)
	}
	_, err = readMessage(nc, messageWelcome)
	if refused, ok := errors.AsType[*HandshakeError](err); ok {
		refused.Proven = refused.Remote
	}
	if err == nil && refusal != nil {
		return Hello{}, fmt.Errorf("the peer has not learned of its removal yet: %w", ErrGone)
	}
	return other.Hello, err
}

// isMinorityRemoval reports whether this node refuses the peer because a minority of the members removed the
// peer from the cluster. In a network partition, each side may remove the other, and the larger side wins. A
// dialer therefore continues such a handshake, to learn whether the peer's side has removed this node too.
func isMinorityRemoval(refusal error) bool {
	e, ok := errors.AsType[*HandshakeError](refusal)
	return ok && e.Reason == ReasonRemoved
}

func (s *handshaker) acceptSteps(nc net.Conn, binding []byte) (wireHello, error) {
	keys := proofKeys(s.secrets())
	self := s.newHello(keys, 0, laneID{})
	other, theirs, err := readHello(nc, self)
	if err != nil {
		return wireHello{}, err
	}
	self.want = other.Node
	if err := checkHellos(self, other, binding != nil); err != nil {
		return wireHello{}, err
	}
	mine := self.encode()
	msg := appendMessage(nil, messageHello, mine)
	msg = appendMessage(msg, messageProof, pickCommonKey(keys, other.secrets).computeProof(roleAcceptor, theirs, mine, binding))
	if _, err := nc.Write(msg); err != nil {
		return wireHello{}, fmt.Errorf("handshake: %w", err)
	}
	if _, err := s.verifyProof(nc, keys, func(k proofKey) []byte { return k.computeProof(roleDialer, theirs, mine, binding) }); err != nil {
		return wireHello{}, err
	}
	if err := s.admit(other.Hello); err != nil {
		return wireHello{}, err
	}
	if _, err := nc.Write(appendMessage(nil, messageWelcome, nil)); err != nil {
		return wireHello{}, fmt.Errorf("handshake: %w", err)
	}
	return other, nil
}

func (s *handshaker) newHello(keys []proofKey, want kv.NodeID, id laneID) wireHello {
	h := wireHello{
		Hello: s.local(), oldest: oldestProtocol, newest: s.newest,
		want: want, link: id.link, lane: id.lane, secrets: idsOf(keys),
	}
	_, _ = rand.Read(h.nonce[:]) // rand.Read crashes the process instead of returning an error
	return h
}

// readHello reads the peer's hello message. It also returns the raw bytes, which are an input of the
// handshake's HMAC proofs.
func readHello(nc net.Conn, self wireHello) (wireHello, []byte, error) {
	b, err := readMessage(nc, messageHello)
	if err != nil {
		return wireHello{}, nil, err
	}
	h, err := decodeHello(b)
	if err == nil {
		return h, b, nil
	}
	if h.newest >= h.oldest && h.newest > 0 {
		if err := checkVersion(self, h); err != nil {
			return wireHello{}, nil, err
		}
	}
	return wireHello{}, nil, newHandshakeError(ReasonMalformed, "%v", err)
}

// verifyProof reads the peer's proof, an HMAC over this handshake, and returns the key that it matches. Only
// a node that knows a cluster secret can compute a valid proof.
func (*handshaker) verifyProof(nc net.Conn, keys []proofKey, want func(proofKey) []byte) (proofKey, error) {
	got, err := readMessage(nc, messageProof)
	if err != nil {
		return proofKey{}, err
	}
	for _, k := range keys {
		if hmac.Equal(got, want(k)) {
			return k, nil
		}
	}
	return proofKey{}, newHandshakeError(ReasonSecret, "wrong proof of the cluster secret: give all nodes the same secret")
}

// sendRefusal tells the peer why this node rejected the handshake. It ignores write errors.
func (*handshaker) sendRefusal(nc net.Conn, err error) {
	if ours, ok := errors.AsType[*HandshakeError](err); ok && !ours.Remote {
		_, _ = nc.Write(appendHandshakeRefusal(nil, ours))
	}
}

// wrapTimeout converts a deadline error into a [HandshakeError] with [ReasonTimeout]. It returns other errors
// unchanged.
func wrapTimeout(err error) error {
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return newHandshakeError(ReasonTimeout, "handshake timed out: %v", err)
	}
	return err
}
