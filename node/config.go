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
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/diagnostics/logqueue"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/internal/redis"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/membership"
)

// Config is the configuration of one node. Fields without a stated default are required.
type Config struct {
	// Name is the node's name for operators. It must be unique in the cluster and match [A-Za-z0-9._-]{1,64}.
	// It is bound to the data directory.
	Name string
	// Dir is the data directory. It is created if it does not exist.
	Dir string

	// Listen, Admin, Peer and Gossip are the listen addresses, as host:port. Listen serves clients, Admin
	// serves operators, Peer serves the other nodes, and Gossip serves the membership protocol over UDP and
	// TCP.
	Listen, Admin, Peer, Gossip string
	// AdvertiseHost is the host name or IP address at which other nodes and clients reach this node. The
	// default is the host of Peer. It is required if that host is unspecified (0.0.0.0).
	AdvertiseHost string
	// AdvertisePorts lists port mappings, for a node behind NAT or in a container. Each has the form
	// EXTERNAL:LOCAL, as in docker run -p. By default the node advertises the ports on which it listens.
	AdvertisePorts []string
	// Seeds are the gossip addresses of other nodes, as host:port.
	Seeds []string
	// Secrets are shared by all nodes of the cluster. Each must be at least 32 random bytes. See
	// [secret.Set].
	Secrets secret.Set
	// SecretFile is the file from which Secrets was read. The node reloads it while it runs. By default the
	// secrets never change.
	SecretFile string

	// TLSCert and TLSKey are the PEM files of the certificate that the node presents to TLS clients. They are
	// reloaded when they change. By default the node issues its own certificate, signed by a CA that derives
	// from the secret.
	TLSCert, TLSKey string

	// Closed requires a token from every client of the whole cluster. Open lets every client use this node without one. With
	// neither, only the clients on the node's own machine need no token. An operator's command, starling access open or close,
	// takes precedence over both, and Closed on any node takes precedence over Open.
	Closed, Open bool

	// DevSocket is the control socket of starling dev, through which operators can stop and start the
	// processes of a local cluster. By default the node does not offer that.
	DevSocket string
	// DevLatency is a round-trip time that the node adds to its connections to the peer ports of other zones. With it,
	// starling dev imitates regions on one machine. By default nothing is added.
	DevLatency time.Duration
	// DevFaults is the file in which starling dev lists the network partitions and delays that the node must imitate. By default
	// the node cannot be given such faults.
	DevFaults string

	// PlainPeers disables TLS between nodes. It is meant for benchmarks.
	PlainPeers bool

	// RejoinEmpty lets a node with an empty data directory replace the member of the same name, once that
	// member is down. See [Node.Rejoin]. With JoinManual, the node waits until an operator requests the
	// replacement.
	RejoinEmpty bool
	// JoinManual makes a new node wait until an operator adds it to the cluster. By default it joins as soon
	// as all members are up.
	JoinManual bool

	// Standby makes a node with a new data directory follow this repository, and serve no clients. After its promotion, [Node.Wait]
	// returns, and [Node.Rejoin] requests a restart. By default the node is not a standby.
	Standby *repository.Repository `json:"-"`

	// Zone names the node's failure domain, such as a rack or an availability zone. By default the node has
	// none.
	Zone string
	// Weight is the node's share of the keys, relative to the other nodes. The default is 1.
	Weight uint32

	// Bootstrap makes this node create a new cluster, unless it already belongs to one. It does so once
	// Expect nodes, including itself, are alive. The cluster gets Partitions partitions, which must be a
	// power of two and defaults to 1024. Set Bootstrap on exactly one node of a cluster. With Seeds, a node
	// that belongs to no cluster yet refuses to start unless Expect is above 1.
	Bootstrap  bool
	Expect     int
	Partitions int

	// Async acknowledges a write as soon as the operating system has it, unless the request chooses
	// otherwise. By default a write is acknowledged once it is synced to disk.
	Async bool
	// Defaults apply to requests that do not set these options themselves. The defaults are n=3, quorum reads
	// and writes, and a timeout of 5 s.
	Defaults coordinator.Defaults
	// MaxValue is the maximum size of one value, in bytes. The default is 4 MiB.
	MaxValue int
	// MaxConnections limits the open connections on each HTTP port. Every watcher holds one. The default is 8,192.
	MaxConnections int
	// Web controls requests from web browsers. By default, pages from other origins have no access.
	Web api.Web
	// Redis configures the Redis port. By default the node has none.
	Redis RedisSettings
	// Repairs sets the schedule of the background repairs.
	Repairs RepairOptions
	// RecordCache is the size in bytes of the cache of recently used records, which lies outside the Go heap.
	// It must be at least 32 MiB, or 0 for no cache.
	RecordCache int
	// HeapLimit is how many bytes of the Go heap the node may use. The node sizes the store's buffers, filters and indexes by it,
	// and refuses requests that need more than half of it. Zero selects the smallest buffers, and refuses nothing.
	HeapLimit int64
	// Compacting, if not nil, is called when the storage engine starts a compaction or flushes a memtable. The function
	// that it returns is called when that work ends.
	Compacting func() (ended func()) `json:"-"`
	// MinFree is the free disk space in bytes below which the node rejects writes. The default is 2% of the disk,
	// between 256 MiB and 8 GiB. Any value is raised to the space that the storage engine needs to keep running.
	MinFree uint64
	// NoCompression stores new values uncompressed. Values that are already compressed stay readable.
	NoCompression bool

	// SlowLogThreshold is the latency from which a request is recorded in the slow log. The default is 100 ms.
	SlowLogThreshold time.Duration
	// TraceExporter receives the traces of the requests that it samples. By default none are exported.
	TraceExporter trace.CountingExporter `json:"-"`
	// LogLevel is the level of the logger that is passed to [Start]. Operators can change it through the admin
	// port. By default they cannot.
	LogLevel *zap.AtomicLevel `json:"-"`
	// AuditLog receives the audit log. Its level should not rise with LogLevel, or an admin could hide their
	// actions. The default is the logger that is passed to [Start].
	AuditLog *zap.Logger `json:"-"`
	// LogQueue is the queue that the loggers write to, if there is one. The node reports its state.
	LogQueue *logqueue.Queue `json:"-"`
	// MemoryLimit describes the limit of the process. The node only reports it.
	MemoryLimit schema.MemoryLimit `json:"-"`

	advertiseIP     netip.Addr        // the resolved address of AdvertiseHost
	advertisedPorts map[string]string // AdvertisePorts as a map from local to external port
}

