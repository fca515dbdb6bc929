package membership

import (
	"bytes"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/memberlist"

	"github.com/starling-kv/starling/internal/auth/secret"
)

type noPeers struct{}

func (noPeers) LoadPeers() ([]byte, error)    { return nil, nil }
func (noPeers) LoadLocation() ([]byte, error) { return nil, nil }
func (noPeers) SaveLocation([]byte) error     { return nil }
func (noPeers) SavePeers([]byte) error        { return nil }

func validConfig() Config {
	return Config{
		Name: "n1", ID: 1, Start: 1,
		Bind: "127.0.0.1:0", PeerAddress: "127.0.0.1:7947",
		Weight:  1,
		Secrets: secret.Set{[]byte(strings.Repeat("s", secret.MinBytes))},
		Random:  func() uint64 { return 4 },
		Peers:   noPeers{},
	}
}

func TestConfigIsValidated(t *testing.T) {
	for _, c := range []struct {
		name   string
		change func(*Config)
		want   string // substring of the expected error; empty if the configuration is valid
	}{
		{"valid", func(*Config) {}, ""},
		{"no randomness", func(c *Config) { c.Random = nil }, "Random"},
		{"no peer store", func(c *Config) { c.Peers = nil }, "Peers"},
		{"short secret", func(c *Config) { c.Secrets[0] = c.Secrets[0][1:] }, "openssl rand -hex 32"},
		{"no secret", func(c *Config) { c.Secrets = nil }, "openssl rand -hex 32"},
		{"bind to a name", func(c *Config) { c.Bind = "localhost:7946" }, "use an IP address and a port"},
		{"bind without a port", func(c *Config) { c.Bind = "127.0.0.1" }, "use an IP address and a port"},
		{"advertise the unspecified address", func(c *Config) { c.Advertise = "0.0.0.0:7946" }, "at which the other nodes reach this one"},
		{"advertise a name", func(c *Config) { c.Advertise = "host:7946" }, "at which the other nodes reach this one"},
		{"advertise an address", func(c *Config) { c.Advertise = "192.0.2.1:0" }, ""},
		{"seed without a port", func(c *Config) { c.Seeds = []string{"host"} }, `seed "host"`},
		{"seed with a bad port", func(c *Config) { c.Seeds = []string{"host:70000"} }, `seed "host:70000"`},
		{"seeds by name and address", func(c *Config) { c.Seeds = []string{"host:1", "[::1]:7946"} }, ""},
		{"name with a slash", func(c *Config) { c.Name = "a/b" }, `name "a/b"`},
		{"no name", func(c *Config) { c.Name = "" }, `name ""`},
		{"no id", func(c *Config) { c.ID = 0 }, "node id 0"},
		{"no peer address", func(c *Config) { c.PeerAddress = "" }, "host:port"},
		{"bad zone", func(c *Config) { c.Zone = "rack 1" }, `zone "rack 1"`},
		{"weight 0", func(c *Config) { c.Weight = 0 }, ""},
		{"bootstrap with no expected nodes", func(c *Config) { c.Bootstrap, c.Partitions = true, 8 }, "specify the initial number of nodes"},
		{"bootstrap with an invalid partition count", func(c *Config) { c.Bootstrap, c.Expect, c.Partitions = true, 1, 100 }, "power of two"},
		{"bootstrap", func(c *Config) { c.Bootstrap, c.Expect, c.Partitions = true, 1, 64 }, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			cfg := validConfig()
			c.change(&cfg)
			err := cfg.validate()
			if c.want == "" && err != nil || c.want != "" && (err == nil || !strings.Contains(err.Error(), c.want)) {
				t.Errorf("validate() = %v, want %q", err, c.want)
			}
		})
	}
}

func TestGossipKeys(t *testing.T) {
	keys := gossipKeys(secret.Set{[]byte("one"), []byte("two"), []byte("one")})
	one, two, same := keys[0], keys[1], keys[2]
	if len(one) != 32 || !bytes.Equal(one, same) || bytes.Equal(one, two) || bytes.Contains(one, []byte("one")) {
		t.Errorf("keys %x", keys)
	}
}

// replaceKeys leaves exactly the wanted keys in order, whatever the keyring held before, and does not modify
// a key slice that a reader still holds.
func TestReplaceKeys(t *testing.T) {
	all := gossipKeys(secret.Set{[]byte("a"), []byte("b"), []byte("c"), []byte("d")})
	ring, err := memberlist.NewKeyring(all[:1], all[0])
	if err != nil {
		t.Fatal(err)
	}
	read := ring.GetKeys()
	for _, want := range [][]int{{0, 1}, {1, 0}, {1}, {3, 2, 0}, {2, 3}, {0}, {0, 1, 2, 3}, {2}} {
		keys := make([][]byte, len(want))
		for i, k := range want {
			keys[i] = all[k]
		}
		before := slices.Clone(read)
		if err := replaceKeys(ring, keys); err != nil {
			t.Fatal(err)
		}
		if !slices.EqualFunc(read, before, bytes.Equal) {
			t.Errorf("%v: a key slice held by a reader was modified", want)
		}
		if read = ring.GetKeys(); !slices.EqualFunc(read, keys, bytes.Equal) {
			t.Errorf("%v: %x", want, read)
		}
	}
}
