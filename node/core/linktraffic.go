package core

import (
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// initLinks creates the sender and receiver of links. The peer client must already exist.
func (c *Core) initLinks() {
	c.links = link.NewService(link.Config{
		Self: c.id, Store: linkStore{c.store, c}, Replica: c.replica, Members: c.client, Transport: c.world.Links, Clock: c.world.Clock,
		Log: c.world.Log.Named("link"), DefaultN: c.opts.Defaults.N, Buckets: c.Buckets, View: c.views.Current,
		ListMembers: func() []kv.NodeID { return memberIDs(c.pendingLayouts.ActiveView()) },
		IsAlive:     c.discovery.Alive, IsBusy: c.IsBusy, UnsealToken: c.UnsealLinkToken, Addresses: c.world.LinkAddresses,
		IsReady:   func() bool { return c.Registered() && c.world.Clock.Runs() && c.views.Current().Newest() != nil },
		CheckLoss: func(name string) error { return c.linkSetup.CheckLoss(name) }, MeasureStranded: c.measureStranded,
		Changed: c.linksDue, StoreHint: c.repairs.ReportMissed, Random: forkRandom(func() uint64 { return c.ledger.Start().Nonce }),
	})
}

// measureStranded returns the age of the oldest fallback record for a node that has a partition without any live replica.
// Fallback nodes do not send to peers, so no position covers such a record. It may belong to another bucket.
func (c *Core) measureStranded(name string) (age time.Duration) {
	e, _ := c.Buckets().Get(name)
	view, n := c.views.Current(), e.NOrDefault(c.opts.Defaults.N)
	for _, b := range c.repairs.replayer.Stats().Backlogs {
		for p := 0; p < view.Partitions() && !b.Fallback.Oldest.IsZero(); p++ {
			if owners := view.Owners(ring.Partition(p), n); slices.Contains(owners, b.Target) && !slices.ContainsFunc(owners, c.discovery.Alive) {
				age = max(age, c.world.Now().Sub(b.Fallback.Oldest))
				break
			}
		}
	}
	return age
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
	defer notify.Set(j.updated)
	return j.metadataEntry.Update(fn)
}
