package core

import (
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/base/broadcast"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// initLinks creates the sender and receiver of links. The peer client must already exist.
func (c *Core) initLinks() {
	c.links = link.NewService(link.Config{
		Self: c.id, Store: linkStore{c.store, c}, Replica: c.replica, Members: c.client, Transport: c.world.Links, Clock: c.world.Clock,
		Log: c.world.Log.Named("link"), DefaultN: c.opts.Defaults.N, Buckets: c.Buckets, View: c.views.Current,
		ListMembers: func() []kv.NodeID { return broadcast.MemberIDs(c.pendingLayouts.ActiveView()) },
		IsAlive:     c.discovery.Alive, Budget: c.world.Budget, UnsealToken: c.UnsealLinkToken, Addresses: c.listReportedAddresses,
		IsReady:   func() bool { return c.Registered() && c.world.Clock.Runs() && c.views.Current().Newest() != nil },
		CheckLoss: func(name string) error { return c.linkSetup.CheckLoss(name) }, MeasureStranded: c.measureStranded,
		Changed: c.linksDue, StoreHint: c.repairs.ReportMissed, Random: forkRandom(func() uint64 { return c.ledger.Start().Nonce }),
		Incarnation: func() uint64 { return c.ledger.Start().Nonce + c.ledger.CountLosses() }, OnResume: c.opts.Turn,
		ChangeBuckets: setupAdapter{c}.ChangeTable,
	})
}

// listReportedAddresses includes the nodes that wait to join. A small cluster can replace all its members between two heartbeats.
func (c *Core) listReportedAddresses() (all []string) {
	for _, list := range []func() []string{c.world.LinkAddresses, c.world.WaitingAddresses} {
		if list != nil {
			all = append(all, list()...)
		}
	}
	return all
}

// measureStranded reports whether this node has fallback records that the replicas may lack, and their age if it is known.
// Fallback nodes do not send to peers, so no position covers such a record. It may belong to another bucket.
func (c *Core) measureStranded(name string) (age time.Duration, isStranded bool) {
	if len(c.store.FallbackTargets()) == 0 {
		return 0, false
	}
	e, _ := c.Buckets().Get(name)
	targets, err := c.store.HintTargets() // the backlogs are counted only after each pass of the handoff
	targets = slices.DeleteFunc(targets, func(id kv.NodeID) bool { return c.isOutageCovered(id, e.NOrDefault(c.opts.Defaults.N)) })
	for _, b := range c.repairs.replayer.Stats().Backlogs {
		if !b.Fallback.Oldest.IsZero() && slices.Contains(targets, b.Target) {
			age = max(age, c.world.Now().Sub(b.Fallback.Oldest))
		}
	}
	return age, err != nil || len(targets) > 0
}

// isOutageCovered reports whether a member is down while each of its partitions has a live replica. Such an outage must not
// show as lag. A wait for the link fails anyway while a member is down.
func (c *Core) isOutageCovered(id kv.NodeID, n int) bool {
	if c.discovery.Alive(id) || !slices.Contains(broadcast.MemberIDs(c.pendingLayouts.ActiveView()), id) {
		return false
	}
	view := c.views.Current()
	for p := range view.Partitions() {
		if owners := view.Owners(ring.Partition(p), n); slices.Contains(owners, id) && !slices.ContainsFunc(owners, c.discovery.Alive) {
			return false
		}
	}
	return true
}

// ServeLink serves a call from another cluster. id is the link of the caller's token, which [Core.CheckLinkToken] has accepted.
func (c *Core) ServeLink(ctx context.Context, id bucket.LinkID, name string, method link.Method, body []byte) ([]byte, error) {
	return c.links.Serve(ctx, id, name, method, body)
}

// LinkStatus describes this node's part in each active link, sorted by bucket. It must be called after Connect.
func (c *Core) LinkStatus() []link.Status { return c.links.Status() }

// ReleasedPosition returns the sequence number up to which garbage collection may remove this node's records of a linked
// bucket. It is the minimum over the bucket's links, and 0 until each of them has released a position. It does not block.
func (c *Core) ReleasedPosition(name string, partition uint16) kv.Moment {
	return c.links.ReleasedPosition(name, partition)
}

// notifyingJournal signals each update of a table, whichever way it has arrived.
type notifyingJournal struct {
	metadataEntry

	updated chan struct{}
}

// Update implements [membership.Journal].
func (j notifyingJournal) Update(fn func(old []byte) ([]byte, error)) error {
	defer j.store.SyncIndexes()
	defer notify.Set(j.updated)
	return j.metadataEntry.Update(fn)
}
