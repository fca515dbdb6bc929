package transport

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"math/big"
	"net"
	"syscall"

	"github.com/starling-kv/starling/internal/netio/tlsport"
)

// Nodes speak TLS 1.3. Each process makes a key for itself, for which nobody vouches: the
// proofs of the handshake beneath cover what TLS exports of the connection, and who stands
// between two nodes has two connections, which export different things. So there is no
// certificate that expires.
//
// A node may be set to speak without, for measurements. The first byte tells which it is, since
// that of TLS is no [messageKind]; a node that could do better and does not is refused, by the
// version in its proven hello.

// bindingLabel names what a connection exports for proofs (RFC 8446, section 7.5).
const bindingLabel = "EXPORTER-starling-node-transport"

// errPlain says that the other side does not seem to speak TLS.
var errPlain = errors.New("no TLS there")

// throwaway returns how this process speaks TLS.
func throwaway() (*tls.Config, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{SerialNumber: big.NewInt(1)}
	signed, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, fmt.Errorf("make a certificate: %w", err)
	}
	return &tls.Config{
		MinVersion:             tls.VersionTLS13,
		Certificates:           []tls.Certificate{{Certificate: [][]byte{signed}, PrivateKey: key}},
		InsecureSkipVerify:     true, //nolint:gosec // the proofs tell who it is
		SessionTicketsDisabled: true, // connections last
		// One record for what is written at once, not one for each packet.
		DynamicRecordSizingDisabled: true,
	}, nil
}

// open makes the TLS handshake of a dialler, unless plain is set.
func (t *TCP) open(raw net.Conn, plain bool) (s socket, binding []byte, err error) {
	s = socket{Conn: raw, raw: raw}
	if plain {
		return s, nil, nil
	}
	secured := tls.Client(raw, t.tls)
	if err := secured.Handshake(); err != nil { //nolint:noctx // the deadline ends it, or Close
		return s, nil, judgeTLS(err)
	}
	return bound(secured, raw)
}

// greet makes the TLS handshake of an accepter, if the dialler begins one.
func (t *TCP) greet(raw net.Conn) (s socket, binding []byte, err error) {
	first := make([]byte, 1)
	s = socket{Conn: &begunConn{raw, first}, raw: raw}
	if _, err := io.ReadFull(raw, first); err != nil {
		return s, nil, explain(fmt.Errorf("handshake: %w", err))
	}
	if !tlsport.Begins(first) || t.opts.Plain {
		return s, nil, nil
	}
	secured, err := t.port.Handshake(raw, first, t.opts.HandshakeTimeout)
	if err != nil {
		return s, nil, judgeTLS(err)
	}
	return bound(secured, raw)
}

// bound returns a connection, and what proofs on it must cover.
func bound(secured *tls.Conn, raw net.Conn) (socket, []byte, error) {
	state := secured.ConnectionState()
	binding, err := state.ExportKeyingMaterial(bindingLabel, nil, 32)
	return socket{Conn: secured, raw: raw}, binding, err
}

// judgeTLS says what a failed TLS handshake means.
func judgeTLS(err error) error {
	_, other := errors.AsType[tls.RecordHeaderError](err)
	switch {
	case other, errors.Is(err, io.EOF), errors.Is(err, syscall.ECONNRESET), errors.Is(err, syscall.EPIPE):
		return fmt.Errorf("%w: %w", errPlain, err)
	}
	if err := explain(err); errors.Is(err, ErrHandshake) || errors.Is(err, net.ErrClosed) {
		return err
	}
	return refuse(ReasonMalformed, "TLS: %v", err)
}

// speaksOtherwise reports whether an attempt failed because the other side speaks TLS, or
// does not, unlike expected.
func speaksOtherwise(err error, plain bool) bool {
	if refused, ok := errors.AsType[*HandshakeError](err); ok && plain {
		return refused.Reason == ReasonPlain
	}
	return !plain && errors.Is(err, errPlain)
}

// begunConn is a connection of which the first bytes have been read.
type begunConn struct {
	net.Conn

	early []byte
}

// Read implements [io.Reader].
func (c *begunConn) Read(b []byte) (int, error) {
	if len(c.early) == 0 {
		return c.Conn.Read(b)
	}
	n := copy(b, c.early)
	c.early = c.early[n:]
	return n, nil
}
