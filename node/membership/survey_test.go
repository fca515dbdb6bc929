package membership

import (
	"testing"
	"time"
)

func TestDelayWithSeedNames(t *testing.T) {
	respondAs := func(p Peer) []probeResult { return []probeResult{{address: p.Address, node: p, listed: []Peer{p}}} }
	self, member, stranger := Peer{ID: 1, Address: "10.0.0.11:1"}, Peer{ID: 2, Address: "10.0.0.2:1"}, Peer{ID: 2, Address: "10.0.0.12:1"}
	for _, c := range []struct {
		seed  string
		found []probeResult
		want  time.Duration
	}{
		{"old:1", nil, 0},
		{"old:1", respondAs(self), 0},
		{"old:1", respondAs(member), 0},
		{"old:1", respondAs(stranger), longMoveDelay},
		{"new:1", nil, longMoveDelay},
	} {
		s := survey{
			last: location{ID: 1, Seeds: []string{"old:1"}, Running: true}, live: []Peer{self},
			remembered: respondAs(member), seedNames: []string{c.seed}, seeds: c.found,
		}
		if got, _ := s.chooseDelay(); got != c.want {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}
