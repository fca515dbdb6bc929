package transport

import (
	"bytes"
	"errors"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

func drawHello(t *rapid.T) wireHello {
	var h wireHello
	copy(h.Cluster[:], rapid.SliceOfN(rapid.Byte(), 16, 16).Draw(t, "cluster"))
	copy(h.nonce[:], rapid.SliceOfN(rapid.Byte(), 32, 32).Draw(t, "nonce"))
	h.Node = kv.NodeID(rapid.Uint64().Draw(t, "node"))
	h.Name = rapid.StringN(0, -1, maxName).Draw(t, "name")
	h.Start = rapid.Uint64().Draw(t, "start")
	h.View = rapid.Uint64().Draw(t, "view")
	h.oldest = rapid.Uint16().Draw(t, "oldest")
	h.newest = rapid.Uint16Min(h.oldest).Draw(t, "newest")
	h.want = kv.NodeID(rapid.Uint64().Draw(t, "want"))
	h.link = rapid.Uint64().Draw(t, "link")
	h.lane = rapid.Byte().Draw(t, "lane")
	h.Process = rapid.Uint64().Draw(t, "process")
	h.Generation = rapid.Uint64().Draw(t, "tenure")
	h.Release = release.Number(rapid.Uint16Min(1).Draw(t, "release"))
	if h.newest >= protocolTLS {
		h.secrets[0], h.secrets[3] = rapid.Uint32().Draw(t, "first secret"), rapid.Uint32().Draw(t, "last secret")
	}
	return h
}

func TestHelloRoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		want := drawHello(t)
		later := rapid.SliceOf(rapid.Byte()).Draw(t, "fields of a later version")
		b := want.encode()
		if got, err := decodeHello(append(b, later...)); err != nil || got != want {
			t.Fatalf("%+v, error %v, want %+v", got, err, want)
		}
		b, want.Release = b[:len(b)-2], 0
		if got, err := decodeHello(b); err != nil || got != want {
			t.Fatalf("as release 0.4 sends it: %+v, error %v, want %+v", got, err, want)
		}
		short := b[:rapid.IntRange(0, len(b)-1).Draw(t, "cut")]
		if _, err := decodeHello(short); err == nil {
			t.Fatalf("decoded from %d of %d bytes", len(short), len(b))
		}
	})
}

func TestHelloFitsAMessage(t *testing.T) {
	h := wireHello{Hello: Hello{Name: strings.Repeat("n", 1000)}, newest: 1}
	b := h.encode()
	if len(b) > maxMessage {
		t.Errorf("%d bytes, at most %d", len(b), maxMessage)
	}
	if got, err := decodeHello(b); err != nil || len(got.Name) != maxName {
		t.Errorf("name of %d bytes, error %v", len(got.Name), err)
	}
}

// FuzzHello checks that the decoder never panics, and that every accepted hello encodes to a prefix of the
// input.
func FuzzHello(f *testing.F) {
	f.Add([]byte("STRL"))
	f.Add(wireHello{newest: 1, Hello: Hello{Node: 1, Name: "a"}}.encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		h, err := decodeHello(b)
		if err == nil && !bytes.HasPrefix(b, h.encode()) {
			t.Fatalf("% x decoded to %+v", b, h)
		}
	})
}

// FuzzHandshakeMessage checks that readMessage never panics, and that every accepted message matches the
// input.
func FuzzHandshakeMessage(f *testing.F) {
	f.Add(appendMessage(nil, messageHello, []byte("hello")))
	f.Add(appendHandshakeRefusal(nil, &HandshakeError{Reason: ReasonCluster, Text: "no"}))
	f.Add([]byte("GET / HTTP/1.1\r\n"))
	f.Fuzz(func(t *testing.T, b []byte) {
		got, err := readMessage(bytes.NewReader(b), messageHello)
		if err == nil && !bytes.HasPrefix(b, appendMessage(nil, messageHello, got)) {
			t.Fatalf("% x read as %x", b, got)
		}
	})
}

