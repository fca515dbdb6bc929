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

// openGate makes the gate at which the ports of this node ask who comes.
func (n *Node) openGate() {
	n.gate = access.NewGate(access.Config{
		Table: n.hasAccess,
		Admin: n.isAdmin,
		Now:   time.Now,
	})
	n.audit = audit.New(n.log)
	n.serving.Go(n.awaitWord)
}

// adminTokens are those of the secrets that the node knows.
type adminTokens struct {
	secret.Admins

	of *secret.Set
}

// isAdmin reports whether a token derives from a secret of the cluster.
func (n *Node) isAdmin(token string) bool {
	known, admins := n.known.ordered.Load(), n.admins.Load()
	if admins == nil || admins.of != known {
		admins = &adminTokens{known.Admins(), known}
		n.admins.Store(admins)
	}
	return admins.Has(token)
}

// warnOpen names the addresses at which an open cluster lets other machines do everything.
func (n *Node) warnOpen() {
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

func accessOf(g *access.Gate) string {
	if g.Closed() {
		return "closed"
	}
	return "open"
}

// The table of access tokens that a node has stored may be old: it may have a token that was
// revoked while the node was away, or say that a closed cluster is open. So the node goes by
// its table only once members have told what they know, or if there is no member to tell.

// word is what a node that has started knows of the others, and for how long it has waited.
type word struct {
	core.TableStatus

	waited time.Duration
}

// goesBy reports whether a node for whose start too few members vouch may go by what it
// knows. Who seems to be alive, and does not tell, may be out of reach: it is waited for, but
// not for ever.
func (w word) goesBy(patience time.Duration) bool {
	const longest = 3
	return w.Known && w.waited >= patience && (w.Synced || !w.OthersAlive || w.waited >= longest*patience)
}

// hasAccess returns who has access, as far as this node has heard.
func (n *Node) hasAccess() (access.Table, access.Hearing) {
	heard := access.Unheard
	switch {
	case n.heard.Load(), n.TakesPart():
		heard = access.Heard
	case n.Views().Current().Newest() == nil:
		heard = access.Apart
	case n.alone.Load():
		heard = access.Heard
	}
	return n.AccessTable(), heard // in this order: what was told is in the table
}

// wordPoll is how often a node that starts looks whether it has heard.
const wordPoll = 50 * time.Millisecond

// awaitWord has the node go by what it knows if nobody tells more, until members have told
// what they know.
func (n *Node) awaitWord() {
	began := time.Now()
	for !n.TakesPart() {
		if n.Views().Current().Newest() == nil { // there is nobody yet who would know
			began = time.Now()
		}
		w := word{waited: time.Since(began), TableStatus: n.TableStatus()}
		if goes := w.goesBy(n.cfg.Repairs.Patience); goes != n.alone.Load() {
			n.alone.Store(goes)
			if goes {
				n.log.Warn("too few other nodes are there to tell who has access: this one goes by what it knew before it was away",
					zap.String("access", accessOf(n.gate)))
			}
		}
		if deadline.Sleep(n.running, wordPoll) != nil {
			return
		}
	}
	n.heard.Store(true)
	n.alone.Store(false)
}

// hearing says whether this node knows who has access, and whether that is old.
func (i inspector) hearing() (what string, old bool) {
	switch {
	case i.heard.Load():
		return accessOf(i.gate), false
	case i.alone.Load():
		return accessOf(i.gate) + ", as this node knew before it was away: too few others are there to tell", true
	}
	return "this node waits for the others to tell who has access", false
}
