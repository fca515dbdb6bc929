package core

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/broadcast"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/internal/tablesync/syncer"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// OldestRelease returns the oldest release in the cluster. It is the gate for every feature that the previous release
// would misunderstand:
//
//	if c.OldestRelease() >= release.V09 { ... }
//
// It never waits for the disk or the network, and takes no lock unless the cluster has changed. Members, joining nodes
// and live non-members all count. A member that is down counts with the release that it last ran, or as
// [release.Previous] if no node knows that.
//
// The result falls again when a node is rolled back or an old one joins, before this node exchanges any request with it.
// So call it for each use, and let a request that has already passed it fail safely at an old node. A feature whose
// stored data an old node would misread must also raise the store's schema, which prevents a rollback.
func (c *Core) OldestRelease() release.Number {
	v, r := c.pendingLayouts.PendingView(), &c.releases
	if known := r.oldest.Load(); known != nil && known.view == v.Digest() {
		return known.release
	}
	if v.Newest() == nil {
		return release.Previous
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	oldest := r.table.FindOldest(c.listOtherMembers(v))
	r.oldest.Store(&oldestInView{view: v.Digest(), release: oldest})
	return oldest
}

// ReleaseOf returns the release that a node last ran, or 0 if that is unknown.
func (c *Core) ReleaseOf(id kv.NodeID) release.Number {
	if id == c.id {
		return release.Current
	}
	return c.releases.currentTable()[id].Release
}

// NoteRelease records the release of a peer. The transport must call it during each handshake. It does not block.
func (c *Core) NoteRelease(h transport.Hello) {
	c.pubsub.routes.Revoke(h.Node) // the peer may be a new process, which does not know what the last one promised
	c.sessions.NoteHandshake(h.Node)
	c.releases.changeTable(func(t release.Table) release.Table {
		return t.With(h.Node, release.Entry{Release: h.Release, Generation: h.Generation, Start: h.Start, Direct: true})
	})
}

// knownReleases holds what this node knows about the releases of the others.
type knownReleases struct {
	oldest  atomic.Pointer[oldestInView] // nil after a change of the table; written only under mu
	changed chan struct{}
	stored  []byte // the encoded table on disk; only storeReleases changes it

	mu    sync.Mutex
	table release.Table
}

// oldestInView is the result of [Core.OldestRelease] for the view with the given digest.
type oldestInView struct {
	view    uint64
	release release.Number
}

func (r *knownReleases) currentTable() release.Table {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.table
}

func (r *knownReleases) changeTable(change func(release.Table) release.Table) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if next := change(r.table); !maps.Equal(next, r.table) {
		r.table = next
		r.oldest.Store(nil)
		notify.Set(r.changed)
	}
}

func (c *Core) listOtherMembers(v ring.View) []kv.NodeID {
	return slices.DeleteFunc(broadcast.MemberIDs(v), func(id kv.NodeID) bool { return id == c.id })
}

// loadReleases reads the stored table. An unreadable one does not stop the node, which can learn the releases again.
func (c *Core) loadReleases() {
	r := &c.releases
	r.changed = make(chan struct{}, 1)
	var err error
	if r.stored, err = c.store.GetMeta(metadataReleases); err == nil && len(r.stored) > 0 {
		r.table, err = release.DecodeTable(r.stored)
	}
	if err != nil {
		c.world.Log.Warn("could not read the stored releases of the other nodes; learning them again", zap.Error(err))
	}
}

// releasesStoreDelay lets the handshakes of a starting node share one write. It also keeps that write from racing with the
// first request after a handshake, which a simulation could not replay.
const releasesStoreDelay = 7 * time.Millisecond

// maintainReleases keeps the table complete and stored, until ctx is done. It does the same work whichever event wakes it,
// because select chooses at random, and a simulation must be repeatable.
func (c *Core) maintainReleases(ctx context.Context) {
	for turn, due := 0, time.Now().Add(syncer.PollInterval); ; {
		select {
		case <-ctx.Done():
			return
		case <-c.releases.changed:
		case <-time.After(time.Until(due)):
		}
		_ = deadline.Sleep(ctx, releasesStoreDelay) // a node that is stopping stores the change too
		select {
		case <-c.releases.changed: // the write below includes this change
		default:
		}
		c.storeReleases() //nolint:contextcheck // the store always completes a write, or fails it
		if !time.Now().Before(due) {
			turn++
			c.forgetDepartedReleases()
			c.fetchMissingReleases(ctx, turn)
			due = time.Now().Add(syncer.PollInterval)
		}
	}
}

func (c *Core) storeReleases() {
	encoded := c.releases.currentTable().Append(nil)
	if bytes.Equal(encoded, c.releases.stored) {
		return
	}
	if err := c.UpdateMetadata(metadataReleases, func([]byte) ([]byte, error) { return encoded, nil }); err != nil {
		c.world.Log.Debug("could not store the releases of the other nodes; retrying", zap.Error(err))
		return
	}
	c.releases.stored = encoded
}

// forgetDepartedReleases drops the nodes that are neither members nor running.
func (c *Core) forgetDepartedReleases() {
	v := c.pendingLayouts.PendingView()
	for id, e := range c.releases.currentTable() {
		if _, isMember := v.Member(id); isMember || c.isRunning(id) {
			continue
		}
		c.releases.changeTable(func(t release.Table) release.Table {
			if t[id] == e { // otherwise the node has just returned
				t = maps.Clone(t)
				delete(t, id)
			}
			return t
		})
	}
}

// isRunning reports whether a node is alive or has a connection, on which it can send requests without a new handshake.
func (c *Core) isRunning(id kv.NodeID) bool {
	inbound, ok := c.transport.(interface{ HasInbound(from kv.NodeID) bool })
	return c.discovery.Alive(id) || c.client.Connected(id) || (ok && inbound.HasInbound(id))
}

// releasesTimeout limits a request for another node's table of releases.
const releasesTimeout = 5 * time.Second

// fetchMissingReleases asks one member for its table if the gate is closed by a member that this process has not met.
// Otherwise a node that joins while a member is down could use no new feature until that member returned.
func (c *Core) fetchMissingReleases(ctx context.Context, turn int) {
	others, known := c.listOtherMembers(c.pendingLayouts.PendingView()), c.releases.currentTable()
	if !slices.ContainsFunc(others, func(id kv.NodeID) bool { return !known[id].Direct && known[id].Release < release.Current }) {
		return
	}
	sources := slices.DeleteFunc(slices.Clone(others), func(id kv.NodeID) bool {
		return !c.discovery.Alive(id) || (known[id].Direct && known[id].Release < release.Previous)
	})
	if len(sources) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, releasesTimeout)
	defer cancel()
	if reported, err := c.client.FetchReleases(ctx, sources[turn%len(sources)]); err == nil {
		c.releases.changeTable(func(t release.Table) release.Table { return t.Merge(reported, others) })
	}
}

// checkNoSkippedRelease returns an error while the members run three releases. This node refuses the oldest, but those
// can form quorums with the ones in between, under rules that this node no longer allows for. Linearizable buckets,
// sessions and bucket properties would then lose their guarantees.
func (c *Core) checkNoSkippedRelease() error {
	if c.OldestRelease() >= release.Previous {
		return nil
	}
	members := broadcast.MemberIDs(c.pendingLayouts.PendingView())
	if !slices.ContainsFunc(members, func(id kv.NodeID) bool { return c.ReleaseOf(id) == release.Previous }) {
		return nil
	}
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: fmt.Sprintf("a member runs a release before %v: %s", release.Previous, release.DescribeUpgradePath()),
	}
}
