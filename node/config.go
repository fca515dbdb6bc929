package node

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/resp"
)

// Config is what one node is told at its start. Fields without a stated
// default must be set.
type Config struct {
	// Name is the operator's name for the node, unique in its cluster and bound
	// to its data directory: [A-Za-z0-9._-]{1,64}.
	Name string
	// Dir holds the node's data. It is created if it does not exist.
	Dir string

	// Listen serves clients, Admin operators, Peer the other nodes, and Gossip
	// (packets and streams) their membership: a host and a port each.
	Listen, Admin, Peer, Gossip string
	// AdvertiseHost is the name or the IP address at which other nodes and clients
	// reach this one. Default: the host of Peer. It must be set if that is
	// unspecified (0.0.0.0).
	AdvertiseHost string
	// AdvertisePorts are the ports at which others reach this node, where a map of ports
	// lies in between: REACHED:LISTENED each, as docker run -p has them. Default: the ports
	// on which the node listens.
	AdvertisePorts []string
	// Seeds are gossip addresses, host:port, of other nodes.
	Seeds []string
	// Secrets are shared by all nodes of the cluster: 32 bytes or more each, random. See
	// [secret.Set].
	Secrets secret.Set
	// SecretFile is where they come from. It is read again while the node runs. Default:
	// they do not change.
	SecretFile string

	// TLSCert and TLSKey are PEM files with the certificate that clients are shown who come
	// by HTTPS. They are read again when they change. Default: the node makes one, signed by
	// an authority that derives from the secret.
	TLSCert, TLSKey string

	// Closed has the nodes of the cluster ask everybody for an access token, unless an
	// operator has ever opened or closed it. Default: the cluster stays as it is, which is
	// open at first.
	Closed bool

	// DevSocket takes orders about the processes of the nodes: operators can end and start them
	// there. Default: nobody can by way of this node.
	DevSocket string

	// PlainPeers makes the node talk to other nodes without TLS. It is for measurements.
	PlainPeers bool

	// RejoinEmpty lets a node with an empty data directory take the place of the member
	// that has Name in the cluster, once that one is not running: see [Node.Rejoin]. With
	// JoinManual it waits until an operator orders it.
	RejoinEmpty bool
	// JoinManual keeps a node that is no member from becoming one before an operator
	// orders it. Default: it joins as soon as all members are up.
	JoinManual bool

	// Zone is what the node shares with others that may fail together. Default:
	// none.
	Zone string
	// Weight is the node's share of the keys relative to others. Default 1.
	Weight uint32

	// Bootstrap makes this node, unless it is part of a cluster, make a new one
	// of Partitions partitions (a power of two, default 1024) once Expect nodes
	// are alive, itself included. Exactly one node of a cluster is given it.
	Bootstrap  bool
	Expect     int
	Partitions int

	// Async acknowledges writes that do not choose once the operating system has
	// them. Default: once they are on disk.
	Async bool
	// Defaults apply to requests that do not choose: n=3, quorums, 5 s.
	Defaults coordinator.Defaults
	// MaxValue bounds one value, in bytes. Default 4 MiB.
	MaxValue int
	// Web says what browsers may do for web pages. Default: nothing for those from
	// elsewhere.
	Web api.Web
	// Redis is the port for clients of Redis. Default: none.
	Redis resp.Settings
	// Repairs say when and how much is repaired.
	Repairs RepairOptions
	// RecordCache is the memory for copies of records in use, in bytes, outside
	// the Go heap: 32 MiB or more, or 0 for none.
	RecordCache int
	// Compacting is called when a compaction begins, and what it returns when that has ended. Nil: nothing is.
	Compacting func() (ended func()) `json:"-"`
	// MinFree is the free space on the disk of Dir, in bytes, below which writes
	// are refused. Default: what the storage engine needs to go on; less than that
	// is raised to it.
	MinFree uint64

	advertiseIP     netip.Addr        // what AdvertiseHost stands for
	advertisedPorts map[string]string // by the port on which the node listens: the one of AdvertisePorts
}

// RepairOptions sets the schedule of anti-entropy, tombstone garbage collection and the other repairs.
type RepairOptions = core.RepairOptions

// ConfigError says what is wrong with a configuration, and what would be right.
type ConfigError = membership.ConfigError