// RepairOptions sets the schedule of anti-entropy, tombstone garbage collection and the other repairs.
type RepairOptions = core.RepairOptions

// RedisSettings configures the Redis port. Its Mode is "standalone", which is the default, or "cluster".
type RedisSettings = redis.Settings

// ConfigError describes a mistake in a configuration and how to correct it.
type ConfigError = membership.ConfigError

func configError(format string, args ...any) error {
	return &ConfigError{Err: fmt.Errorf(format, args...)}
}

// Default values and limits of the fields of [Config].
const (
	DefaultN          = 3
	DefaultTimeout    = 5 * time.Second
	DefaultPartitions = 1024
	DefaultMaxValue   = 4 << 20
	DefaultPatience   = 10 * time.Second
	// MaxValueLimit is the largest allowed MaxValue. A value must fit into one transport frame.
	MaxValueLimit = 16 << 20
)

// withDefaults validates the configuration and returns it with all defaults filled in.
func (c Config) withDefaults() (Config, error) {
	c.Weight = cmp.Or(c.Weight, 1)
	c.Partitions = cmp.Or(c.Partitions, DefaultPartitions)
	c.MaxValue = cmp.Or(c.MaxValue, DefaultMaxValue)
	c.Defaults.N = cmp.Or(c.Defaults.N, DefaultN)
	c.Defaults.Timeout = cmp.Or(c.Defaults.Timeout, DefaultTimeout)
	c.Repairs.Patience = cmp.Or(c.Repairs.Patience, DefaultPatience)
	c.Repairs.MinBulkRecords = cmp.Or(c.Repairs.MinBulkRecords, minBulkRecords)
	switch {
	case len(c.Secrets) == 0:
		return c, configError("%w", secret.ErrNone)
	case c.Name == "":
		return c, configError("the node needs a name, which must be the same at every start")
	case c.Dir == "":
		return c, configError("the node needs a data directory")
	case c.MaxValue < 1 || c.MaxValue > MaxValueLimit:
		return c, configError("invalid maximum value size %d: use 1 to %d bytes", c.MaxValue, MaxValueLimit)
	case c.Defaults.N < 1 || c.Defaults.N > kv.MaxN:
		return c, configError("invalid default n=%d: use 1 to %d", c.Defaults.N, kv.MaxN)
	case max(c.Defaults.R.Number(), c.Defaults.W.Number()) > c.Defaults.N:
		return c, configError("default-r=%v and default-w=%v cannot both be met by default-n=%d replicas: lower the larger one, or use all",
			c.Defaults.R, c.Defaults.W, c.Defaults.N)
	case c.SlowLogThreshold < 0:
		return c, configError("invalid slow log threshold %v: use a positive duration, such as 100ms", c.SlowLogThreshold)
	case (c.TLSCert == "") != (c.TLSKey == ""):
		return c, configError("only one of the TLS certificate and its key is set: give both, or neither")
	case c.Defaults.Timeout < 0 || c.Defaults.Timeout > coordinator.MaxTimeout:
		return c, configError("invalid default timeout %v: use at most %v", c.Defaults.Timeout, coordinator.MaxTimeout)
	}
	if c.Redis.Listen != "" {
		var err error
		if c.Redis, err = c.Redis.WithDefaults(c.Defaults); err != nil {
			return c, configError("%w", err)
		}
	}
	return c.withAddresses()
}

