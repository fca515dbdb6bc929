//go:build e2e

package chaos

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// TestSecretAndCertificateRotation replaces the cluster secret, and one node's operator-provided certificate,
// while clients write over HTTPS with authentication on. No attempt may fail. Afterwards a node with only the
// new secret must be able to restart, and a node with only the old secret must be rejected.
func TestSecretAndCertificateRotation(t *testing.T) {
	t.Parallel()
	const members = founders
	s := clustertest.New(t, founders, members)
	old, next := strings.Repeat("5a", 32), strings.Repeat("c3", 32)
	files := make([]string, members)
	for i := range files {
		files[i] = filepath.Join(s.Dir, s.Slot(i).Name+".secret")
		writeSecrets(t, files[i], old)
	}
	both, err := secret.Parse(next + "\n" + old)
	if err != nil {
		t.Fatal(err)
	}
	roots, err := both.Roots()
	if err != nil {
		t.Fatal(err)
	}
	cert, key := filepath.Join(s.Dir, "cert.pem"), filepath.Join(s.Dir, "key.pem")
	first := writeCertificate(t, cert, key, 30*24*time.Hour)
	second := writeCertificate(t, cert+".next", key+".next", 30*24*time.Hour)
	roots.AddCert(first)
	roots.AddCert(second) // add it now, because the certificate pool must not change once clients use it

	nodes := make([]*clustertest.Node, members)
	for i := range nodes {
		flags := []string{"--secret-file=" + files[i], "--access=closed"}
		if i == 0 {
			flags = append(flags, "--tls-cert="+cert, "--tls-key="+key)
		}
		nodes[i] = s.NewNode(i, flags...)
	}
	clustertest.StartAll(nodes...)
	endpoints := make([]string, members)
	for i := range endpoints {
		endpoints[i] = nodes[i].Listen
	}
	token := both.Admins().Token()
	chains := startRotationLoad(t, endpoints, client.Config{Roots: roots, Token: token})
	chains.awaitWrites(500)

	if err := os.WriteFile(key, []byte("half a k"), 0o600); err != nil {
		t.Fatal(err)
	}
	clustertest.Await(t, "/readyz reports the invalid key pair", func() bool {
		return strings.Contains(fetchPage(t, nodes[0].URL+"/readyz", token), "stays in use") &&
			servedCertificate(t, endpoints[0], roots).Equal(first)
	})
	for _, path := range []string{cert, key} {
		if err := os.Rename(path+".next", path); err != nil {
			t.Fatal(err)
		}
	}
	clustertest.Await(t, "the node serves the new certificate", func() bool { return servedCertificate(t, endpoints[0], roots).Equal(second) })

	for _, file := range files {
		chains.awaitWrites(chains.count() + 500)
		if used := secretInUse(s, nodes[1].URL, files[0]); used != fingerprint(old) {
			t.Errorf("the nodes use the secret %s before all of them know the new one", used)
		}
		writeSecrets(t, file, next, old)
	}
	clustertest.Await(t, "all nodes use the next secret", func() bool { return secretInUse(s, nodes[1].URL, files[0]) == fingerprint(next) })
	chains.awaitWrites(chains.count() + 1000)
	chains.stop()
	t.Logf("%d writes by HTTPS", chains.count())

	for _, file := range files {
		writeSecrets(t, file, next)
	}
	onlyNext, err := both[:1].Roots()
	if err != nil {
		t.Fatal(err)
	}
	clustertest.Await(t, "the node serves a certificate from the new CA", func() bool {
		return servedCertificate(t, endpoints[1], onlyNext) != nil
	})
	nodes[2].Flags = []string{"--secret-file=" + files[2]}
	nodes[2].Restart()
	nodes[2].Stop()
	writeSecrets(t, files[2], old)
	nodes[2].Start()
	clustertest.Await(t, "a node with the old secret is rejected", func() bool {
		return strings.Contains(fetchPage(t, nodes[2].URL+"/readyz", token), "[-] members: 1 of 3 seem alive")
	})
	if !nodes[2].Running() {
		t.Errorf("the node with the old secret has exited:\n%s", nodes[2].Log())
	}
}

