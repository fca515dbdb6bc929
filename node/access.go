package node

import (
	"net"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/node/core"
)

// initAccessGate makes the gate at which the ports of this node ask who comes.
func (n *Node) initAccessGate() {
	n.gate = access.NewGate(access.Config{
		Table: n.currentAccess,
		Admin: n.isAdmin,
		Now:   time.Now,
	})
	n.audit = audit.New(n.log)
	n.serving.Go(n.awaitAccessSync)
}

// adminTokens are those of the secrets that the node knows.
type adminTokens struct {
	secret.Admins

	secrets *secret.Set
}

// isAdmin reports whether a token derives from a secret of the cluster.
func (n *Node) isAdmin(token string) bool {
	known, admins := n.secrets.ordered.Load(), n.admins.Load()
	if admins == nil || admins.secrets != known {
		admins = &adminTokens{known.Admins(), known}
		n.admins.Store(admins)
	}
	return admins.Has(token)
}

// warnIfUnauthenticated names the addresses at which an open cluster lets other machines do everything.
func (n *Node) warnIfUnauthenticated() {
	if n.gate.Closed() {
		return
	}
	for _, l := range []net.Listener{n.listeners.client, n.listeners.admin} {
		if at, ok := l.Addr().(*net.TCPAddr); ok && !at.IP.IsLoopback() {
			n.log.Warn("whoever reaches this address can read and change everything: starling access close has the cluster ask for "+
				"access tokens", zap.Stringer("address", at))
		}
	}
}

func accessMode(g *access.Gate) string {
	if g.Closed() {
		return "closed"
	}
	return "open"
}

// The table of access tokens that a node has stored may be old: it may have a token that was
// revoked while the node was away, or say that a closed cluster is open. So the node goes by
// its table only once members have told what they know, or if there is no member to tell.

// accessWait is what a node that has started knows of the others, and for how long it has waited.
type accessWait struct {
	core.TableStatus

	waited time.Duration
}

// mayUseStoredTable reports whether a node for whose start too few members vouch may go by what it
// knows. Who seems to be alive, and does not tell, may be out of reach: it is waited for, but
// not for ever.
func (w accessWait) mayUseStoredTable(timeout time.Duration) bool {
	const longest = 3
	return w.Known && w.waited >= timeout && (w.Synced || !w.OthersAlive || w.waited >= longest*timeout)
}

// currentAccess returns who has access, as far as this node has heard.
func (n *Node) currentAccess() (access.Table, access.Hearing) {
	state := access.Unheard
	switch {
	case n.accessSynced.Load(), n.TakesPart():
		state = access.Heard
	case n.Views().Current().Newest() == nil:
		state = access.Apart
	case n.usesStoredAccess.Load():
		state = access.Heard
	}
	return n.AccessTable(), state // in this order: what was told is in the table
}

// accessPollInterval is how often a node that starts looks whether it has heard.
const accessPollInterval = 50 * time.Millisecond

// awaitAccessSync has the node go by what it knows if nobody tells more, until members have told
// what they know.
func (n *Node) awaitAccessSync() {
	began := time.Now()
	for !n.TakesPart() {
		if n.Views().Current().Newest() == nil { // there is nobody yet who would know
			began = time.Now()
		}
		w := accessWait{waited: time.Since(began), TableStatus: n.TableStatus()}
		if useStored := w.mayUseStoredTable(n.cfg.Repairs.Patience); useStored != n.usesStoredAccess.Load() {
			n.usesStoredAccess.Store(useStored)
			if useStored {
				n.log.Warn("too few other nodes are there to tell who has access: this one goes by what it knew before it was away",
					zap.String("access", accessMode(n.gate)))
			}
		}
		if deadline.Sleep(n.running, accessPollInterval) != nil {
			return
		}
	}
	n.accessSynced.Store(true)
	n.usesStoredAccess.Store(false)
}

// describeAccess says whether this node knows who has access, and whether that is old.
func (i inspector) describeAccess() (detail string, stale bool) {
	switch {
	case i.accessSynced.Load():
		return accessMode(i.gate), false
	case i.usesStoredAccess.Load():
		return accessMode(i.gate) + ", as this node knew before it was away: too few others are there to tell", true
	}
	return "this node waits for the others to tell who has access", false
}
