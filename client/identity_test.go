package client

import (
	"crypto/x509"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// If another server takes over a discovered address, the client sends it no data.
func TestReusedAddress(t *testing.T) {
	const meant = `{"cluster_id":"c","node":"n1"}`
	tests := []struct {
		name   string
		result string // the server's response to the identity check
		once   bool   // whether the server closes the connection after that response
		served bool
	}{
		{"the node", meant, false, true},
		{"the node, with a longer response", `{"cluster_id":"c","node":"n1","layout":{"partitions":[["n1"]]}}`, false, true},
		{"another node of the cluster", `{"cluster_id":"c","node":"n2"}`, false, false},
		{"same name in another cluster", `{"cluster_id":"d","node":"n1"}`, false, false},
		{"a node that is in no cluster", `{"cluster_id":"","node":"n1"}`, false, false},
		{"another server", "<html>", false, false},
		{"server closes the connection", meant, true, false},
	}
	for i := range 2 * len(tests) {
		tt, scheme := tests[i/2], []string{schemePlain, schemeSecure}[i%2]
		t.Run(tt.name+" by "+scheme, func(t *testing.T) {
			var requests atomic.Int32
			s := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				w.Header().Set("Content-Type", typeJSON)
				if r.URL.Path != rosterPath {
					requests.Add(1)
					return
				}
				if tt.once {
					w.Header().Set("Connection", "close")
				}
				_, _ = fmt.Fprint(w, tt.result)
			}))
			defer s.Close()
			cfg, given := Config{Discovery: DiscoveryOff}, closedPortURL(t)
			if scheme == schemePlain {
				s.Start()
			} else {
				s.StartTLS()
				cfg.Roots = x509.NewCertPool()
				cfg.Roots.AddCert(s.Certificate())
				given = strings.Replace(given, schemePlain, schemeSecure, 1)
			}
			c := newTestClient(t, cfg, given)
			e := node{cluster: "c", name: "n1", host: s.Listener.Addr().String()}.toEndpoint(scheme)
			req := request{method: http.MethodPut, timeout: 10 * time.Second}
			_, err := c.sendWithTimeout(t.Context(), e, req)
			if served := requests.Load() == 1; served != tt.served || served != (err == nil) || !served && !isDialError(err) {
				t.Errorf("%d requests arrived, %v", requests.Load(), err)
			}
		})
	}
}