// withAddresses validates the addresses, and returns the configuration with its advertised host and ports
// filled in.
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
		c.AdvertiseHost, _, _ = net.SplitHostPort(c.Peer) // cannot fail: c.Peer was validated above
	}
	c.AdvertiseHost = strings.Trim(c.AdvertiseHost, "[]")
	ip, err := netip.ParseAddr(c.AdvertiseHost)
	switch {
	case c.AdvertiseHost == "" || err == nil && ip.IsUnspecified():
		return c, configError("peer address %q listens on all interfaces: set advertise-host to an address that other nodes can reach", c.Peer)
	case err != nil && strings.ContainsAny(c.AdvertiseHost, ":/ "):
		return c, configError("invalid advertised host %q: use a host without a port, such as n1.example.org or 192.0.2.1", c.AdvertiseHost)
	}
	c.advertisedPorts, err = parsePortMappings(c.AdvertisePorts, c.Listen, c.Peer, c.Gossip, c.Redis.Listen, c.Redis.SentinelListen)
	return c, err
}

// lookupTimeout limits the DNS lookups of the host names in the configuration.
const lookupTimeout = 5 * time.Second

// checkAddress returns an error unless address has the form host:port. The error suggests a correct address,
// built from the usable parts of address and from example.
func checkAddress(setting, address, example string) error {
	host, port, err := net.SplitHostPort(address)
	if err == nil {
		if _, err = net.LookupPort("tcp", port); err == nil && port != "" { //nolint:noctx // a port lookup does not use the network
			return nil
		}
	}
	_, examplePort, _ := net.SplitHostPort(example) // cannot fail: the example address is always well formed
	switch _, number := strconv.ParseUint(address, 10, 16); {
	case err == nil || host != "":
		example = net.JoinHostPort(host, examplePort)
	case number == nil:
		example = net.JoinHostPort("127.0.0.1", address)
	case address != "" && !strings.ContainsAny(address, ": /"):
		example = net.JoinHostPort(address, examplePort)
	}
	return configError("invalid %s address %q: use a host and a port, such as %s", setting, address, example)
}

// parsePortMappings parses port mappings of the form EXTERNAL:LOCAL, for a node that listens on the given
// addresses. It returns a map from each local port to its external port.
func parsePortMappings(maps []string, addresses ...string) (map[string]string, error) {
	var listened []string
	for _, a := range addresses {
		// no error to handle: the address was validated, or is empty
		_, service, _ := net.SplitHostPort(a)
		if port, err := net.LookupPort("tcp", service); err == nil && port != 0 { //nolint:noctx // a port lookup does not use the network
			listened = append(listened, strconv.Itoa(port))
		}
	}
	mapped := make(map[string]string, len(maps))
	for _, m := range maps {
		reached, port, _ := strings.Cut(m, ":")
		number, err := strconv.ParseUint(reached, 10, 16)
		switch {
		case err != nil || number == 0 || port == "":
			return nil, configError("invalid advertised port %q: give the external port and the port on which the node listens, "+
				"such as 18701:8701", m)
		case !slices.Contains(listened, port):
			return nil, configError("advertised port %q: the node does not listen on port %s: use one of %s after the colon",
				m, port, strings.Join(listened, ", "))
		case mapped[port] != "":
			return nil, configError("advertised port %q: port %s is already mapped to %s: give only one mapping", m, port, mapped[port])
		}
		mapped[port] = reached
	}
	return mapped, nil
}

// advertisedAddress returns the address at which others reach a local listener: the given host, with the
// listener's port or its mapped external port.
func (c Config) advertisedAddress(host, address string) string {
	_, port, err := net.SplitHostPort(address)
	if err != nil {
		return address
	}
	return net.JoinHostPort(host, cmp.Or(c.advertisedPorts[port], port))
}

// resolveHosts resolves the host names in the configuration. Gossip and the peer transport use IP addresses,
// so that a running cluster does not depend on DNS. A node whose address changes must be restarted, and then
// announces the new address.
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
		n.log.Warn("the advertised host resolves to a loopback address: set --advertise-host if other nodes run on other machines",
			zap.String("host", n.cfg.AdvertiseHost), zap.Stringer("address", n.cfg.advertiseIP))
	}
	return nil
}

// resolveAddress resolves host:port to an IP address and a port. Like [net.Listen], it prefers IPv4 if the
// host has several addresses.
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
	best := found[0].Unmap() // a successful lookup returns at least one address
	for _, ip := range found {
		if ip = ip.Unmap(); ip.Is4() && !best.Is4() {
			best = ip
		}
	}
	return netip.AddrPortFrom(best, uint16(port)), nil
}

// minBulkRecords is the number of missing records from which a bulk copy is worth its fixed cost of about a dozen syncs.
const minBulkRecords = 256
