package node

import (
	"context"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
)

func TestClientsUseHTTPS(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1)[0]
	roots, err := n.cfg.Secrets.Roots()
	if err != nil {
		t.Fatal(err)
	}
	trusting := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, DisableKeepAlives: true}
	for _, url := range []string{n.ClientURL(), n.AdminURL()} {
		req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, strings.Replace(url, "http:", "https:", 1)+"/readyz", http.NoBody)
		if err != nil {
			t.Fatal(err)
		}
		got, err := trusting.RoundTrip(req)
		if err != nil {
			t.Fatal(err)
		}
		if err := got.Body.Close(); err != nil || got.StatusCode != http.StatusOK {
			t.Errorf("%s: %s, %v", url, got.Status, err)
		}
	}
}

func TestMissingCertificateFiles(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t, 0, 1, nil)
	cfg.TLSCert = "/no/such/cert.pem"
	if _, err := Start(t.Context(), cfg, nil); err == nil || !strings.Contains(err.Error(), "give both") {
		t.Errorf("without a key: %v", err)
	}
	cfg.TLSKey = "/no/such/key.pem"
	if _, err := Start(t.Context(), cfg, nil); err == nil || !strings.Contains(err.Error(), cfg.TLSCert) {
		t.Errorf("without the files: %v", err)
	}
}

// The Redis port accepts both TLS and plain connections.
func TestRedisClientsUseTLS(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t, 0, 1, nil)
	cfg.Redis.Listen = "127.0.0.1:0"
	n := startNode(t, cfg)
	waitReady(t, n)
	roots, err := cfg.Secrets.Roots()
	if err != nil {
		t.Fatal(err)
	}
	dialers := map[string]interface {
		DialContext(ctx context.Context, network, address string) (net.Conn, error)
	}{"plain": new(net.Dialer), "TLS": &tls.Dialer{Config: &tls.Config{RootCAs: roots}}}
	for name, dialer := range dialers {
		c, err := dialer.DialContext(t.Context(), "tcp", n.RedisAddress())
		if err != nil {
			t.Fatal(name, err)
		}
		defer c.Close()
		for _, step := range [][2]string{{"SET cart milk\r\n", "+OK\r\n"}, {"GET cart\r\n", "$4\r\nmilk\r\n"}} {
			reply := make([]byte, len(step[1]))
			if _, err := io.WriteString(c, step[0]); err != nil {
				t.Fatal(name, err)
			}
			if _, err := io.ReadFull(c, reply); err != nil || string(reply) != step[1] {
				t.Errorf("%s: %q, %v", name, reply, err)
			}
		}
	}
}
