package httpd

import "testing"

func TestForwardsAuthenticatedRoute(t *testing.T) {
	s := &Server{routes: []*Route{NewRoute("/tokens", AllPorts, ScopeAuthenticated), NewRoute("/repairs", AdminPort, ScopeCluster)}}
	for target, want := range map[string]bool{"tokens": false, "n2/repairs": false, "n2/tokens": true, "n2/v1/tokens": true} {
		if got := s.forwardsAuthenticatedRoute(&Exchange{Route: ForwardPath, Path: []byte(target)}); got != want {
			t.Errorf("%s: got %t, want %t", target, got, want)
		}
	}
}