func configError(format string, args ...any) error {
	return &ConfigError{Err: fmt.Errorf(format, args...)}
}

// The defaults of a [Config].
const (
	DefaultN          = 3
	DefaultTimeout    = 5 * time.Second
	DefaultPartitions = 1024
	DefaultMaxValue   = 4 << 20
	DefaultPatience   = 10 * time.Second
	// MaxValueLimit bounds MaxValue: a value travels in one frame.
	MaxValueLimit = 16 << 20
)

// withDefaults returns a complete configuration, or says what is wrong with it.
func (c Config) withDefaults() (Config, error) {
	c.Weight = cmp.Or(c.Weight, 1)
	c.Partitions = cmp.Or(c.Partitions, DefaultPartitions)
	c.MaxValue = cmp.Or(c.MaxValue, DefaultMaxValue)
	c.Defaults.N = cmp.Or(c.Defaults.N, DefaultN)
	c.Defaults.Timeout = cmp.Or(c.Defaults.Timeout, DefaultTimeout)
	c.Repairs.Patience = cmp.Or(c.Repairs.Patience, DefaultPatience)
	switch {
	case len(c.Secrets) == 0:
		return c, configError("%w", secret.ErrNone)
	case c.Name == "":
		return c, configError("the node needs a name, the same one at every start")
	case c.Dir == "":
		return c, configError("the node needs a data directory")
	case c.MaxValue < 1 || c.MaxValue > MaxValueLimit:
		return c, configError("largest value %d: use 1 to %d bytes", c.MaxValue, MaxValueLimit)
	case c.Defaults.N < 1 || c.Defaults.N > kv.MaxN:
		return c, configError("default n=%d: use 1 to %d", c.Defaults.N, kv.MaxN)
	case (c.TLSCert == "") != (c.TLSKey == ""):
		return c, configError("a certificate and its key go together: give both, or neither")
	case c.Defaults.Timeout < 0 || c.Defaults.Timeout > coordinator.MaxTimeout:
		return c, configError("default timeout %v: use at most %v", c.Defaults.Timeout, coordinator.MaxTimeout)
	}
	if c.Redis.Listen != "" {
		var err error
		if c.Redis, err = c.Redis.WithDefaults(c.Defaults); err != nil {
			return c, configError("%w", err)
		}
	}
	return c.withAddresses()
}

// withAddresses completes the addresses, or says what is wrong with them.
func (c Config) withAddresses() (Config, error) {
	for _, a := range []struct{ setting, address, usual string }{
		{"listen", c.Listen, "127.0.0.1:8701"},
		{"admin", c.Admin, "127.0.0.1:8801"},
		{"peer", c.Peer, "127.0.0.1:8901"},
		{"gossip", c.Gossip, "127.0.0.1:9001"},
	} {
		if err := checkAddress(a.setting, a.address, a.usual); err != nil {
			return c, err
		}
	}
	if c.AdvertiseHost == "" {
		c.AdvertiseHost, _, _ = net.SplitHostPort(c.Peer) // it was checked
	}
	c.AdvertiseHost = strings.Trim(c.AdvertiseHost, "[]")
	ip, err := netip.ParseAddr(c.AdvertiseHost)
	switch {
	case c.AdvertiseHost == "" || err == nil && ip.IsUnspecified():
		return c, configError("peer address %q listens everywhere: say at which address others reach it (advertise-host)", c.Peer)
	case err != nil && strings.ContainsAny(c.AdvertiseHost, ":/ "):
		return c, configError("advertised host %q: write a host alone, such as n1.example.org or 192.0.2.1", c.AdvertiseHost)
	}
	c.advertisedPorts, err = parsePortMappings(c.AdvertisePorts, c.Listen, c.Peer, c.Gossip, c.Redis.Listen)
	return c, err
}

// lookupTimeout bounds how long a host name of the configuration is looked up.
const lookupTimeout = 5 * time.Second

