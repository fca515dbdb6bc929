package resp

import (
	"fmt"
	"slices"
	"strconv"

	"github.com/starling-kv/starling/node/resp/command"
	"github.com/starling-kv/starling/node/resp/proto"
	"github.com/starling-kv/starling/node/resp/roster"
)

// In standalone mode, every node is also a Sentinel, and names the roster's primary as the master. The other nodes accept
// writes too, so a client with an outdated answer loses nothing.

// defaultSentinelName is the master's name in the example configuration of Redis Sentinel.
const defaultSentinelName = "mymaster"

const noReplicasSummary = "Returns an empty list, because every node has the role master."

var sentinelCommands = []command.Spec{{
	Name: "sentinel", Arity: -2, Summary: "Directs clients to a ready node.",
	Differs: "Only queries are supported. There are no replicas.",
	Subcommands: []command.Spec{
		{
			Name: "get-master-addr-by-name", Syntax: "name", Arity: 3, Run: withReadyNodes(handleSentinelAddress),
			Summary: "Returns the address of a ready node.",
		},
		{Name: "master", Syntax: "name", Arity: 3, Run: forMaster(writeMaster), Summary: "Describes the master."},
		{Name: "masters", Arity: 2, Run: withReadyNodes(handleSentinelMasters), Summary: "Lists the one master."},
		{Name: "myid", Arity: 2, Run: onConnection(handleMyID), Summary: "Returns the ID of this node."},
		{Name: "replicas", Syntax: "name", Arity: 3, Run: forMaster(writeNoReplicas), Summary: noReplicasSummary},
		{Name: "sentinels", Syntax: "name", Arity: 3, Run: forMaster(writeSentinels), Summary: "Lists the other ready nodes."},
		{Name: "slaves", Syntax: "name", Arity: 3, Run: forMaster(writeNoReplicas), Summary: noReplicasSummary},
		command.HelpSubcommand(),
	},
}}

// forMaster adapts a handler whose argument must be the master's name.
func forMaster(write func(*call, *roster.Roster)) func(*command.Call) error {
	return withReadyNodes(func(c *call, r *roster.Roster) error {
		if c.Text(2) != c.server.SentinelName {
			return proto.Errorf("No such master with that name: use %s, or change redis-sentinel-name", c.server.SentinelName)
		}
		write(c, r)
		return nil
	})
}

func handleSentinelAddress(c *call, r *roster.Roster) error {
	if c.Text(2) == c.server.SentinelName {
		c.WriteTexts([]string{r.Primary.Host, strconv.Itoa(r.Primary.Port)})
	} else {
		c.WriteNullArray()
	}
	return nil
}

func handleSentinelMasters(c *call, r *roster.Roster) error {
	c.WriteArray(1)
	writeMaster(c, r)
	return nil
}

func writeMaster(c *call, r *roster.Roster) {
	c.writeInstance(r.Primary, c.server.SentinelName, "master", "role-reported", "master", "num-slaves", "0",
		"num-other-sentinels", strconv.Itoa(len(listOtherSentinels(r))), "quorum", strconv.Itoa(len(r.Ready)/2+1))
}

func writeNoReplicas(c *call, _ *roster.Roster) { c.WriteArray(0) }

func writeSentinels(c *call, r *roster.Roster) {
	others := listOtherSentinels(r)
	c.WriteArray(len(others))
	for _, n := range others {
		c.writeInstance(n, n.Name, "sentinel")
	}
}

func listOtherSentinels(r *roster.Roster) []roster.Node {
	return slices.DeleteFunc(slices.Clone(r.Ready), func(n roster.Node) bool { return n.ID == r.Self.ID })
}

// writeInstance describes a node as Sentinel does. The extra fields alternate between names and values.
func (c *call) writeInstance(n roster.Node, name, flags string, extra ...string) {
	fields := append([]string{"name", name, "ip", n.Host, "port", strconv.Itoa(n.Port), "runid", formatNodeID(n), "flags", flags}, extra...)
	c.WriteMap(len(fields) / 2)
	for _, f := range fields {
		c.WriteText(f)
	}
}

// announceMaster notifies this node's Sentinel clients of a failover. An application's pattern, such as *, does not match.
func (s *Server) announceMaster(from, to roster.Node) {
	message := fmt.Appendf(nil, "%s %s %d %s %d", s.SentinelName, from.Host, from.Port, to.Host, to.Port)
	s.Hub.deliverMatching(s.bucketOf(s.Properties.Table(), 0), []byte("+switch-master"), message, "+")
}
