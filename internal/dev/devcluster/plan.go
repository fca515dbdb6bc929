package devcluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strconv"
)

// MaxNodes is the maximum number of nodes in a [Plan]. It keeps the port ranges, which start 100 apart, from
// overlapping.
const MaxNodes = 99

// DefaultPortBase is the number from which the nodes' ports are derived by default. It gives node 1 the ports
// 8701, 8801, 8901, 9001 and 8751.
const DefaultPortBase = 8700

// The names of the clusters in a plan with two. The cluster of any other plan has no name.
const (
	East = "east"
	West = "west"
)

// westOffset is added to the node numbers of [West]. It leaves [East] room to grow, and keeps West off the ports that commands
// try by default.
const westOffset = 20

// Plan describes the size and the ports of a cluster. Node i has the client port PortBase+i, the admin port
// PortBase+100+i, the peer port PortBase+200+i and the gossip port PortBase+300+i, all on 127.0.0.1. In
// clusters of up to 49 nodes it also has the Redis port PortBase+50+i, which lies in the unused half of the
// range of client ports.
type Plan struct {
	Nodes    int `json:"nodes"`
	Zones    int `json:"zones"` // number of zones, assigned to the nodes round-robin; 0 means no zones
	PortBase int `json:"port_base"`
	// HasTwoClusters gives [East] and [West] that many nodes and zones each.
	HasTwoClusters bool `json:"two_clusters,omitempty"`
}

// Node holds the name, zone and addresses of one node in a [Plan].
type Node struct {
	Number int // the node's number: 1 for n1, 2 for n2, and so on
	Name   string
	Zone   string
	Listen string // client address; all addresses have the form host:port
	Admin  string
	Peer   string
	Gossip string
	Redis  string
	Wiped  bool // the node has lost its data through [devcontrol.OpWipe], so it must rejoin the cluster and never create one

	Cluster string // [East], [West] or empty
}

// Validate returns an error that names the invalid command-line flag, if p is not valid.
func (p Plan) Validate() error {
	last := p.findOffset(West) + p.Nodes
	switch {
	case p.HasTwoClusters && (p.Nodes < 1 || p.Nodes > westOffset):
		return fmt.Errorf("--nodes %d: use 1 to %d with --clusters 2", p.Nodes, westOffset)
	case p.Nodes < 1 || p.Nodes > MaxNodes:
		return fmt.Errorf("--nodes %d: use 1 to %d", p.Nodes, MaxNodes)
	case p.Zones < 0 || p.Zones > p.Nodes:
		return fmt.Errorf("--zones %d: use 0 to %d, the number of nodes", p.Zones, p.Nodes)
	case p.PortBase < 1 || p.PortBase+300+last > 65535:
		return fmt.Errorf("--port-base %d: use 1 to %d, because %d nodes need ports more than 300 above the base",
			p.PortBase, 65535-300-last, p.Nodes)
	}
	return nil
}

// String returns the command-line flags that correspond to p.
func (p Plan) String() string {
	s := fmt.Sprintf("--nodes %d --port-base %d", p.Nodes, p.PortBase)
	if p.Zones > 0 {
		s += fmt.Sprintf(" --zones %d", p.Zones)
	}
	if p.HasTwoClusters {
		s += " --clusters 2"
	}
	return s
}

func (p Plan) findOffset(cluster string) int {
	if p.HasTwoClusters && cluster == West {
		return westOffset
	}
	return 0
}

// AllNodes returns the nodes of p, starting with n1.
func (p Plan) AllNodes() []Node {
	nodes := p.ListCluster(Node{})
	if p.HasTwoClusters {
		nodes = append(nodes, p.ListCluster(Node{Cluster: West})...)
	}
	return nodes
}

// ListCluster returns the initial nodes of n's cluster, followed by those that were added up to n.
func (p Plan) ListCluster(n Node) []Node {
	offset := p.findOffset(n.Cluster)
	nodes := make([]Node, max(p.Nodes, n.Number-offset))
	for i := range nodes {
		nodes[i] = p.Node(offset + i + 1)
	}
	return nodes
}

