package doctor

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/node/api/schema"
)

// ServesStrangers reports whether a node runs release 0.8, which by default serves other machines without a token.
func ServesStrangers(n schema.Node) bool { return n.Alive && n.Release == release.V08.String() }

// ExamineAccessUpgrade reports the clients that the upgrade from release 0.8 would lock out. policy is the one that upgraded nodes
// will apply, or empty if that is unknown. onAllInterfaces names the nodes whose client port listens on more than it advertises.
func ExamineAccessUpgrade(c schema.Cluster, policy access.Policy, onAllInterfaces []string) []Finding {
	const remedy = "give them tokens and HTTPS and run starling access close, or run starling access open to serve everyone"
	if policy == access.Closed || !slices.ContainsFunc(c.Nodes, ServesStrangers) {
		return nil
	}
	if policy == access.Open {
		return []Finding{{
			Text:   "the cluster was opened, so 0.9 serves every machine without a token, also on the Redis port",
			Remedy: "before the upgrade, add the DNS names that browsers use to allowed-hosts",
		}}
	}
	exposed := listExposed(c.Nodes, onAllInterfaces)
	if len(exposed) == 0 {
		return []Finding{{
			Text:   "the nodes listen only on loopback, so 0.9 locks out only clients that come through a proxy",
			Remedy: "if there are any, " + remedy,
		}}
	}
	f := Finding{Level: Warn, Row: LockedOut, Remedy: "before the upgrade, " + remedy, Text: fmt.Sprintf(
		"other machines can reach %s without a token, and 0.9 refuses such clients", strings.Join(exposed, " "))}
	if policy == "" {
		f.Remedy += "; if you have opened the cluster already, give this command --secret-file, so that it can check that"
	}
	return []Finding{f}
}

// listExposed returns the names of the nodes whose HTTP ports other machines may be able to reach.
func listExposed(nodes []schema.Node, onAllInterfaces []string) (names []string) {
	for _, n := range nodes {
		if isExternal(n.ClientAddr) || isExternal(n.AdminAddr) || slices.Contains(onAllInterfaces, n.Name) {
			names = append(names, n.Name)
		}
	}
	return names
}

// isExternal reports whether other machines may be able to reach an address. It assumes so for a host name.
func isExternal(address string) bool {
	at, err := netip.ParseAddrPort(address)
	return address != "" && !strings.HasPrefix(address, "localhost:") && (err != nil || !at.Addr().IsLoopback())
}
