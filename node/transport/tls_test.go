package transport_test

import (
	"bytes"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"strings"
	"sync"
	"testing"

	"github.com/starling-kv/starling/node/transport"
)

// startProxy starts node 2 behind a man in the middle. relay gets each incoming connection, and a new
// connection to node 2.
func startProxy(t *testing.T, c *cluster, relay func(from, to net.Conn)) *transport.TCP {
	t.Helper()
	b := c.start(2, echoHandler, "127.0.0.1:0", nil)
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	var relaying sync.WaitGroup
	relaying.Go(func() {
		for {
			from, err := ln.Accept()
			if err != nil {
				return
			}
			to, err := net.Dial("tcp", b.Addr().String())
			if err != nil {
				t.Error(err)
				return
			}
			relaying.Go(func() {
				defer from.Close()
				defer to.Close()
				relay(from, to)
			})
		}
	})
	t.Cleanup(func() {
		ln.Close()
		relaying.Wait()
	})
	c.setAddr(2, ln.Addr().String())
	return b
}

// pipeConns copies bytes in both directions until either side closes.
func pipeConns(from, to net.Conn) {
	var back sync.WaitGroup
	back.Go(func() {
		_, _ = io.Copy(from, to)
		from.Close()
	})
	_, _ = io.Copy(to, from)
	to.Close()
	back.Wait()
}

func wantRefusal(t *testing.T, err error, want transport.Reason) {
	t.Helper()
	if refused, ok := errors.AsType[*transport.HandshakeError](err); !ok || refused.Reason != want {
		t.Errorf("%v, want a refusal for %v", err, want)
	}
}

// The handshake must fail if a man in the middle terminates TLS and forwards the handshake messages
// unchanged.
func TestAManInTheMiddleIsDetected(t *testing.T) {
	c := newCluster(t)
	own := untrustedCertificate(t)
	startProxy(t, c, func(from, to net.Conn) {
		pipeConns(tls.Server(from, &tls.Config{Certificates: []tls.Certificate{own}}), tls.Client(to, &tls.Config{InsecureSkipVerify: true}))
	})
	a := c.start(1, echoHandler, "127.0.0.1:0", nil)
	wantRefusal(t, a.Reachable(timeoutContext(t, testTimeout), 2), transport.ReasonSecret)
}

// A handshake recorded inside one TLS connection is rejected when it is replayed on another.
func TestAReplayedProofIsRefused(t *testing.T) {
	c := newCluster(t)
	c.setAddr(1, "nowhere")
	b := c.start(2, echoHandler, "127.0.0.1:0", nil)
	var genuine *recordingConn
	tape := func(nc net.Conn) net.Conn {
		genuine = &recordingConn{Conn: nc}
		return genuine
	}
	if err := transport.RawDialTLS(dialRaw(t, b), c.hello(1), clusterSecret, 2, tape); err != nil {
		t.Fatal(err)
	}
	own := untrustedCertificate(t)
	replayed := tls.Client(dialRaw(t, b), &tls.Config{Certificates: []tls.Certificate{own}, InsecureSkipVerify: true})
	write(t, replayed, genuine.written)
	awaitClosed(t, replayed)
	if n := b.Stats().HandshakesRefused[transport.ReasonSecret]; n != 1 {
		t.Errorf("%d handshakes refused with ReasonSecret, want 1", n)
	}
	foreign := []byte("the secret of another cluster")
	wantRefusal(t, transport.RawDialTLS(dialRaw(t, b), c.hello(1), foreign, 2, tape), transport.ReasonSecret)
}

// An attacker who blocks TLS cannot make two nodes fall back to plaintext.
func TestNoDowngrade(t *testing.T) {
	c := newCluster(t)
	b := startProxy(t, c, func(from, to net.Conn) {
		first := make([]byte, 1)
		if _, err := io.ReadFull(from, first); err != nil || first[0] == 0x16 {
			return
		}
		if _, err := to.Write(first); err == nil {
			pipeConns(from, to)
		}
	})
	a := c.start(1, echoHandler, "127.0.0.1:0", nil)
	wantRefusal(t, a.Reachable(timeoutContext(t, testTimeout), 2), transport.ReasonPlain)
	eventually(t, func() bool { return b.Stats().HandshakesRefused[transport.ReasonPlain] > 0 })
}

