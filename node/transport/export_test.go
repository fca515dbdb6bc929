package transport

import (
	"crypto/tls"
	"io"
	"net"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/kv"
)

// This file exports the wire protocol to the external tests that use raw sockets.

// RawFrame is a frame with exported fields.
type RawFrame struct {
	Kind   uint8
	Method Method
	ID     uint64
	Budget uint32
	Body   []byte
}

// The frame kinds, as values for RawFrame.Kind.
const (
	RawRequest = uint8(kindRequest)
	RawReply   = uint8(kindReply)
	RawRefuse  = uint8(kindRefuse)
	RawCancel  = uint8(kindCancel)
	RawPing    = uint8(kindPing)
)

// FrameOverhead is the size of a frame without its body.
const FrameOverhead = frameOverhead

// Encode returns the frame's bytes.
func (f RawFrame) Encode() []byte {
	return appendFrame(nil, header{kind: frameKind(f.Kind), method: f.Method, id: f.ID, budget: f.Budget}, f.Body)
}

// RawFrames returns a function that reads the next frame, skipping pings.
func RawFrames(from io.Reader) func() (RawFrame, error) {
	r := newFrameReader(from, DefaultMaxBody)
	return func() (RawFrame, error) {
		for {
			f, err := r.next()
			if err != nil || f.kind != kindPing {
				return RawFrame{uint8(f.kind), f.method, f.id, f.budget, f.takeBody()}, err
			}
		}
	}
}

// RawDial runs the dialer's side of the handshake on one connection, without TLS.
func RawDial(nc net.Conn, self Hello, secret []byte, want kv.NodeID, link uint64, lane uint8) error {
	_, err := rawHandshaker(self, secret).dial(nc, want, laneID{link: link, lane: lane}, nil)
	return err
}

// RawDialTLS runs the dialer's side of the handshake over TLS. wrap can intercept the plaintext of the TLS
// connection.
func RawDialTLS(nc net.Conn, self Hello, secret []byte, want kv.NodeID, wrap func(net.Conn) net.Conn) error {
	cfg, err := newTLSConfig()
	if err != nil {
		return err
	}
	secured := tls.Client(nc, cfg)
	if err := secured.Handshake(); err != nil {
		return err
	}
	_, binding, err := bindTLS(secured, nc)
	if err != nil {
		return err
	}
	h := rawHandshaker(self, secret)
	h.newest = newestProtocol
	_, err = h.dial(wrap(secured), want, laneID{link: 1}, binding)
	return err
}

// RawAccept runs the acceptor's side of the handshake without TLS. It returns the lane number, which says
// which of its connections the dialer is opening.
func RawAccept(nc net.Conn, self Hello, secret []byte) (lane uint8, err error) {
	_, id, err := rawHandshaker(self, secret).accept(nc, nil)
	return id.lane, err
}

func rawHandshaker(self Hello, known []byte) *handshaker {
	return &handshaker{
		local: func() Hello { return self }, admit: func(Hello) error { return nil },
		secrets: func() secret.Set { return secret.Set{known} }, newest: protocolTLS - 1,
	}
}

// RawHello returns the first message of a dialer that supports the given range of protocol versions.
func RawHello(self Hello, want kv.NodeID, oldest, newest uint16) []byte {
	return appendMessage(nil, messageHello, wireHello{Hello: self, want: want, oldest: oldest, newest: newest}.encode())
}

// RawRefusal reads the response to RawHello, which is expected to be a handshake refusal, and returns it as
// an error.
func RawRefusal(from io.Reader) error {
	_, err := readMessage(from, messageHello)
	return err
}

// NewTLSConfig returns the TLS configuration that a new process would use.
var NewTLSConfig = newTLSConfig
