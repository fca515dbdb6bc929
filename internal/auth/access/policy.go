package access

import (
	"fmt"
	"net/netip"
)

// Policy says which clients need no token. Its values appear in the API.
type Policy string

// The policies.
const (
	Closed    Policy = "closed" // every client needs a token
	LocalOnly Policy = "local"  // the default: only the clients on a node's own machine need no token
	Open      Policy = "open"   // no client needs a token, because an operator has chosen so
)

// Policy returns the policy of a node with this table. The argument is [Config.Open].
func (t Table) Policy(isOpenByDefault bool) Policy {
	switch {
	case t.mode.AuthRequired:
		return Closed
	case t.mode.At != 0 || isOpenByDefault:
		return Open
	}
	return LocalOnly
}

// Policy returns the node's policy, as far as the node knows it.
func (g *Gate) Policy() Policy {
	t, _ := g.cfg.Table()
	return t.Policy(g.cfg.Open)
}

// IsLocal reports whether a connection with the given remote and local addresses comes from the node's own machine.
//
// Equal source and destination addresses count only if the node is configured with that address. The port forwarder of a rootless
// container connects from the container's own address, on behalf of any machine.
func (g *Gate) IsLocal(remote, local fmt.Stringer) bool {
	from := extractIP(remote)
	return from.IsLoopback() || from.IsValid() && from == extractIP(local) && g.cfg.IsOwnAddress != nil && g.cfg.IsOwnAddress(from)
}

// extractIP returns the IP address of a socket, or the zero value if it has none.
func extractIP(address fmt.Stringer) netip.Addr {
	if socket, ok := address.(interface{ AddrPort() netip.AddrPort }); ok {
		return socket.AddrPort().Addr().Unmap()
	}
	return netip.Addr{}
}

// SetLocal says whether the following requests come from the node's own machine. In a new session, they do not.
func (v *Session) SetLocal(isLocal bool) { v.isLocal = isLocal }

// IsLocal returns the value that was last passed to [Session.SetLocal].
func (v *Session) IsLocal() bool { return v.isLocal }

func (v *Session) needsToken(t Table) bool {
	p := t.Policy(v.gate.cfg.Open)
	return p == Closed || p == LocalOnly && !v.isLocal
}

// NeedsToken reports whether the node knows that the client needs a token. A node that has neither synchronized its table nor stored
// a mode does not know that, because it may be joining an open cluster.
func (v *Session) NeedsToken() bool {
	t, state := v.gate.cfg.Table()
	return t.AuthRequired() || state == Synced && v.needsToken(t)
}

// AllowsAll reports whether the client may make requests that need the given role without a token. That is so only if the policy
// exempts the client, and the node is sure that its copy of the table is current.
func (v *Session) AllowsAll(needs Role) bool {
	t, state := v.gate.cfg.Table()
	return needs != Link && !v.needsToken(t) && (state == Synced || state == Standalone && (needs == Any || needs == Metrics))
}

// LocalOnlyAdvice explains the policy [LocalOnly] to a client that it has refused.
const LocalOnlyAdvice = "without a token, this node serves only its own machine, which excludes proxies and a container's published " +
	"ports. On the node, run starling token create --role write for a token, and starling ca for the CA certificate. " +
	"To give everyone full access instead, run starling access open. These commands need --secret-file with the cluster secret, " +
	"which a node with default settings keeps in starling-data/secret"
