package cli

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"math/big"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/auth/secret"
)

// writeCertificateFiles returns files with a certificate for localhost alone, its key, and the authority of
// a house that signed it.
func writeCertificateFiles(t *testing.T) (certificate, key, house string) {
	t.Helper()
	authority, err := secret.NewAuthority([]byte(strings.Repeat("h", secret.Least)))
	if err != nil {
		t.Fatal(err)
	}
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	signed, err := authority.Sign(secret.Leaf{
		Serial: big.NewInt(2), Name: "n1", Hosts: []string{"localhost"}, From: time.Now().Add(-time.Hour), Until: time.Now().Add(24 * time.Hour),
	}, private.Public())
	if err != nil {
		t.Fatal(err)
	}
	encoded, err := x509.MarshalPKCS8PrivateKey(private)
	if err != nil {
		t.Fatal(err)
	}
	file := func(name, kind string, b []byte) string {
		return writeFile(t, name, string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: b})))
	}
	house = file("house.pem", "CERTIFICATE", authority.Certificate.Raw)
	return file("cert.pem", "CERTIFICATE", signed), file("key.pem", "PRIVATE KEY", encoded), house
}

// A node shows a certificate of the house, which names it to clients alone. Operators still reach its
// port for them, on the same machine.
func TestAdminPortWithCustomCertificate(t *testing.T) {
	certificate, key, house := writeCertificateFiles(t)
	in, out, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	s := startNodeProcess(t, in, out, nil, "--access=closed", "--tls-cert="+certificate, "--tls-key="+key)
	defer func() {
		s.signal(syscall.SIGTERM)
		s.awaitCleanExit()
	}()
	known := writeFile(t, "secret", testSecret)
	address := s.Listen
	named := strings.Replace(address, "127.0.0.1", "localhost", 1)
	made := starling(t, "", "token", "create", "--role=admin", "--endpoint", address, "--secret-file", known)
	token := writeFile(t, "token", made.out)
	for _, c := range []struct {
		args []string
		says string // in vain; empty: it works
	}{
		{[]string{"repair", "--endpoint", address, "--secret-file", known}, ""},
		{[]string{"repair", "--endpoint", named, "--secret-file", known, "--ca", house}, ""},
		{[]string{"repair", "--endpoint", named, "--token-file", token, "--ca", house}, ""},
		{[]string{"put", "carts/ann", "milk", "--endpoint", named, "--secret-file", known, "--ca", house}, ""},
		{[]string{"repair", "--endpoint", address, "--token-file", token, "--ca", house}, "name the node as its certificate"},
		{[]string{"get", "carts/ann", "--attempts=1", "--endpoint", address, "--token-file", token, "--ca", house}, "name the node as its"},
		{[]string{"get", "carts/ann", "--attempts=1", "--endpoint", named, "--secret-file", known}, "the authority that signed it"},
	} {
		if r := starling(t, "", c.args...); (r.code == 0) != (c.says == "") || !strings.Contains(r.err, c.says) {
			t.Errorf("%v: %+v, want %q", c.args, r, c.says)
		}
	}
}