func writeSecrets(t *testing.T, path string, secrets ...string) {
	t.Helper()
	if err := os.WriteFile(path, []byte(strings.Join(secrets, "\n")+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
}

func fingerprint(text string) string {
	s, err := secret.Parse(text)
	if err != nil {
		return err.Error()
	}
	return secret.Fingerprint(s[0])
}

// secretInUse returns the fingerprint of the secret that all nodes use, or "" if they do not all use the same
// one.
func secretInUse(s *clustertest.Cluster, endpoint, secretFile string) string {
	out, err := s.CLI(endpoint, "secret", "status", "-o", "json", "--secret-file="+secretFile)
	var all []struct {
		ID     string   `json:"id"`
		UsedBy []string `json:"used_by"`
	}
	if err != nil || json.Unmarshal([]byte(out), &all) != nil {
		s.T.Errorf("secret status: %v\n%s", err, out)
	}
	for _, one := range all {
		if len(one.UsedBy) == s.Slots {
			return one.ID
		}
	}
	return ""
}

// fetchPage returns the response body for a URL regardless of the status, or the error text if the request
// fails.
func fetchPage(t *testing.T, url, token string) string {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, http.NoBody)
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("Authorization", "Bearer "+token)
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err.Error()
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if err != nil {
		return err.Error()
	}
	return string(text)
}

// servedCertificate returns the certificate that a node presents, or nil if the roots do not trust it.
func servedCertificate(t *testing.T, endpoint string, roots *x509.CertPool) *x509.Certificate {
	t.Helper()
	conn, err := (&tls.Dialer{Config: &tls.Config{RootCAs: roots}}).DialContext(t.Context(), "tcp", endpoint)
	if err != nil {
		return nil
	}
	defer conn.Close()
	secured, _ := conn.(*tls.Conn)
	return secured.ConnectionState().PeerCertificates[0]
}

// rotationLoad runs writers that read through one node and write through another, so that each node must
// accept the context tokens that the others have signed. No attempt may fail.
type rotationLoad struct {
	t       *testing.T
	cancel  context.CancelFunc
	running sync.WaitGroup
	done    atomic.Int64
}

func startRotationLoad(t *testing.T, endpoints []string, cfg client.Config) *rotationLoad {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	c := &rotationLoad{t: t, cancel: cancel}
	cfg.OnRetry = func(err error) { t.Errorf("an attempt failed: %v", err) }
	for i := range 8 {
		cl, err := client.New(endpoints, cfg)
		if err != nil {
			t.Fatal(err)
		}
		c.running.Go(func() {
			defer cl.Close()
			key := client.Key{Bucket: "chaos", Name: fmt.Sprintf("chain-%d", i)}
			seen := ""
			for n := range int64(1 << 40) {
				made, err := cl.Put(ctx, key, client.Value{Data: fmt.Append(nil, n)}, client.Write{Context: seen})
				var got client.Object
				if err == nil {
					got, err = cl.Get(ctx, key, client.Read{Context: made.Context})
				}
				switch {
				case ctx.Err() != nil:
					return
				case err != nil:
					t.Errorf("a request failed: %v", err)
					return
				case len(got.Siblings) != 1:
					t.Errorf("%d siblings: the write did not replace the value in its context", len(got.Siblings))
				}
				seen = got.Context
				c.done.Add(1)
				if n%50 == 0 {
					cl.Close() // force new connections, and so new TLS handshakes
				}
			}
		})
	}
	t.Cleanup(c.stop)
	return c
}

func (c *rotationLoad) count() int64 { return c.done.Load() }

func (c *rotationLoad) awaitWrites(done int64) {
	c.t.Helper()
	clustertest.Await(c.t, fmt.Sprintf("%d writes are done", done), func() bool { return c.count() >= done || c.t.Failed() })
}

func (c *rotationLoad) stop() {
	c.cancel()
	c.running.Wait()
}