func TestCheckHellos(t *testing.T) {
	const a, b = kv.NodeID(0xa), kv.NodeID(0xb)
	for _, test := range []struct {
		name   string
		change func(self, other *wireHello)
		want   Reason // expected reason; 0 means that the hellos are compatible
		text   string
	}{
		{"compatible", func(_, _ *wireHello) {}, 0, ""},
		{"both have TLS", func(s, o *wireHello) { s.newest, o.newest = protocolTLS, 9 }, ReasonPlain, "both support TLS"},
		{"one has TLS", func(s, _ *wireHello) { s.newest = protocolTLS }, 0, ""},
		{"peer newer but compatible", func(_, o *wireHello) { o.newest = 9 }, 0, ""},
		{"peer too old", func(s, _ *wireHello) { s.oldest, s.newest = 2, 3 }, ReasonVersion, "which runs release 0.1, to 0.2 first"},
		{"we are too old", func(_, o *wireHello) { o.oldest, o.newest = 2, 3 }, ReasonVersion, "upgrade 000000000000000a"},
		{"we have no cluster", func(s, _ *wireHello) { s.Cluster = [16]byte{} }, ReasonNoCluster, "node 000000000000000a"},
		{"peer has no cluster", func(_, o *wireHello) { o.Cluster = [16]byte{} }, ReasonNoCluster, "node 000000000000000b"},
		{"neither has a cluster", func(s, o *wireHello) { s.Cluster, o.Cluster = [16]byte{}, [16]byte{} }, ReasonNoCluster, ""},
		{"another cluster", func(_, o *wireHello) { o.Cluster[15] = 9 }, ReasonCluster, "never merge"},
		{"same node id", func(_, o *wireHello) { o.Node = a }, ReasonOwnID, "both ends"},
		{"another node answers", func(_, o *wireHello) { o.Node = 0xc }, ReasonWrongNode, "dialed node 000000000000000b"},
		{"another node was meant", func(_, o *wireHello) { o.want = 0xc }, ReasonWrongNode, "this is node 000000000000000a"},
	} {
		self := wireHello{Hello: Hello{Cluster: [16]byte{1}, Node: a}, oldest: 1, newest: 1, want: b}
		other := wireHello{Hello: Hello{Cluster: [16]byte{1}, Node: b}, oldest: 1, newest: 1, want: a}
		test.change(&self, &other)
		if err := checkHellos(self, other, true); test.want == ReasonPlain && err != nil {
			t.Errorf("%s, over TLS: %v", test.name, err)
		}
		err := checkHellos(self, other, false)
		var got HandshakeError
		if refused, ok := errors.AsType[*HandshakeError](err); ok {
			got = *refused
		}
		if got.Reason != test.want || !strings.Contains(got.Text, test.text) {
			t.Errorf("%s: %v", test.name, err)
		}
	}
}

func TestProofsAreBoundToEverything(t *testing.T) {
	key := proofKeys(secret.Set{[]byte("secret")})[0]
	proof := key.computeProof(roleDialer, []byte("ab"), []byte("c"), []byte("tls"))
	for name, other := range map[string][]byte{
		"role":     key.computeProof(roleAcceptor, []byte("ab"), []byte("c"), []byte("tls")),
		"order":    key.computeProof(roleDialer, []byte("c"), []byte("ab"), []byte("tls")),
		"boundary": key.computeProof(roleDialer, []byte("a"), []byte("bc"), []byte("tls")),
		"key":      proofKeys(secret.Set{[]byte("other")})[0].computeProof(roleDialer, []byte("ab"), []byte("c"), []byte("tls")),
		"TLS":      key.computeProof(roleDialer, []byte("ab"), []byte("c"), []byte("other")),
		"none":     key.computeProof(roleDialer, []byte("ab"), []byte("c"), nil),
	} {
		if bytes.Equal(proof, other) {
			t.Errorf("the proof does not depend on the %s", name)
		}
	}
}
