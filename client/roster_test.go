package client

import (
	"net/http"
	"slices"
	"testing"
)

func TestRoster(t *testing.T) {
	const nodes = `,"nodes":[
		{"name":"n1","client_addr":"10.0.0.1:8701","alive":true,"member":true,"problems":["starts"]},
		{"name":"n2","client_addr":"10.0.0.2:8701","alive":false,"member":true},
		{"name":"n3","client_addr":"10.0.0.3:8701","alive":true,"member":false},
		{"name":"n4","alive":true,"member":true}]}`
	n1, n2 := node{"c", "n1", "10.0.0.1:8701"}, node{"c", "n2", "10.0.0.2:8701"}
	tests := []struct {
		name           string
		kind, body     string
		members, alive []node
		ready          bool
	}{
		{"ready node", "application/json", `{"cluster_id":"c","node":"n2"` + nodes, []node{n1, n2}, []node{n1}, true},
		{"node that is not ready", "application/json", `{"cluster_id":"c","node":"n1"` + nodes, []node{n1, n2}, []node{n1}, false},
		{"node without a cluster", "application/json", `{"cluster_id":"","node":"n2"` + nodes, nil, nil, true},
		{"not JSON by its type", "text/html", `{"cluster_id":"c","node":"n2"` + nodes, nil, nil, true},
		{"not JSON", "application/json", `{"cluster_id":"c"`, nil, nil, true},
		{"something else in JSON", "application/json", `{"nodes":3}`, nil, nil, true},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			r := parseRoster(response{header: http.Header{"Content-Type": {tt.kind}}, body: []byte(tt.body)})
			if got := r.listMembers(false); !slices.Equal(got, tt.members) {
				t.Errorf("members %v, want %v", got, tt.members)
			}
			if got := r.listMembers(true); !slices.Equal(got, tt.alive) {
				t.Errorf("alive %v, want %v", got, tt.alive)
			}
			if r.isReady() != tt.ready {
				t.Errorf("ready: %v", r.isReady())
			}
		})
	}
}
