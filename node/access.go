package node

import (
	"cmp"
	"context"
	"net"
	"net/netip"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/node/core"
)

// initAccessGate creates the audit log, and the gate that authenticates and authorizes requests on all ports
// of the node.
func (n *Node) initAccessGate() {
	n.gate = access.NewGate(access.Config{
		Table:          n.currentAccess,
		Admin:          func(token string) bool { return n.currentCredentials().admins.Has(token) },
		SigningKeys:    func() [][]byte { return n.currentCredentials().signingKeys },
		Now:            time.Now,
		CheckLinkToken: n.CheckLinkToken,
		Open:           n.cfg.Open,
		IsOwnAddress:   n.isOwnAddress,
	})
	n.audit = audit.New(cmp.Or(n.cfg.AuditLog, n.log))
	n.onClose(func() error {
		n.storeWriters.Wait()
		n.storeTokenUses()
		return nil
	})
}

// credentials caches the admin tokens and signing keys that derive from one set of cluster secrets.
type credentials struct {
	admins      secret.Admins
	signingKeys [][]byte
	secrets     *secret.Set
}

// currentCredentials returns the credentials of the node's current secrets.
func (n *Node) currentCredentials() *credentials {
	known, cached := n.secrets.ordered.Load(), n.credentials.Load()
	if cached == nil || cached.secrets != known {
		cached = &credentials{known.Admins(), known.SigningKeys(), known}
		n.credentials.Store(cached)
	}
	return cached
}

// listClientListeners returns the open ports other than those for peers and gossip.
func (n *Node) listClientListeners() []net.Listener {
	all := []net.Listener{n.listeners.client, n.listeners.admin, n.listeners.redis, n.listeners.sentinel}
	return slices.DeleteFunc(all, func(l net.Listener) bool { return l == nil })
}

// isOwnAddress reports whether the node advertises ip, or has bound a port for clients to it.
func (n *Node) isOwnAddress(ip netip.Addr) bool {
	return ip == n.cfg.advertiseIP.Unmap() || slices.ContainsFunc(n.listClientListeners(), func(l net.Listener) bool {
		at, ok := l.Addr().(*net.TCPAddr)
		return ok && at.AddrPort().Addr().Unmap() == ip
	})
}

// logRemoteAccess says how each port that other machines can reach treats them, unless the cluster is closed.
func (n *Node) logRemoteAccess() {
	for _, l := range n.listClientListeners() {
		at, ok := l.Addr().(*net.TCPAddr)
		switch policy := n.gate.Policy(); {
		case !ok || at.IP.IsLoopback():
		case policy == access.Open:
			n.log.Warn("authentication is off, so anyone who can reach this address can read and change all data: "+
				"run starling access close to require access tokens", zap.Stringer("address", at))
		case policy == access.LocalOnly:
			n.log.Info("clients on other machines need TLS and an access token: see starling token create", zap.Stringer("address", at))
		}
	}
}

func accessMode(g *access.Gate) string { return string(g.Policy()) }

// The access table (the access tokens, and whether authentication is on) on a node's disk may be out of date.
// It may contain a token that was revoked while the node was down, or say that authentication is off when it
// is now on. So a starting node uses its table only after it has synced with the members, or when no member
// is available.

// accessWait holds the state of a starting node that is waiting to get the current access tokens from the
// other members.
type accessWait struct {
	core.TableStatus

	waited time.Duration
}

// mayUseStoredTable reports whether a starting node may give up waiting for current access tokens from the
// other members, and use the tokens on its own disk. Normally it may after timeout. If other nodes seem alive
// but none has sent its tokens yet, it must wait three times as long.
func (w accessWait) mayUseStoredTable(timeout time.Duration) bool {
	const longest = 3
	return w.Known && w.waited >= timeout && (w.Synced || !w.OthersAlive || w.waited >= longest*timeout)
}

// currentAccess returns the table of access tokens, and whether the table is recent enough to be used.
func (n *Node) currentAccess() (access.Table, access.SyncState) {
	state := access.Unsynced
	switch {
	case n.accessSynced.Load(), n.IsAdmitted():
		state = access.Synced
	case n.Views().Current().Newest() == nil:
		state = access.Standalone
	case n.usesStoredAccess.Load():
		state = access.Synced
	}
	// The table must be read after state is determined. In the other order, a sync could finish in between,
	// and an outdated table would be reported as current.
	return n.AccessTable(), state
}

// accessPollInterval is how often a starting node checks whether it has received the current access tokens
// from the other members.
const accessPollInterval = 50 * time.Millisecond

// awaitAccessSync waits until the other members have acknowledged this node's start. The node fetches their
// access tokens as part of that handshake. If the wait gets too long, awaitAccessSync allows the node to use
// the tokens on its own disk, and keeps waiting.
func (n *Node) awaitAccessSync(ctx context.Context) {
	began := time.Now()
	for !n.IsAdmitted() {
		if n.Views().Current().Newest() == nil { // keep restarting the timeout until the node has found a cluster
			began = time.Now()
		}
		w := accessWait{waited: time.Since(began), TableStatus: n.TableStatus()}
		if useStored := w.mayUseStoredTable(n.cfg.Repairs.Patience); useStored != n.usesStoredAccess.Load() {
			n.usesStoredAccess.Store(useStored)
			if useStored {
				n.log.Warn("too few members are reachable to sync the access tokens: using the tokens stored before the restart",
					zap.String("access", accessMode(n.gate)))
			}
		}
		if deadline.Sleep(ctx, accessPollInterval) != nil {
			return
		}
	}
	n.accessSynced.Store(true)
	n.usesStoredAccess.Store(false)
}

// describeAccess returns the text of the health check "access", and whether the node is using access tokens
// that may be out of date.
func (i inspector) describeAccess() (detail string, stale bool) {
	switch {
	case i.accessSynced.Load():
		return accessMode(i.gate), false
	case i.usesStoredAccess.Load():
		return accessMode(i.gate) + ", as stored before the restart: too few members are reachable to sync the access tokens", true
	}
	return "waiting to sync the access tokens with the other members", false
}
