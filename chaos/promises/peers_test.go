//go:build e2e

package promises

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"io"
	"math/big"
	mathrand "math/rand/v2"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

func foreignCertificate(t *testing.T) tls.Certificate {
	t.Helper()
	public, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{SerialNumber: big.NewInt(1), DNSNames: []string{"n2"}, NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	if err != nil {
		t.Fatal(err)
	}
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: private}
}

// TestUntrustedPeers sends random messages to a node's gossip and peer ports, while a node with another
// secret tries to join. The -size flag sets the number of messages per port. Replayed handshakes and frames
// are tested in node/transport, because they require a recording of two nodes.
func TestUntrustedPeers(t *testing.T) {
	cluster := newCluster(t, 3)
	all := startNodes(cluster)
	n := all[0]
	n.awaitPeers(t)
	n.expectStatus(http.StatusNoContent, 100, "w=all", putValue("before"))
	otherSecret := filepath.Join(t.TempDir(), "secret")
	if err := os.WriteFile(otherSecret, []byte(strings.Repeat("a5", 32)), 0o600); err != nil {
		t.Fatal(err)
	}
	outsider := cluster.NewNode(3, "--secret-file="+otherSecret)
	outsider.Name = "outsider"
	outsider.Start()
	random := mathrand.NewChaCha8([32]byte{28})
	foreign := &tls.Config{Certificates: []tls.Certificate{foreignCertificate(t)}, InsecureSkipVerify: true}
	packets := dial(t, "udp", n.Gossip)
	for i := range *size {
		garbage := make([]byte, 1+random.Uint64()%1400)
		_, _ = random.Read(garbage)
		garbage[0] = byte(i) // the first byte is the message type, so cycle through all types
		_, _ = packets.Write(garbage)
		for _, c := range []net.Conn{dial(t, "tcp", n.Gossip), dial(t, "tcp", n.Peer), tls.Client(dial(t, "tcp", n.Peer), foreign)} {
			_, _ = c.Write(garbage)
			if half, ok := c.(interface{ CloseWrite() error }); ok {
				_ = half.CloseWrite()
			}
			if answer, _ := io.ReadAll(c); strings.Contains(string(answer), "key-") {
				t.Fatalf("broken: garbage %x got a reply that contains data", garbage)
			}
			c.Close()
		}
	}
	clustertest.Await(t, "the node with another secret has tried to join", func() bool { return strings.Contains(outsider.Log(), "secret") })
	for _, member := range all {
		if text := member.mustSend(http.StatusOK, http.MethodGet, "/v1/cluster", ""); strings.Contains(text, "outsider") {
			t.Fatalf("broken: %s knows the node with another secret", member.Name)
		}
	}
	n.expectStatus(http.StatusOK, 100, "r=all", get)
	status, _ := clustertest.Send(http.MethodGet, outsider.Listen, "/v1/kv/"+key(0), "")
	if status != http.StatusServiceUnavailable || !haveSameRecords(all, 100) {
		t.Fatalf("broken: the node with another secret responded to a read with %d, or the records have changed", status)
	}
	t.Logf("figure: a node with another secret stayed out; %s garbage messages to the gossip and peer ports, a quarter of them under a "+
		"foreign certificate, changed nothing", formatCount(4**size))
}
