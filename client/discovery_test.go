package client

import (
	"crypto/x509"
	"encoding/json"
	"io"
	"maps"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
	"weak"
)

// network is a fake transport with hosts at some addresses. It refuses connections to all other addresses.
type network struct {
	mu             sync.Mutex
	hosts          map[string]*host
	members        map[string]string // member list that the nodes report, as a map from address to name
	keys           map[string]int    // number of requests for keys, as opposed to the member list, sent to each address
	rosterRequests int               // number of requests for the member list
}

// host is the server at one address of the fake network.
type host struct {
	cluster, name string // identity of the node; a host without a name is not a Starling node
	status        int    // if not 0, the status of every response
	silent        bool   // whether the host drops all packets
}

// newNetwork returns a network with nodes of one cluster.
func newNetwork(addresses ...string) *network {
	n := &network{hosts: map[string]*host{}, members: map[string]string{}, keys: map[string]int{}}
	for _, a := range addresses {
		n.join(a, "node-"+a)
	}
	return n
}

// join starts a node at an address.
func (n *network) join(address, name string) {
	n.set(address, &host{cluster: "c", name: name})
	n.mu.Lock()
	defer n.mu.Unlock()
	maps.DeleteFunc(n.members, func(_, old string) bool { return old == name })
	n.members[address] = name
}

// set puts h at an address. A nil h removes the host.
func (n *network) set(address string, h *host) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.hosts[address] = h
}

// addressesInUse sends requests for a key for one second, and returns the addresses that received them.
func (n *network) addressesInUse(t *testing.T, c *Client) string {
	t.Helper()
	n.mu.Lock()
	clear(n.keys)
	n.mu.Unlock()
	sendRequests(t, c, time.Second)
	n.mu.Lock()
	defer n.mu.Unlock()
	return strings.Join(slices.Sorted(maps.Keys(n.keys)), " ")
}

func (n *network) RoundTrip(r *http.Request) (*http.Response, error) {
	n.mu.Lock()
	h, body := n.hosts[r.URL.Host], ""
	if r.URL.Path == "/v1/cluster" {
		n.rosterRequests++
		body = n.roster(h)
	} else if r.URL.Path != "/v1/readyz" {
		n.keys[r.URL.Host]++
	}
	n.mu.Unlock()
	switch {
	case h == nil:
		return nil, errRefused
	case h.silent:
		<-r.Context().Done()
		return nil, r.Context().Err()
	}
	resp := &http.Response{StatusCode: http.StatusOK, Header: http.Header{"Content-Type": {"application/json"}, headerContext: {"c"}}}
	if h.status != 0 {
		resp.StatusCode = h.status
	}
	resp.Body = io.NopCloser(strings.NewReader(body))
	return resp, nil
}

// roster returns the member list that h responds with.
func (n *network) roster(h *host) string {
	if h == nil || h.name == "" {
		return "<html>"
	}
	r := roster{Cluster: h.cluster, Node: h.name}
	for address, name := range n.members {
		r.Nodes = append(r.Nodes, rosterNode{Name: name, ClientAddr: address, Alive: true, Member: true})
	}
	text, err := json.Marshal(r)
	if err != nil {
		return err.Error()
	}
	return string(text)
}

// sendRequests sends requests through c for the given duration, and fails the test if one fails.
func sendRequests(t *testing.T, c *Client, while time.Duration) {
	t.Helper()
	for began := time.Now(); time.Since(began) < while; time.Sleep(100 * ms) {
		if _, err := c.Get(t.Context(), key, Read{}); err != nil {
			t.Fatal(err)
		}
	}
}

// The client keeps working while every node is replaced, both under load and when idle.
func TestReplacedNodes(t *testing.T) {
	for name, use := range map[string]func(*testing.T, *Client){
		"busy": func(t *testing.T, c *Client) { t.Helper(); sendRequests(t, c, 20*time.Second) },
		"idle": func(*testing.T, *Client) { time.Sleep(6 * time.Minute) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newNetwork("a:1", "b:1", "c:1")
				c := newTestClient(t, Config{Transport: n, Discovery: DiscoveryOn}, "a:1", "b:1", "c:1")
				for i, old := range []string{"a:1", "b:1", "c:1"} {
					use(t, c)
					n.set(old, nil)
					use(t, c)
					later := []string{"d:1", "e:1", "f:1"}[i]
					n.join(later, "node-"+old)
				}
				use(t, c)
				sendRequests(t, c, maxRoundDelay) // the search for the last node may have backed off this far
				if got := n.addressesInUse(t, c); got != "d:1 e:1 f:1" {
					t.Errorf("requests went to %s", got)
				}
			})
		})
	}
}

// pagedNetwork is a network whose nodes list two pages of keys.
type pagedNetwork struct{ *network }

func (n pagedNetwork) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := n.network.RoundTrip(r)
	if err == nil && r.URL.Path == "/v1/kv/b" {
		page := `{"keys":["k1"],"next":"k1"}`
		if r.URL.Query().Has("after") {
			page = `{"keys":["k2"]}`
		}
		resp.Body = io.NopCloser(strings.NewReader(page))
	}
	return resp, err
}

func TestListingOfNewClientFailsOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork("a:1", "b:1")
		c := newTestClient(t, Config{Transport: pagedNetwork{n}, Discovery: DiscoveryOn}, "a:1")
		first, err := c.ListPage(t.Context(), "b", List{})
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(ms)
		n.set("a:1", nil)
		second, err := c.ListPage(t.Context(), "b", List{After: first.Next})
		if err != nil || len(second.Items) != 1 || second.Items[0].Name != "k2" {
			t.Errorf("the second page is %v, %v", second, err)
		}
	})
}

