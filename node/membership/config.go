package membership

import (
	"bytes"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/hashicorp/memberlist"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Config holds a node's identity and gossip settings. Fields without a documented default are required.
type Config struct {
	Name  string    // node name chosen by the operator: [A-Za-z0-9._-]{1,64}
	ID    kv.NodeID // node id stored in the data directory
	Start uint64    // restart counter: stored on disk, and increased each time the process starts

	// Bind is the IP address and port on which gossip listens for UDP and TCP. Port 0 picks a free port. Bind
	// is ignored if Transport is set.
	Bind string
	// Advertise is the address at which other nodes reach Bind. The default is Bind or, if Bind's IP address
	// is unspecified, a private address of this host. Port 0 means the port of Bind.
	Advertise string
	// PeerAddress is the address of this node's peer transport, and ClientURL is the URL for clients.
	// ClientURL may be empty.
	PeerAddress, ClientURL string
	// Zone (the failure domain) and Weight (the relative share of the data) are used if this node is a
	// founding member of the cluster. A node with weight 0 owns no partitions.
	Zone   string
	Weight uint32

	// Seeds are the gossip addresses (host:port) at which this node first looks for members. A node that
	// knows no addresses waits for others to contact it.
	Seeds []string
	// Secrets are the cluster secrets, which all nodes share. The first one encrypts outgoing gossip.
	// [Gossip.SetSecrets] replaces them.
	Secrets secret.Set
	// Random returns uniformly distributed numbers. It must be safe for concurrent use.
	Random func() uint64
	// Peers stores the addresses of the other nodes across restarts.
	Peers PeerStore
	// KnownCopy means that an earlier start has ended with [ErrCopy]. This one then does too, even if the original is down.
	KnownCopy bool

	// IsGone reports whether a node id has been permanently removed from the cluster, which frees that node's
	// name. It must not block. By default, no id is gone.
	IsGone func(kv.NodeID) bool

	// SharesName means that this node is replacing a member with the same name. The name must not be longer
	// than [MaxSharedNameLen].
	SharesName bool
	// LearnLayoutFirst makes the node store the ring layout before it stops because a member has its name.
	// Set it on a node that is to replace that member. The node's next start can then find the member in the
	// stored layout.
	LearnLayoutFirst bool

	// Bootstrap makes this node create a new cluster, unless it already knows a ring layout. The node waits
	// until Expect nodes are alive, including itself. The field Partitions sets the ring's number of
	// partitions. Bootstrap must be set on exactly one node of a cluster.
	Bootstrap  bool
	Expect     int
	Partitions int

	// Transport carries the gossip. The default is UDP and TCP sockets on Bind. Start takes ownership of it,
	// even if Start fails.
	Transport memberlist.NodeAwareTransport
	// IsCut, if set, reports whether gossip to an address must be dropped. It imitates a network partition for starling dev.
	IsCut func(address string) bool
	// Log receives log messages. By default they are discarded.
	Log *zap.Logger
}

// PeerStore persists the encoded list of known peers. Losing the list is safe, because the node can find the
// others again through its seeds.
type PeerStore interface {
	LoadPeers() ([]byte, error) // returns nil if nothing has been saved
	SavePeers(b []byte) error
	// LoadLocation and SaveLocation do the same for the record of the node's own address.
	LoadLocation() ([]byte, error)
	SaveLocation(b []byte) error
}

// ConfigError reports an invalid [Config]. Its message says how to correct it.
type ConfigError struct{ Err error }

// Error returns the message of e.Err.
func (e *ConfigError) Error() string { return e.Err.Error() }

// Unwrap returns Err.
func (e *ConfigError) Unwrap() error { return e.Err }

// validate fills in defaults, and returns a [*ConfigError] if the configuration is invalid.
func (c *Config) validate() error {
	if err := c.checkAndSetDefaults(); err != nil {
		return &ConfigError{err}
	}
	return nil
}

func (c *Config) checkAndSetDefaults() error {
	if c.Random == nil || c.Peers == nil {
		return errors.New("gossip configuration: Random and Peers must be set")
	}
	if c.Log == nil {
		c.Log = zap.NewNop()
	}
	shortest := 0
	if len(c.Secrets) > 0 {
		shortest = len(slices.MinFunc(c.Secrets, func(a, b []byte) int { return len(a) - len(b) }))
	}
	if shortest < secret.MinBytes {
		return fmt.Errorf("the cluster secret has %d bytes, but needs at least %d: generate one with `openssl rand -hex 32` "+
			"and give it to all nodes", shortest, secret.MinBytes)
	}
	if c.Bootstrap && c.Expect < 1 {
		return fmt.Errorf("bootstrap expects %d nodes: specify the initial number of nodes, including this one", c.Expect)
	}
	if err := c.validateAddresses(); err != nil {
		return err
	}
	return c.validateSelf()
}

func (c *Config) validateAddresses() error {
	if c.Transport == nil {
		if _, err := netip.ParseAddrPort(c.Bind); err != nil {
			return fmt.Errorf("gossip address %q: use an IP address and a port, such as 0.0.0.0:7946", c.Bind)
		}
	}
	if c.Advertise != "" {
		if at, err := netip.ParseAddrPort(c.Advertise); err != nil || at.Addr().IsUnspecified() {
			return fmt.Errorf("advertised gossip address %q: use the IP address and port at which the other nodes reach this one", c.Advertise)
		}
	}
	for _, seed := range c.Seeds {
		if !isHostPort(seed) {
			return fmt.Errorf("seed %q: use host:port, the gossip address of another node", seed)
		}
	}
	return nil
}

// validateSelf checks the values that this node announces about itself. They must be valid for a member of a
// ring layout, because the node may become one.
func (c *Config) validateSelf() error {
	probe := ring.ClusterID{1}
	partitions := 1
	if c.Bootstrap {
		partitions = c.Partitions
	}
	own := []ring.Member{{ID: c.ID, Name: c.Name, Address: c.PeerAddress, Zone: c.Zone, Weight: 1}}
	if _, err := ring.Compute(probe, 1, own, partitions, nil); err != nil {
		return fmt.Errorf("gossip configuration: %w", err)
	}
	if err := c.initialMetadata().validate(); err != nil {
		return fmt.Errorf("gossip configuration: %w", err)
	}
	if n := len(c.initialMetadata().encode()); n > memberlist.MetaMaxSize {
		return fmt.Errorf("peer address, client URL and zone together exceed the size limit by %d bytes: shorten them", n-memberlist.MetaMaxSize)
	}
	return nil
}

// initialMetadata returns the part of this node's announced metadata that comes from its configuration.
func (c *Config) initialMetadata() metadata {
	return metadata{
		id:          c.ID,
		start:       c.Start,
		weight:      c.Weight,
		peerAddress: c.PeerAddress,
		clientURL:   c.ClientURL,
		zone:        c.Zone,
	}
}

// protocolLabel prefixes every gossip packet and stream, so that memberlist rejects traffic from other
// programs and from incompatible versions of Starling.
const protocolLabel = "starling/1"

// These timeouts replace memberlist's defaults.
const (
	// connectTimeout limits the time to establish a connection. It is short so that an attempt that began
	// just before a network partition healed does not delay the next attempt.
	connectTimeout = time.Second
	// streamTimeout limits each direction of a state exchange with another node.
	streamTimeout = 5 * time.Second
)

// memberlistConfig returns the configuration for memberlist, based on its LAN defaults. With these, a node
// sends one probe a second, and declares an unresponsive node dead after about 5 to 8 seconds. Memberlist
// allows for the possibility that the probing node itself is at fault.
func (c *Config) memberlistConfig() (*memberlist.Config, error) {
	keys := gossipKeys(c.Secrets)
	ring, err := memberlist.NewKeyring(keys, keys[0])
	if err != nil {
		return nil, fmt.Errorf("gossip keys: %w", err)
	}
	lc := memberlist.DefaultLANConfig()
	lc.Name = c.gossipName()
	lc.Keyring = ring
	lc.Label = protocolLabel
	lc.TCPTimeout = streamTimeout
	// Compression would gain little, because memberlist's full state exchanges are rare. Turning it off also
	// avoids decompressing received data.
	lc.EnableCompression = false
	// Declare a suspected node dead after at most twice the minimum suspicion timeout, instead of the default
	// six times. The maximum applies when fewer than three nodes confirm the suspicion, as on the minority
	// side of a network partition.
	lc.SuspicionMaxTimeoutMult = 2
	// Retransmit announcements more often than the default multiplier of 4. With the default, 4 of 4,000 test
	// restarts in a five-node cluster went unnoticed by some node until the next state exchange. With 6, none
	// did.
	lc.RetransmitMult = 6
	// Accept a node at a new address as soon as its old address is declared dead. The node id shows whether
	// it is the same node.
	lc.DeadNodeReclaimTime = time.Millisecond
	return lc, nil
}

// openSockets opens the UDP and TCP sockets for gossip, and sets the bind and advertise addresses in lc.
func (c *Config) openSockets(lc *memberlist.Config) (*memberlist.NetTransport, error) {
	bind := netip.MustParseAddrPort(c.Bind)
	nc := &memberlist.NetTransportConfig{
		BindAddrs: []string{bind.Addr().String()},
		BindPort:  int(bind.Port()),
		Logger:    lc.Logger,
	}
	t, err := memberlist.NewNetTransport(nc)
	// An automatically chosen TCP port may be in use for UDP, so try again.
	for try := 1; err != nil && bind.Port() == 0 && try < 10; try++ {
		t, err = memberlist.NewNetTransport(nc)
	}
	if err != nil {
		return nil, fmt.Errorf("gossip cannot listen on %s (is another node running there?): choose another address: %w", c.Bind, err)
	}
	lc.BindAddr, lc.BindPort = nc.BindAddrs[0], t.GetAutoBindPort()
	lc.AdvertisePort = lc.BindPort
	if c.Advertise != "" {
		at := netip.MustParseAddrPort(c.Advertise)
		lc.AdvertiseAddr = at.Addr().String()
		if at.Port() != 0 {
			lc.AdvertisePort = int(at.Port())
		}
	}
	return t, nil
}

// gossipKeys derives one gossip encryption key from each secret. The secrets are not used directly, because
// they also serve other purposes.
func gossipKeys(secrets secret.Set) [][]byte {
	keys := make([][]byte, len(secrets))
	for i, one := range secrets {
		keys[i] = secret.Key(one, "starling gossip v1")
	}
	return keys
}

// SetSecrets replaces the cluster secrets. Outgoing gossip is encrypted with the first secret, and incoming
// gossip may use any of them.
func (g *Gossip) SetSecrets(secrets secret.Set) error {
	if err := replaceKeys(g.keys, gossipKeys(secrets)); err != nil {
		return fmt.Errorf("gossip keys: %w", err)
	}
	return nil
}

// replaceKeys makes the keyring hold exactly keys, in the given order.
func replaceKeys(ring *memberlist.Keyring, keys [][]byte) error {
	for _, key := range keys {
		if err := ring.AddKey(key); err != nil {
			return err
		}
	}
	// Move each wanted key to the front, so that the obsolete keys are at the end. Removing a key from the
	// middle would make memberlist overwrite the keys after it, which other goroutines may be reading.
	for _, key := range slices.Backward(keys) {
		if err := ring.UseKey(key); err != nil {
			return err
		}
	}
	for _, key := range slices.Backward(slices.Clone(ring.GetKeys())) {
		if slices.ContainsFunc(keys, func(k []byte) bool { return bytes.Equal(k, key) }) {
			break
		}
		if err := ring.RemoveKey(key); err != nil {
			return err
		}
	}
	return nil
}
