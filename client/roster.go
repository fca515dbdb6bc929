package client

import (
	"encoding/json"
	"net/http"
	"slices"
)

// rosterPath is the URL path at which a node serves its member list.
const rosterPath = "/cluster"

// roster is the member list of a cluster, as reported by one node.
type roster struct {
	Cluster string       `json:"cluster_id"` // empty if the node has not joined a cluster
	Node    string       `json:"node"`       // name of the reporting node
	Nodes   []rosterNode `json:"nodes"`
}

type rosterNode struct {
	Name       string   `json:"name"`
	ClientAddr string   `json:"client_addr"`
	Alive      bool     `json:"alive"`
	Member     bool     `json:"member"`
	Problems   []string `json:"problems"` // reasons why the node is not ready; set only for the reporting node
}

// node identifies a member of a cluster, and the address at which it is expected.
type node struct{ cluster, name, host string }

// parseRoster parses a response from rosterPath. It returns an empty roster if the server is not a Starling
// node.
func parseRoster(a response) roster {
	var r roster
	if !a.isJSON() || json.Unmarshal(a.body, &r) != nil {
		return roster{}
	}
	return r
}

// listMembers returns the members that advertise a client address. If alive is true, it returns only the
// members that appear to be up.
func (r roster) listMembers(alive bool) []node {
	var all []node
	for _, n := range r.Nodes {
		if n.Member && n.ClientAddr != "" && r.Cluster != "" && (n.Alive || !alive) {
			all = append(all, node{cluster: r.Cluster, name: n.Name, host: n.ClientAddr})
		}
	}
	return all
}

// isFrom reports whether n is the node that sent the roster.
func (r roster) isFrom(n node) bool { return r.Cluster == n.cluster && r.Node == n.name }

// isReady reports whether the node that sent the roster is ready to serve requests.
func (r roster) isReady() bool {
	return !slices.ContainsFunc(r.Nodes, func(n rosterNode) bool { return n.Name == r.Node && len(n.Problems) > 0 })
}

// toEndpoint returns an endpoint for n with the given scheme, or nil if n's address is invalid.
func (n node) toEndpoint(scheme string) *endpoint {
	base, err := ParseEndpoint(scheme + "://" + n.host)
	if err != nil {
		return nil
	}
	return &endpoint{base: base, node: &n}
}

// rosterHeader returns the headers that request a minimal member list. Older releases ignore them and send
// the full document.
func rosterHeader() http.Header { return http.Header{"Prefer": {"return=minimal"}} }