// A discovered address is used only in place of a failed endpoint, and only if it leads to the expected node.
func TestSubstitutes(t *testing.T) {
	tests := []struct {
		name  string
		given string
		then  map[string]*host // hosts that change during the test
		want  string           // addresses that receive requests after the change
		back  string           // addresses that receive requests after all hosts have returned to normal
	}{
		{"no failure", "a:1 b:1", nil, "a:1 b:1", "a:1 b:1"},
		{"endpoint refuses connections", "a:1 b:1", map[string]*host{"a:1": nil}, "b:1 c:1", "a:1 b:1"},
		{"endpoint drops packets", "a:1 b:1", map[string]*host{"a:1": {silent: true}}, "b:1 c:1", "a:1 b:1"},
		{"a proxy that is the only address", "a:1", map[string]*host{"a:1": nil, "b:1": nil}, "c:1", "a:1"},
		{"candidate in another cluster", "a:1 b:1", map[string]*host{"a:1": nil, "c:1": {cluster: "other", name: "node-c:1"}}, "b:1", "a:1 b:1"},
		{"another node of the cluster", "a:1 b:1", map[string]*host{"a:1": nil, "c:1": {cluster: "c", name: "node-b:1"}}, "b:1", "a:1 b:1"},
		{"endpoint in another cluster", "a:1 b:1", map[string]*host{"a:1": nil, "b:1": {cluster: "d", name: "node-b:1"}}, "b:1 c:1", "a:1 b:1"},
		{"another server", "a:1 b:1", map[string]*host{"a:1": nil, "c:1": {}}, "b:1", "a:1 b:1"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newNetwork("a:1", "b:1", "c:1")
				c := newTestClient(t, Config{Transport: n, Discovery: DiscoveryOn}, strings.Fields(tt.given)...)
				sendRequests(t, c, 10*time.Second)
				before := maps.Clone(n.hosts)
				for address, h := range tt.then {
					n.set(address, h)
				}
				sendRequests(t, c, 10*time.Second)
				if got := n.addressesInUse(t, c); got != tt.want {
					t.Errorf("requests went to %s, want %s", got, tt.want)
				}
				for address, h := range before {
					n.set(address, h)
				}
				sendRequests(t, c, time.Minute)
				if got := n.addressesInUse(t, c); got != tt.back {
					t.Errorf("later, requests went to %s, want %s", got, tt.back)
				}
			})
		})
	}
}

// Close must not wait for background discovery requests that hang.
func TestCloseDuringARound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork("a:1")
		n.set("a:1", &host{silent: true})
		c := newTestClient(t, Config{Transport: n, Discovery: DiscoveryOn}, "a:1")
		time.Sleep(minRoundDelay)
		began := time.Now()
		c.Close()
		if took := time.Since(began); n.rosterRequests == 0 || took > 0 {
			t.Errorf("%d roster requests were sent, and Close took %v", n.rosterRequests, took)
		}
	})
}

func TestDiscoveryDefaults(t *testing.T) {
	tests := []struct {
		name     string
		endpoint string
		cfg      Config
		want     bool
		refusal  string
	}{
		{name: "by default", endpoint: "a:1", want: true},
		{name: "turned off", endpoint: "a:1", cfg: Config{Discovery: DiscoveryOff}},
		{name: "custom transport", endpoint: "a:1", cfg: Config{Transport: newNetwork()}},
		{name: "custom transport, on", endpoint: "a:1", cfg: Config{Transport: newNetwork(), Discovery: DiscoveryOn}, want: true},
		{name: "TLS", endpoint: "https://a:1"},
		{name: "TLS and turned on", endpoint: "https://a:1", cfg: Config{Discovery: DiscoveryOn}, want: true},
		{name: "roots", endpoint: "a:1", cfg: Config{Roots: x509.NewCertPool()}, want: true},
		{name: "roots with http", endpoint: "http://a:1", cfg: Config{Roots: x509.NewCertPool()}, refusal: "https://a:1"},
		{name: "roots and transport", endpoint: "a:1", cfg: Config{Roots: x509.NewCertPool(), Transport: newNetwork()}, refusal: "both"},
		{name: "misspelt", endpoint: "a:1", cfg: Config{Discovery: "yes"}, refusal: `"on" or "off"`},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			c, err := New([]string{tt.endpoint}, tt.cfg)
			if err != nil || tt.refusal != "" {
				if tt.refusal == "" || err == nil || !strings.Contains(err.Error(), tt.refusal) {
					t.Errorf("error %v, want one with %q", err, tt.refusal)
				}
				return
			}
			defer c.Close()
			if got := c.discovery.timer != nil; got != tt.want {
				t.Errorf("discovery is on: %v, want %v", got, tt.want)
			}
		})
	}
}

func TestDroppedClient(t *testing.T) {
	c, err := New([]string{closedPortURL(t)}, Config{})
	if err != nil {
		t.Fatal(err)
	}
	dropped := weak.Make(c)
	runtime.KeepAlive(c)
	for dropped.Value() != nil {
		if t.Context().Err() != nil {
			t.Fatal("an unreferenced client was not garbage-collected")
		}
		runtime.GC()
	}
}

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
			r := parseRoster(response{header: header{{"Content-Type", tt.kind}}, body: []byte(tt.body)})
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
