package secret_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"math/big"
	"net/netip"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/auth/secret"
)

var (
	ours   = bytes.Repeat([]byte{7}, secret.MinBytes)
	theirs = bytes.Repeat([]byte{8}, secret.MinBytes)
)

// Nodes never exchange the CA, so each must derive the same one.
func TestEveryNodeDerivesTheSameAuthority(t *testing.T) {
	one, err := secret.Set{ours, theirs}.PEM()
	if err != nil {
		t.Fatal(err)
	}
	other, err := secret.Set{ours, theirs}.PEM()
	if err != nil || !bytes.Equal(one, other) {
		t.Errorf("%v; two nodes have different authorities:\n%s\n%s", err, one, other)
	}
	if n := bytes.Count(one, []byte("BEGIN CERTIFICATE")); n != 2 {
		t.Errorf("got %d CAs for two secrets", n)
	}
}

func TestCertificateVerification(t *testing.T) {
	now := time.Date(2026, 11, 22, 10, 0, 0, 0, time.UTC)
	authority, err := secret.NewAuthority(ours)
	if err != nil {
		t.Fatal(err)
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	signed, err := authority.Sign(secret.Leaf{
		Serial: big.NewInt(2), Name: "n1", Hosts: []string{"n1.example.org"}, Addresses: []netip.Addr{netip.MustParseAddr("::ffff:192.0.2.1")},
		From: now.Add(-time.Hour), Until: now.Add(time.Hour),
	}, key.Public())
	if err != nil {
		t.Fatal(err)
	}
	leaf, err := x509.ParseCertificate(signed)
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		name    string
		secrets secret.Set
		host    string
		at      time.Time
		trusted bool
	}{
		{"by name", secret.Set{ours}, "n1.example.org", now, true},
		{"by address", secret.Set{ours}, "192.0.2.1", now, true},
		{"while secrets change", secret.Set{theirs, ours}, "n1.example.org", now, true},
		{"another secret", secret.Set{theirs}, "n1.example.org", now, false},
		{"another host", secret.Set{ours}, "n2.example.org", now, false},
		{"too late", secret.Set{ours}, "n1.example.org", now.Add(2 * time.Hour), false},
	} {
		t.Run(c.name, func(t *testing.T) {
			roots, err := c.secrets.Roots()
			if err != nil {
				t.Fatal(err)
			}
			_, err = leaf.Verify(x509.VerifyOptions{Roots: roots, DNSName: c.host, CurrentTime: c.at})
			if (err == nil) != c.trusted {
				t.Errorf("trusted: %v (%v), want %v", err == nil, err, c.trusted)
			}
		})
	}
}
