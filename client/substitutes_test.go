package client

import (
	"net"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/auth/bearer"
)

// discoveredEndpoint returns the endpoint of a discovered node of the cluster "c".
func discoveredEndpoint(host string) *endpoint {
	return node{cluster: "c", name: "n", host: host}.toEndpoint(schemePlain)
}

// A recovered endpoint takes its place back from its substitute, unless the substitute works and the address
// may now belong to another cluster.
func TestMarkRecovered(t *testing.T) {
	tests := []struct {
		name, given string
		cluster     string // cluster id that the recovered endpoint reports
		failures    int    // consecutive failures of the substitute
		back        bool
	}{
		{"the same cluster", "10.0.0.1:1", "c", 0, true},
		{"another cluster", "10.0.0.1:1", "d", 0, false},
		{"unknown cluster", "10.0.0.1:1", "", 0, false},
		{"another cluster, and the substitute fails", "10.0.0.1:1", "d", 1, true},
		{"a name that leads to another cluster", "n1:1", "d", 0, true},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			base, err := ParseEndpoint(tt.given)
			if err != nil {
				t.Fatal(err)
			}
			given, now := &endpoint{base: base}, time.Unix(0, 0)
			p := newPool([]*endpoint{given})
			p.markFailed(given, now)
			other := discoveredEndpoint("10.0.0.9:1")
			p.addSubstitute(other)
			other.failures = tt.failures
			p.markRecovered(given, tt.cluster, now)
			if back := p.endpoints[0] == given; back != tt.back {
				t.Errorf("the given endpoint is in use again: %v", back)
			}
		})
	}
}

// A node is a candidate substitute only if no endpoint already points to it, by address or by name.
func TestUnusedNodes(t *testing.T) {
	p := poolOf(t, "abc")
	p.markFailed(p.named("b"), time.Unix(0, 0))
	p.addSubstitute(discoveredEndpoint("10.0.0.9:1"))
	p.markFailed(p.named("c"), time.Unix(0, 0))
	names := map[string]string{"a": "10.0.0.1:1", "c": "10.0.0.3:1"}
	leads := func(host, address string) bool { return names[host] == address }
	nodes := []node{{host: "10.0.0.1:1"}, {host: "b"}, {host: "10.0.0.3:1"}, {host: "10.0.0.9:1"}, {host: "10.0.0.10:1"}}
	want := []node{{host: "10.0.0.3:1"}, {host: "10.0.0.10:1"}} // c is failing, so its name may resolve to another address by now
	if got := p.unusedNodes(nodes, leads); !slices.Equal(got, want) {
		t.Errorf("unused nodes are %v, want %v", got, want)
	}
}

// A substitute whose node has left the cluster is replaced by the original endpoint.
func TestRetainSubstitutes(t *testing.T) {
	p := poolOf(t, "ab")
	substitutes := []*endpoint{discoveredEndpoint("10.0.0.1:1"), discoveredEndpoint("10.0.0.2:1")}
	for i, e := range substitutes {
		p.markFailed(p.given[i], time.Unix(0, 0))
		p.addSubstitute(e)
	}
	p.retainSubstitutes([]node{*substitutes[1].node})
	if p.endpoints[0] != p.given[0] || p.endpoints[1] != substitutes[1] {
		t.Errorf("endpoints in use are %v", p.endpoints)
	}
}

func TestResolvesTo(t *testing.T) {
	d := newDialer(nil, new(bearer.Token))
	d.names["n1"] = lookup{addresses: []net.IPAddr{{IP: net.IPv4(10, 0, 0, 1)}}}
	for to, want := range map[string]bool{"10.0.0.1:1": true, "10.0.0.1:2": false, "10.0.0.2:1": false} {
		if d.resolvesTo("n1:1", to) != want {
			t.Errorf("n1:1 leads to %s: want %v", to, want)
		}
	}
}
