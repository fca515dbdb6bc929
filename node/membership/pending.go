package membership

import (
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// PendingLayouts durably stores the topology changes that a node's [Views] do not reflect yet: the proposed
// next layout, and the ids of permanently removed nodes. It is safe for concurrent use.
type PendingLayouts struct {
	journal Journal // stores the pending changes; Views stores the active ring layouts in another journal
	views   *Views

	current atomic.Pointer[ring.Prospect] // latest pending changes, possibly not yet on disk; written only inside Journal.Update
	durable atomic.Pointer[ring.Prospect] // pending topology changes that are on disk; may lag behind p.current

	pendingCache, antiEntropyCache, activeCache viewCache

	mu        sync.Mutex // serializes writes to the field durable, and guards listeners
	listeners []func()
}

// viewCache caches the most recent result of deriveView.
type viewCache struct{ last atomic.Pointer[cachedView] }

// cachedView is a set of ring layouts with the pending topology changes applied, along with the inputs from
// which it was computed.
type cachedView struct {
	baseDigest uint64 // digest of the ring layouts before the pending changes were applied
	pending    *ring.Prospect
	view       ring.View
}

// deriveView returns the ring layouts v with the pending topology changes p applied. Removed nodes are always
// left out, and the proposed layout is added only if withProposal is set.
func (o *viewCache) deriveView(v ring.View, p *ring.Prospect, withProposal bool) ring.View {
	if last := o.last.Load(); last != nil && last.baseDigest == v.Digest() && last.pending == p {
		return last.view
	}
	known := *p
	if !withProposal {
		known = ring.Prospect{Gone: p.Gone}
	}
	next := &cachedView{baseDigest: v.Digest(), pending: p, view: v.Ahead(known)}
	o.last.Store(next)
	return next.view
}

// OpenPendingLayouts loads the pending topology changes from journal.
func OpenPendingLayouts(journal Journal, views *Views) (*PendingLayouts, error) {
	stored, err := journal.Load()
	if err != nil {
		return nil, fmt.Errorf("load the pending layout changes: %w", err)
	}
	var p ring.Prospect
	if len(stored) > 0 {
		if p, err = ring.DecodeProspect(stored); err != nil {
			return nil, fmt.Errorf("the stored pending layout changes are damaged (%w): %s", err, kv.KeepDirectory)
		}
	}
	ps := &PendingLayouts{journal: journal, views: views}
	ps.current.Store(&p)
	ps.durable.Store(&p)
	return ps, nil
}

// Current returns the pending topology changes. It omits a proposed ring layout that has since become active
// or was withdrawn.
func (p *PendingLayouts) Current() ring.Prospect { return p.current.Load().Under(p.views.Current()) }

// Durable is like [PendingLayouts.Current], but returns only the changes that would survive a crash.
func (p *PendingLayouts) Durable() ring.Prospect { return p.durable.Load().Under(p.views.Durable()) }

// IsGone reports whether id has been permanently removed from the cluster. It uses only durable state, so a
// true result never reverts.
func (p *PendingLayouts) IsGone(id kv.NodeID) bool { return p.durable.Load().IsGone(id) }

// IsForeign reports whether the given ring layouts were created by nodes that have been removed from the
// cluster, and exclude this node (self). Such layouts must be rejected. See [ring.Prospect].
func (p *PendingLayouts) IsForeign(in ring.View, self kv.NodeID) bool {
	return p.current.Load().Foreign(p.views.Current(), in, self)
}

// RemovedBy returns the members that removed the given node from the cluster without a majority. It returns
// nil in every other case. See [ring.Prospect.RemovedBy].
func (p *PendingLayouts) RemovedBy(id kv.NodeID) []kv.NodeID { return p.durable.Load().RemovedBy(id) }

// PendingView returns the current ring layouts with the proposed layout added and the removed nodes left out.
// Repairs use it, so that new replicas receive their data before they count toward quorums.
func (p *PendingLayouts) PendingView() ring.View {
	return p.pendingCache.deriveView(p.views.Current(), p.current.Load(), true)
}

// ActiveView returns the current ring layouts without the removed nodes. It does not include the proposed
// layout.
func (p *PendingLayouts) ActiveView() ring.View {
	return p.activeCache.deriveView(p.views.Current(), p.current.Load(), false)
}

// AntiEntropyView returns the ring layouts that decide which nodes compare and copy each partition. They
// include a proposed layout, so that joining nodes receive their data, and omit removed nodes.
//
// Only layouts that are synced to disk are used. By then, all writes accepted under earlier layouts are
// committed, so the comparison includes those writes.
//
// While rebalancing is paused, the proposed layout is left out, so that no data is copied for it. A pause is
// ignored while the cluster is switching between two active layouts. That switch must finish, and the check
// for its completion needs the proposed layout.
func (p *PendingLayouts) AntiEntropyView() ring.View {
	view, known := p.views.Durable(), p.durable.Load()
	return p.antiEntropyCache.deriveView(view, known, !known.Paused() || len(view.Active()) > 1)
}

// OnChange registers f to be called after the pending changes are updated. f runs on the goroutine that
// called Learn, with no lock held.
func (p *PendingLayouts) OnChange(f func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.listeners = append(p.listeners, f)
}

// Learn merges pending topology changes from another node, and returns once they are durable. If they contain
// nothing new, it returns without writing. It returns a [*ring.ClusterError] if the proposed layout belongs
// to another cluster.
func (p *PendingLayouts) Learn(in ring.Prospect) error {
	if in.Proposed != nil {
		if err := p.views.bindCluster(in.Proposed.Cluster()); err != nil {
			return err
		}
	}
	if known := p.durable.Load().Under(p.views.Current()); known.Merge(in.Under(p.views.Current())).Equal(known) {
		return nil
	}
	var next ring.Prospect
	err := p.journal.Update(func([]byte) ([]byte, error) {
		next = p.Current().Merge(in.Under(p.views.Current()))
		p.current.Store(&next)
		return next.Append(nil), nil
	})
	if err != nil {
		return fmt.Errorf("store a pending layout change: %w", err)
	}
	p.mu.Lock()
	durable := p.durable.Load().Under(p.views.Current()).Merge(next)
	p.durable.Store(&durable)
	listeners := p.listeners
	p.mu.Unlock()
	for _, f := range listeners {
		f()
	}
	return nil
}
