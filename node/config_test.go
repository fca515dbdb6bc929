package node

import (
	"errors"
	"net/http"
	"strings"
	"testing"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
)

func TestBadAddressErrorShowsExample(t *testing.T) {
	for address, want := range map[string]string{
		"13051":                 "such as 127.0.0.1:13051",
		"localhost":             "such as localhost:8701",
		"localhost:":            "such as localhost:8701",
		"box:eighty":            "such as box:8701",
		"http://127.0.0.1:8701": "such as 127.0.0.1:8701",
		"":                      "such as 127.0.0.1:8701",
		"localhost:13051":       "", "0.0.0.0:8701": "", "[::1]:0": "", ":8701": "", "box:http": "",
	} {
		err := checkAddress("listen", address, "127.0.0.1:8701")
		if (want == "") != (err == nil) || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v, want %q", address, err, want)
		}
	}
}

func TestAdvertisedHost(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct{ peer, host, want string }{
		{"box:8901", "", "box"},
		{"0.0.0.0:8901", "n1.example.org", "n1.example.org"},
		{"[::1]:8901", "", "::1"},
		{":8901", "[::1]", "::1"},
		{"0.0.0.0:8901", "", ""},
		{":8901", "", ""},
		{"127.0.0.1:8901", "n1:8901", ""},
		{"127.0.0.1:8901", "http://n1", ""},
	} {
		cfg := testConfig(t, 0, 1, nil)
		cfg.Peer, cfg.AdvertiseHost = tt.peer, tt.host
		got, err := cfg.withDefaults()
		_, result := errors.AsType[*ConfigError](err)
		if result != (tt.want == "") || err == nil && got.AdvertiseHost != tt.want {
			t.Errorf("--peer %s --advertise-host %q: %q, %v, want %q", tt.peer, tt.host, got.AdvertiseHost, err, tt.want)
		}
	}
}

func TestAdvertisedPorts(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t, 0, 1, nil)
	cfg.Listen, cfg.Peer, cfg.Gossip = "127.0.0.1:8701", "127.0.0.1:8901", "localhost:9001"
	for maps, want := range map[string]string{
		"": "8701 8901 9001", "18701:8701 19001:9001": "18701 8901 19001", "8901:8701 8701:8901": "8901 8701 9001",
		"18701": "such as 18701:8701", "x:8701": "such as 18701:8701", "0:8701": "such as 18701:8701", "70000:8701": "such as 18701:8701",
		"18801:8801": "use one of 8701, 8901, 9001 after the colon", "1:8701 2:8701": "already mapped to 1",
	} {
		cfg.AdvertisePorts = strings.Fields(maps)
		got, err := cfg.withDefaults()
		if _, result := errors.AsType[*ConfigError](err); result && strings.Contains(err.Error(), want) {
			continue
		}
		ports := make([]string, 0, 3)
		for _, address := range []string{got.Listen, got.Peer, got.Gossip} {
			ports = append(ports, strings.TrimPrefix(got.advertisedAddress("n1", address), "n1:"))
		}
		if err != nil || strings.Join(ports, " ") != want {
			t.Errorf("%q: %v, %v, want %s", maps, ports, err, want)
		}
	}
}

// Every configured address may use a host name. The node advertises the resolved IP address to other nodes.
func TestHostNamesInAddresses(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t, 0, 2, nil)
	cfg.Listen, cfg.Admin, cfg.Peer, cfg.Gossip = "localhost:0", "localhost:0", "localhost:0", "localhost:0"
	first := startNode(t, cfg)
	_, port, _ := strings.Cut(first.gossip.Address(), ":")
	cfg = testConfig(t, 1, 2, []string{"localhost:" + port})
	cfg.AdvertiseHost = "localhost"
	second := startNode(t, cfg)
	waitReady(t, first)
	waitReady(t, second)
	for _, n := range []*Node{first, second} {
		if !strings.HasPrefix(n.ClientURL(), "http://localhost:") || !strings.HasPrefix(n.peerAddress(), "127.0.0.1:") {
			t.Errorf("%s advertises %s to clients and %s to nodes", n.cfg.Name, n.ClientURL(), n.peerAddress())
		}
	}
	res := doRequest(t, http.MethodPut, second.ClientURL()+"/v1/kv/b/k?n=2&w=2", nil, strings.NewReader("x"))
	if res.status != http.StatusNoContent {
		t.Errorf("write to both nodes: %d %s", res.status, res.body)
	}
}

func TestDefaultQuorumsMustFitN(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		n, r, w   int
		isRefused bool
	}{{3, 3, 3, false}, {3, 4, 1, true}, {3, 1, 4, true}, {5, 4, 4, false}, {0, 1, 4, true}} {
		cfg := testConfig(t, 0, 1, nil)
		cfg.Defaults = coordinator.Defaults{N: tt.n, R: quorum.Exactly(tt.r), W: quorum.Exactly(tt.w)}
		_, err := cfg.withDefaults()
		if _, isRefused := errors.AsType[*ConfigError](err); isRefused != tt.isRefused {
			t.Errorf("%+v: %v", tt, err)
		}
	}
}