// checkAddress says how to write the address of a setting that is no host and
// port.
func checkAddress(setting, address, example string) error {
	host, port, err := net.SplitHostPort(address)
	if err == nil {
		if _, err = net.LookupPort("tcp", port); err == nil && port != "" { //nolint:noctx // it asks no network
			return nil
		}
	}
	_, examplePort, _ := net.SplitHostPort(example) // usual is well formed
	switch _, number := strconv.ParseUint(address, 10, 16); {
	case err == nil || host != "":
		example = net.JoinHostPort(host, examplePort)
	case number == nil:
		example = net.JoinHostPort("127.0.0.1", address)
	case address != "" && !strings.ContainsAny(address, ": /"):
		example = net.JoinHostPort(address, examplePort)
	}
	return configError("%s address %q: write a host and a port, such as %s", setting, address, example)
}

// parsePortMappings reads a map of ports, each as REACHED:LISTENED, of a node that listens at
// the given addresses. It returns the ports reached by those listened on.
func parsePortMappings(maps []string, addresses ...string) (map[string]string, error) {
	var listened []string
	for _, a := range addresses {
		_, service, _ := net.SplitHostPort(a)                                     // it was checked, or is empty
		if port, err := net.LookupPort("tcp", service); err == nil && port != 0 { //nolint:noctx // it asks no network
			listened = append(listened, strconv.Itoa(port))
		}
	}
	mapped := make(map[string]string, len(maps))
	for _, m := range maps {
		reached, port, _ := strings.Cut(m, ":")
		number, err := strconv.ParseUint(reached, 10, 16)
		switch {
		case err != nil || number == 0 || port == "":
			return nil, configError("advertised port %q: write the port that others use, and the one on which the node listens, "+
				"such as 18701:8701", m)
		case !slices.Contains(listened, port):
			return nil, configError("advertised port %q: the node does not listen on port %s: use one of %s after the colon",
				m, port, strings.Join(listened, ", "))
		case mapped[port] != "":
			return nil, configError("advertised port %q: port %s is reached at %s, too: name one", m, port, mapped[port])
		}
		mapped[port] = reached
	}
	return mapped, nil
}

// advertisedAddress returns where host, which is this node's, is reached for what listens at
// address.
func (c Config) advertisedAddress(host, address string) string {
	_, port, err := net.SplitHostPort(address)
	if err != nil {
		return address
	}
	return net.JoinHostPort(host, cmp.Or(c.advertisedPorts[port], port))
}

// resolveHosts looks up the host names in the configuration: gossip and peers go by IP
// addresses, so that a running cluster needs no name service. A node that moved
// is started again, and tells the others its new address.
func (n *Node) resolveHosts() error {
	ctx, cancel := context.WithTimeout(n.running, lookupTimeout)
	defer cancel()
	gossip, err := resolveAddress(ctx, n.cfg.Gossip)
	if err != nil {
		return fmt.Errorf("gossip address: %w", err)
	}
	n.cfg.Gossip = gossip.String()
	advertised, err := resolveAddress(ctx, net.JoinHostPort(n.cfg.AdvertiseHost, "0"))
	if err != nil {
		return fmt.Errorf("advertised host: %w", err)
	}
	n.cfg.advertiseIP = advertised.Addr()
	if !n.cfg.advertiseIP.IsLoopback() {
		return nil
	}
	if _, err := netip.ParseAddr(n.cfg.AdvertiseHost); err != nil && !gossip.Addr().IsLoopback() {
		n.log.Warn("the advertised host is an address that only this machine reaches: name another one if the others are elsewhere",
			zap.String("host", n.cfg.AdvertiseHost), zap.Stringer("address", n.cfg.advertiseIP))
	}
	return nil
}

// resolveAddress returns the address that a host and a port stand for, of several an IPv4
// one, as listening to a name does.
func resolveAddress(ctx context.Context, address string) (netip.AddrPort, error) {
	host, service, err := net.SplitHostPort(address)
	if err != nil {
		return netip.AddrPort{}, err
	}
	port, err := net.DefaultResolver.LookupPort(ctx, "tcp", service)
	if err != nil {
		return netip.AddrPort{}, err
	}
	if host == "" {
		return netip.AddrPortFrom(netip.IPv4Unspecified(), uint16(port)), nil
	}
	found, err := net.DefaultResolver.LookupNetIP(ctx, "ip", host)
	if err != nil {
		return netip.AddrPort{}, err
	}
	best := found[0].Unmap() // an answer without an address is an error
	for _, ip := range found {
		if ip = ip.Unmap(); ip.Is4() && !best.Is4() {
			best = ip
		}
	}
	return netip.AddrPortFrom(best, uint16(port)), nil
}
