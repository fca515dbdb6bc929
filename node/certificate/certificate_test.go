package certificate_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/node/certificate"
)

func secretOf(b byte) []byte { return bytes.Repeat([]byte{b}, secret.MinBytes) }

// newIssuer returns an Issuer whose clock and secrets the test can change.
func newIssuer(now *time.Time, secrets *secret.Set) *certificate.Issuer {
	return &certificate.Issuer{
		Secrets: func() secret.Set { return *secrets },
		Names:   func() certificate.Names { return certificate.NamesOf("n1", "n1.example.org", "192.0.2.1") },
		Now:     func() time.Time { return *now },
	}
}

func currentLeaf(t *testing.T, from interface {
	Get(hello *tls.ClientHelloInfo) (*tls.Certificate, error)
},
) *x509.Certificate {
	t.Helper()
	c, err := from.Get(nil)
	if err != nil {
		t.Fatal(err)
	}
	leaf, err := x509.ParseCertificate(c.Certificate[0])
	if err != nil {
		t.Fatal(err)
	}
	return leaf
}

func TestOwnCertificateIsRenewed(t *testing.T) {
	now := time.Date(2026, 11, 22, 10, 0, 0, 0, time.UTC)
	secrets := secret.Set{secretOf(1)}
	source := newIssuer(&now, &secrets)
	first := currentLeaf(t, source)
	for _, name := range []string{"localhost", "127.0.0.1", "::1", "n1.example.org", "192.0.2.1"} {
		if err := first.VerifyHostname(name); err != nil {
			t.Error(err)
		}
	}
	now = now.Add(29 * 24 * time.Hour)
	if !currentLeaf(t, source).Equal(first) {
		t.Error("renewed too early")
	}
	for range 12 { // the iterations advance the clock by about one year in total
		now = now.Add(30 * 24 * time.Hour)
		roots, err := secrets.Roots()
		if err != nil {
			t.Fatal(err)
		}
		if _, err := currentLeaf(t, source).Verify(x509.VerifyOptions{Roots: roots, CurrentTime: now}); err != nil {
			t.Error(err)
		}
	}
}

func TestOwnCertificateFollowsTheSecret(t *testing.T) {
	now := time.Date(2026, 11, 22, 10, 0, 0, 0, time.UTC)
	secrets := secret.Set{secretOf(1)}
	source := newIssuer(&now, &secrets)
	first := currentLeaf(t, source)
	secrets = secret.Set{secretOf(1), secretOf(2)}
	if !currentLeaf(t, source).Equal(first) {
		t.Error("adding a second secret replaced the certificate")
	}
	secrets = secret.Set{secretOf(2), secretOf(1)}
	roots, err := secret.Set{secretOf(2)}.Roots()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := currentLeaf(t, source).Verify(x509.VerifyOptions{Roots: roots, CurrentTime: now}); err != nil {
		t.Error("the certificate is not signed by the CA of the first secret: ", err)
	}
}

// writeKeyPair writes an issuer's certificate and key to PEM files, and returns the certificate.
func writeKeyPair(t *testing.T, from *certificate.Issuer, certFile, keyFile string) *x509.Certificate {
	t.Helper()
	c, err := from.Get(nil)
	if err != nil {
		t.Fatal(err)
	}
	key, err := x509.MarshalPKCS8PrivateKey(c.PrivateKey)
	if err != nil {
		t.Fatal(err)
	}
	writeFile(t, certFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.Certificate[0]}))
	writeFile(t, keyFile, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}))
	return currentLeaf(t, from)
}

func writeFile(t *testing.T, path string, b []byte) {
	t.Helper()
	if err := os.WriteFile(path, b, 0o600); err != nil {
		t.Fatal(err)
	}
}

func TestFilesAreReadAgain(t *testing.T) {
	now := time.Date(2026, 11, 22, 10, 0, 0, 0, time.UTC)
	certFile, keyFile := filepath.Join(t.TempDir(), "cert.pem"), filepath.Join(t.TempDir(), "key.pem")
	clock := func() time.Time { return now }
	if _, err := certificate.ReadFiles(t.Context(), certFile, keyFile, clock); err == nil || !strings.Contains(err.Error(), certFile) {
		t.Errorf("missing files: got %v, want an error that names the file", err)
	}
	first := writeKeyPair(t, newIssuer(&now, &secret.Set{secretOf(1)}), certFile, keyFile)
	files, err := certificate.ReadFiles(t.Context(), certFile, keyFile, clock)
	if err != nil {
		t.Fatal(err)
	}
	if !currentLeaf(t, files).Equal(first) {
		t.Fatal("the certificate differs from the one in the file")
	}

	whole, err := os.ReadFile(keyFile)
	if err != nil {
		t.Fatal(err)
	}
	writeFile(t, keyFile, whole[:len(whole)/2])
	if err := files.Refresh(t.Context()); err != nil {
		t.Fatal(err)
	}
	if !currentLeaf(t, files).Equal(first) {
		t.Error("an invalid key pair replaced the valid one")
	}
	if state, good := files.State(); good || !strings.Contains(state, "stays in use") || !strings.Contains(state, keyFile) {
		t.Errorf("State does not report the invalid key pair: %s", state)
	}

	second := writeKeyPair(t, newIssuer(&now, &secret.Set{secretOf(2)}), certFile, keyFile)
	if err := files.Refresh(t.Context()); err != nil {
		t.Fatal(err)
	}
	if !currentLeaf(t, files).Equal(second) {
		t.Error("the new pair is not in use")
	}
	if state, good := files.State(); !good {
		t.Error(state)
	}
	now = now.Add(85 * 24 * time.Hour)
	if state, good := files.State(); good {
		t.Errorf("State does not report the upcoming expiry: %s", state)
	}
}

func TestNames(t *testing.T) {
	n := certificate.NamesOf("n1", "", "[2001:db8::1]", "N1.example.org.", "bad name", "n1.example.org")
	if !slices.Contains(n.Hosts, "n1.example.org") || slices.Contains(n.Hosts, "bad name") {
		t.Errorf("hosts %v", n.Hosts)
	}
	seen := map[string]bool{}
	for _, a := range n.Addresses {
		if seen[a.String()] {
			t.Errorf("%v twice", a)
		}
		seen[a.String()] = true
	}
	if !seen["2001:db8::1"] {
		t.Errorf("addresses %v", n.Addresses)
	}
}

// TLS handshakes must keep using the previously loaded certificate while a read of the certificate files
// hangs, as on a dead network mount.
func TestHungFiles(t *testing.T) {
	certFile, keyFile := filepath.Join(t.TempDir(), "cert.pem"), filepath.Join(t.TempDir(), "key.pem")
	now := time.Now()
	first := writeKeyPair(t, newIssuer(&now, &secret.Set{secretOf(1)}), certFile, keyFile)
	files, err := certificate.ReadFiles(t.Context(), certFile, keyFile, time.Now)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(certFile); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Mkfifo(certFile, 0o600); err != nil { // reading a FIFO without a writer blocks
		t.Skip(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- files.Refresh(ctx) }()
	for range 100 {
		if !currentLeaf(t, files).Equal(first) {
			t.Fatal("the certificate changed while the read was hanging")
		}
		files.State()
	}
	writer, err := os.OpenFile(certFile, os.O_WRONLY, 0) // blocks until Refresh has opened the FIFO
	if err != nil {
		t.Fatal(err)
	}
	cancel()
	if err := <-ended; !errors.Is(err, context.Canceled) {
		t.Errorf("Refresh after cancellation: got %v, want context.Canceled", err)
	}
	if err := writer.Close(); err != nil {
		t.Error(err)
	}
}
