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
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// The handshake, before any frame:
//
//	dialler                      accepter
//	hello            ->
//	                 <-          hello, proof over both hellos
//	proof            ->
//	                 <-          welcome
//
// Either side may send a refusal in place of its turn. Each message is a kind
// byte, a length of two bytes and so many bytes.
type messageKind uint8

const (
	messageHello   messageKind = 1
	messageProof   messageKind = 2
	messageWelcome messageKind = 3
	messageRefuse  messageKind = 4
)

// maxMessage bounds a message, in bytes, and maxRefusal a refusal.
const (
	maxMessage = 1024
	maxRefusal = 16 << 10
)

func appendMessage(dst []byte, k messageKind, b []byte) []byte {
	dst = binary.BigEndian.AppendUint16(append(dst, byte(k)), uint16(len(b)))
	return append(dst, b...)
}

// readMessage reads exactly one message, so that what follows the handshake
// stays in the connection. A refusal becomes the error that it carries.
func readMessage(r io.Reader, want messageKind) ([]byte, error) {
	var head [3]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return nil, fmt.Errorf("handshake: %w", err)
	}
	kind, size := messageKind(head[0]), int(binary.BigEndian.Uint16(head[1:]))
	if kind != want && kind != messageRefuse || kind != messageRefuse && size > maxMessage || size > maxRefusal {
		return nil, refuse(ReasonMalformed, "message of kind %d and %d bytes where kind %d belongs", kind, size, want)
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

// appendHandshakeRefusal appends the reason, with [ReasonRemoved] the count of the
// members that removed the node and their ids, and the text.
func appendHandshakeRefusal(dst []byte, e *HandshakeError) []byte {
	body := []byte{byte(e.Reason)}
	if e.Reason == ReasonRemoved {
		body = binary.AppendUvarint(body, uint64(len(e.By)))
		for _, id := range e.By {
			body = binary.BigEndian.AppendUint64(body, uint64(id))
		}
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
		e.By = make([]kv.NodeID, r.Count(8, maxRefusal))
		for i := range e.By {
			e.By[i] = kv.NodeID(r.Uint64())
		}
		if r.Err() != nil || len(e.By) == 0 { // it must not pass for a removal by most members
			return &HandshakeError{Reason: ReasonMalformed, Text: "a removal by nobody", Remote: true}
		}
	}
	text := r.Rest()
	e.Text = string(text[:min(len(text), maxRefusalText)])
	return e
}

// handshaker makes the handshakes of one node. The caller bounds their time by
// the connection's deadline.
type handshaker struct {
	local func() Hello
	admit func(Hello) error // returns a [*HandshakeError]

	secrets func() secret.Set // the first is used, all are accepted
	newest  uint16            // protocol
}

// laneID says which connection of which link a dialler asks for.
type laneID struct {
	link uint64
	lane uint8
}

// dial is the dialler's side. It returns who answered. The binding names the TLS
// connection that it is on, nil for none.
func (s *handshaker) dial(nc net.Conn, want kv.NodeID, id laneID, binding []byte) (Hello, error) {
	other, err := s.dialSteps(nc, want, id, binding)
	s.decline(nc, err)
	return other, explain(err)
}

// accept is the accepter's side. It returns who dialled, and for which lane.
func (s *handshaker) accept(nc net.Conn, binding []byte) (Hello, laneID, error) {
	other, err := s.acceptSteps(nc, binding)
	s.decline(nc, err)
	return other.Hello, laneID{link: other.link, lane: other.lane}, explain(err)
}

func (s *handshaker) dialSteps(nc net.Conn, want kv.NodeID, id laneID, binding []byte) (Hello, error) {
	keys := proofKeys(s.secrets())
	self := s.hello(keys, want, id)
	mine := self.encode()
	if _, err := nc.Write(appendMessage(nil, messageHello, mine)); err != nil {
		return Hello{}, fmt.Errorf("handshake: %w", err)
	}
	other, theirs, err := readHello(nc, self)
	if err != nil {
		return Hello{}, err
	}
	if err := judge(self, other, binding != nil); err != nil {
		return Hello{}, err
	}
	key, err := s.check(nc, keys, func(k proofKey) []byte { return k.prove(roleAccepter, mine, theirs, binding) })
	if err != nil {
		return Hello{}, err
	}
	refusal := s.admit(other.Hello)
	if refusal != nil && !mayDiffer(refusal) {
		return Hello{}, refusal
	}
	if _, err := nc.Write(appendMessage(nil, messageProof, key.prove(roleDialler, mine, theirs, binding))); err != nil {
		return Hello{}, fmt.Errorf("handshake: %w", err)
	}
	_, err = readMessage(nc, messageWelcome)
	if refused, ok := errors.AsType[*HandshakeError](err); ok {
		refused.Proven = refused.Remote
	}
	if err == nil && refusal != nil {
		return Hello{}, fmt.Errorf("it does not know yet that it is gone: %w", ErrGone)
	}
	return other.Hello, err
}

// mayDiffer reports whether the other node may have refused this one first, and with
// more right: it is heard before it is refused.
func mayDiffer(refusal error) bool {
	e, ok := errors.AsType[*HandshakeError](refusal)
	return ok && e.Reason == ReasonRemoved
}

func (s *handshaker) acceptSteps(nc net.Conn, binding []byte) (hello, error) {
	keys := proofKeys(s.secrets())
	self := s.hello(keys, 0, laneID{})
	other, theirs, err := readHello(nc, self)
	if err != nil {
		return hello{}, err
	}
	self.want = other.Node
	if err := judge(self, other, binding != nil); err != nil {
		return hello{}, err
	}
	mine := self.encode()
	msg := appendMessage(nil, messageHello, mine)
	msg = appendMessage(msg, messageProof, common(keys, other.known).prove(roleAccepter, theirs, mine, binding))
	if _, err := nc.Write(msg); err != nil {
		return hello{}, fmt.Errorf("handshake: %w", err)
	}
	if _, err := s.check(nc, keys, func(k proofKey) []byte { return k.prove(roleDialler, theirs, mine, binding) }); err != nil {
		return hello{}, err
	}
	if err := s.admit(other.Hello); err != nil {
		return hello{}, err
	}
	if _, err := nc.Write(appendMessage(nil, messageWelcome, nil)); err != nil {
		return hello{}, fmt.Errorf("handshake: %w", err)
	}
	return other, nil
}

func (s *handshaker) hello(keys []proofKey, want kv.NodeID, id laneID) hello {
	h := hello{
		Hello: s.local(), oldest: oldestProtocol, newest: s.newest,
		want: want, link: id.link, lane: id.lane, known: nameAll(keys),
	}
	_, _ = rand.Read(h.nonce[:]) // ends the process rather than return an error
	return h
}

// readHello returns the other side's hello, and its bytes for the proofs.
func readHello(nc net.Conn, self hello) (hello, []byte, error) {
	b, err := readMessage(nc, messageHello)
	if err != nil {
		return hello{}, nil, err
	}
	h, err := decodeHello(b)
	if err == nil {
		return h, b, nil
	}
	if h.newest >= h.oldest && h.newest > 0 {
		if err := judgeVersion(self, h); err != nil {
			return hello{}, nil, err
		}
	}
	return hello{}, nil, refuse(ReasonMalformed, "%v", err)
}

// check reads the other side's proof, which only one who knows a secret can have made for
// this connection, and returns the key of that secret.
func (*handshaker) check(nc net.Conn, keys []proofKey, want func(proofKey) []byte) (proofKey, error) {
	got, err := readMessage(nc, messageProof)
	if err != nil {
		return proofKey{}, err
	}
	for _, k := range keys {
		if hmac.Equal(got, want(k)) {
			return k, nil
		}
	}
	return proofKey{}, refuse(ReasonSecret, "wrong proof: give all nodes of a cluster the same secret")
}

// decline tells the other side of a refusal of ours, as far as it will listen.
func (*handshaker) decline(nc net.Conn, err error) {
	if ours, ok := errors.AsType[*HandshakeError](err); ok && !ours.Remote {
		_, _ = nc.Write(appendHandshakeRefusal(nil, ours))
	}
}

// explain gives a handshake that ran out of time its reason.
func explain(err error) error {
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return refuse(ReasonTimeout, "no handshake in time: %v", err)
	}
	return err
}
