package httpd

import "testing"

func TestForwardsAuthenticatedRoute(t *testing.T) {
	s := &Server{routes: []*Route{NewRoute("/tokens", AllPorts, ScopeAuthenticated), NewRoute("/repairs", AdminPort, ScopeCluster)}}
	for target, want := range map[string]bool{"/tokens": false, "/node/n2/repairs": false, "/node/n2/tokens?x": true} {
		if got := s.forwardsAuthenticatedRoute([]byte(target)); got != want {
			t.Errorf("%s: got %t, want %t", target, got, want)
		}
	}
}
