package api

import "testing"

// Strangers leave half of the memory for heads to clients.
func TestStrangersLeaveRoom(t *testing.T) {
	b := budget{limit: 100}
	for !b.takeWithin(10, b.limit/2) || b.used.Load() < 50 {
		if b.used.Load() > 50 {
			t.Fatal("they have taken more")
		}
	}
	if b.takeWithin(10, b.limit/2) || !b.take(50) || b.take(1) {
		t.Errorf("%d of %d are used", b.used.Load(), b.limit)
	}
}

func TestForwardsAuthenticatedRoute(t *testing.T) {
	s := &HTTPServer{routes: []*Route{NewRoute("/tokens", AllPorts, ScopeAuthenticated), NewRoute("/repairs", AdminPort, ScopeCluster)}}
	for target, want := range map[string]bool{"/tokens": false, "/node/n2/repairs": false, "/node/n2/tokens?x": true} {
		if got := s.passesProof([]byte(target)); got != want {
			t.Errorf("%s: got %t, want %t", target, got, want)
		}
	}
}