// An eavesdropper cannot read request bodies, unless one of the nodes has TLS disabled.
func TestTrafficIsEncrypted(t *testing.T) {
	for name, change := range map[string]func(*transport.Options){
		"both support TLS":     nil,
		"one has TLS disabled": func(o *transport.Options) { o.Plain = true },
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t)
			tape := make(chan []byte, 8)
			startProxy(t, c, func(from, to net.Conn) {
				taped := &recordingConn{Conn: to}
				pipeConns(from, taped)
				tape <- taped.written
			})
			a := c.start(1, echoHandler, "127.0.0.1:0", change)
			body := strings.Repeat("milk", 100)
			got, err := a.Call(timeoutContext(t, testTimeout), 2, 1, []byte(body))
			if err != nil || string(got) != body {
				t.Fatalf("%q, %v", got, err)
			}
			if err := a.Close(); err != nil {
				t.Fatal(err)
			}
			read := bytes.Contains(append(<-tape, <-tape...), []byte(body))
			if plain := change != nil; read != plain {
				t.Errorf("body visible to an eavesdropper: %v, want %v", read, plain)
			}
		})
	}
}

// Calls succeed in both directions after a node restarts with a different TLS setting.
func TestTLSSettingChangesOnRestart(t *testing.T) {
	c := newCluster(t)
	plain := func(o *transport.Options) { o.Plain = true }
	a := c.start(1, echoHandler, "127.0.0.1:0", nil)
	b := c.start(2, echoHandler, "127.0.0.1:0", plain)
	for _, change := range []func(*transport.Options){nil, plain, nil} {
		if _, err := a.Call(timeoutContext(t, testTimeout), 2, 1, nil); err != nil {
			t.Fatal(err)
		}
		if err := b.Close(); err != nil {
			t.Fatal(err)
		}
		b = c.start(2, echoHandler, b.Addr().String(), change)
		eventually(t, func() bool { return !a.Connected(2) })
		if _, err := b.Call(timeoutContext(t, testTimeout), 1, 1, nil); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := a.Call(timeoutContext(t, testTimeout), 2, 1, nil); err != nil {
		t.Fatal(err)
	}
}

// During a secret rotation, any two nodes that have one secret in common can connect.
func TestSecretsInCommon(t *testing.T) {
	old, next := []byte("a secret of last year"), []byte("and that of this year")
	for name, test := range map[string]struct {
		dialer, acceptor [][]byte
		want             transport.Reason // expected reason; 0 means that the handshake succeeds
	}{
		"the acceptor knows the new one":   {[][]byte{old}, [][]byte{old, next}, 0},
		"the acceptor prefers the new one": {[][]byte{old}, [][]byte{next, old}, 0},
		"the dialer prefers the new one":   {[][]byte{next, old}, [][]byte{old}, 0},
		"different preferences":            {[][]byte{next, old}, [][]byte{old, next}, 0},
		"the acceptor dropped the old one": {[][]byte{old, next}, [][]byte{next}, 0},
		"the dialer dropped the old one":   {[][]byte{next}, [][]byte{old, next}, 0},
		"no secret in common":              {[][]byte{old}, [][]byte{next}, transport.ReasonSecret},
		"two rotations apart":              {[][]byte{old}, [][]byte{next, []byte("and that of next year")}, transport.ReasonSecret},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t)
			c.start(2, echoHandler, "127.0.0.1:0", func(o *transport.Options) { o.Secrets = secretsOf(test.acceptor...) })
			a := c.start(1, echoHandler, "127.0.0.1:0", func(o *transport.Options) { o.Secrets = secretsOf(test.dialer...) })
			err := a.Reachable(timeoutContext(t, testTimeout), 2)
			if test.want != 0 {
				wantRefusal(t, err, test.want)
			} else if err != nil {
				t.Error(err)
			}
		})
	}
}

// untrustedCertificate returns a new self-signed certificate.
func untrustedCertificate(t *testing.T) tls.Certificate {
	t.Helper()
	cfg, err := transport.NewTLSConfig()
	if err != nil {
		t.Fatal(err)
	}
	return cfg.Certificates[0]
}
