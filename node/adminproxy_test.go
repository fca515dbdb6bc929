package node

import (
	"net/http"
	"strings"
	"testing"
)

// An operator can query the admin API of any node through any other node, which forwards the request over the
// peer port.
func TestAdminRequestsAreProxied(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 2)
	through := nodes[0].AdminURL() + "/v1/node/"
	for _, tt := range []struct {
		method, path string
		status       int
		want         string
	}{
		{http.MethodGet, "n2/cluster", http.StatusOK, `{"node":"n2"`},
		{http.MethodGet, "n1/cluster", http.StatusOK, `{"node":"n1"`},
		{http.MethodHead, "n2/metrics", http.StatusOK, ""},
		{http.MethodGet, "n2/replica?partition=0-63", http.StatusOK, ""},
		{http.MethodPost, "n2/repair?partition=3", http.StatusAccepted, `"node":"n2"`},
		{http.MethodPost, "n2/repair?partition=x", http.StatusBadRequest, `bad_request`},
		{http.MethodGet, "n2/kv/b/none", http.StatusNotFound, `not_found`},
		{http.MethodGet, "n9/cluster", http.StatusBadGateway, "no node of that name"},
		{http.MethodGet, "n2", http.StatusBadRequest, "/v1/node/n2/repairs"},
	} {
		if res := doRequest(t, tt.method, through+tt.path, nil, nil); res.status != tt.status || !strings.Contains(res.body, tt.want) {
			t.Errorf("%s %s: %d %s", tt.method, tt.path, res.status, res.body)
		}
	}
	if res := doRequest(t, http.MethodGet, nodes[0].ClientURL()+"/v1/node/n2/cluster", nil, nil); res.status != http.StatusNotFound {
		t.Errorf("the client port forwarded an admin request: %d %s", res.status, res.body)
	}
	if err := nodes[1].Close(); err != nil {
		t.Fatal(err)
	}
	if res := doRequest(t, http.MethodGet, through+"n2/cluster", nil, nil); res.status != http.StatusBadGateway {
		t.Errorf("a node that is down: %d %s", res.status, res.body)
	}
}

// A node that stops before it has become a member disappears from /cluster.
func TestStoppedNonMemberIsForgotten(t *testing.T) {
	t.Parallel()
	first := startNode(t, testConfig(t, 0, 1, nil))
	waitReady(t, first)
	second := startNode(t, testConfig(t, 1, 1, []string{first.gossip.Address()}))
	cert := func(name string) bool {
		return strings.Contains(doRequest(t, http.MethodGet, first.ClientURL()+"/v1/cluster", nil, nil).body, `"name":"`+name+`"`)
	}
	waitFor(t, "the second node is seen", func() bool { return cert("n2") })
	if err := second.Close(); err != nil {
		t.Fatal(err)
	}
	waitFor(t, "the second node is forgotten", func() bool { return !cert("n2") })
	if !cert("n1") {
		t.Error("the member is missing from /cluster too")
	}
}