// Node returns the node with the given number. The number may exceed p.Nodes, for a node that was added
// later.
func (p Plan) Node(number int) Node {
	at := func(offset int) string { return net.JoinHostPort("127.0.0.1", strconv.Itoa(p.PortBase+offset+number)) }
	n := Node{
		Number: number, Name: fmt.Sprintf("n%d", number),
		Listen: at(0), Admin: at(100), Peer: at(200), Gossip: at(300),
	}
	if max(number, p.Nodes) < 50 {
		n.Redis = at(50)
	}
	switch {
	case p.HasTwoClusters && number > westOffset:
		n.Cluster = West
	case p.HasTwoClusters:
		n.Cluster = East
	}
	if p.Zones > 0 {
		n.Zone = fmt.Sprintf("z%d", (number-p.findOffset(n.Cluster)-1)%p.Zones+1)
	}
	return n
}

// SentinelAddress returns the address for the node's optional Sentinel port, in the unused half of the range of admin ports.
// It is empty if the node has no Redis port.
func (n Node) SentinelAddress() string {
	redis, err := netip.ParseAddrPort(n.Redis)
	if err != nil {
		return ""
	}
	return netip.AddrPortFrom(redis.Addr(), redis.Port()+100).String()
}

// OnHost returns n with its client, admin, peer and gossip ports on another IP address. The Redis port stays on
// the loopback interface.
func (n Node) OnHost(ip string) Node {
	for _, address := range []*string{&n.Listen, &n.Admin, &n.Peer, &n.Gossip} {
		_, port, _ := net.SplitHostPort(*address)
		*address = net.JoinHostPort(ip, port)
	}
	return n
}

// FixedMemoryFlag gives a node a small memory limit. Many nodes share this machine, and a test must not depend on its size.
const FixedMemoryFlag = "--memory-limit=448MiB"

// ServeArgs returns the arguments of starling that run n as a [Process]. The caller adds seeds and other flags.
func (n Node) ServeArgs(dataDir, secretFile string) []string {
	return []string{
		"serve", "--exit-with-stdin", "--name=" + n.Name, "--dir=" + dataDir, "--secret-file=" + secretFile,
		"--listen=" + n.Listen, "--admin=" + n.Admin, "--peer=" + n.Peer, "--gossip=" + n.Gossip, FixedMemoryFlag,
	}
}

// CheckPorts returns an error for the first port of the nodes that is in use. A port may still be taken after
// the check; the node then reports that when it starts.
func CheckPorts(ctx context.Context, nodes []Node) error {
	for _, n := range nodes {
		for _, use := range []struct{ what, address string }{
			{"client", n.Listen}, {"admin", n.Admin}, {"peer", n.Peer}, {"gossip", n.Gossip}, {"Redis", n.Redis},
		} {
			if use.address == "" {
				continue
			}
			if err := checkPort(ctx, use.address); err != nil {
				return fmt.Errorf("node %s cannot open its %s port %s: %w: stop the program that uses it, or choose another --port-base",
					n.Name, use.what, use.address, err)
			}
		}
	}
	return nil
}

func checkPort(ctx context.Context, address string) error {
	var config net.ListenConfig
	l, err := config.Listen(ctx, "tcp", address)
	if err != nil {
		return unwrapOpError(err)
	}
	p, err := config.ListenPacket(ctx, "udp", address)
	if err != nil {
		return errors.Join(unwrapOpError(err), l.Close())
	}
	return errors.Join(p.Close(), l.Close())
}

// unwrapOpError strips the operation and the address from a network error, because the caller's message
// already contains them.
func unwrapOpError(err error) error {
	if op, ok := errors.AsType[*net.OpError](err); ok {
		return op.Err
	}
	return err
}
