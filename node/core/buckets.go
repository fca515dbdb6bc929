package core

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/internal/tablesync/syncer"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
)

// bucketAdmin creates, changes and deletes buckets. It implements [admin.Buckets].
type bucketAdmin struct {
	*Core
	syncer.Syncer[bucket.Table]
}

func newBucketAdmin(c *Core) bucketAdmin {
	return bucketAdmin{c, syncer.Syncer[bucket.Table]{
		Cluster: protocolAdapter{c}, Name: "bucket properties", Local: c.bucketTable, Send: c.client.SyncBuckets, Log: c.world.Log,
	}}
}

// lookUpBucket returns the properties of a bucket. It fails with a retryable error in two cases: a new node
// has not received the bucket table yet, or a starting node has not synchronized its clock and would get
// expiry times wrong.
func (c *Core) lookUpBucket(name string) (bucket.Entry, error) {
	if !c.knowsTables() {
		return bucket.Entry{}, &kv.Error{
			Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
			Message: "this node is new and has not received the bucket properties yet: use another node, or try again in a moment",
		}
	}
	if !c.world.Clock.Runs() {
		return bucket.Entry{}, errClockNotSynced
	}
	e, known := c.bucketTable.Current().Get(name)
	// Never create a bucket implicitly if its name ends in "~slot", which groups its keys like Redis
	// Cluster's hash slots. Such a bucket must be linearizable.
	if !known && kv.HasSlots(name) {
		return e, &kv.Error{
			Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
			Message: "this node does not know bucket " + name + ": create it with " + shell.Command("starling bucket set %s --home", name),
		}
	}
	if e.AwaitsChange() {
		return e, &kv.Error{
			Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
			Message: "this node has not received the new properties of bucket " + name + " yet: use another node, or try again in a moment",
		}
	}
	if e.HasHomes {
		return e, c.checkNoSkippedRelease()
	}
	return e, nil
}

func (c *Core) findLinkMode(name string) bucket.LinkMode { return c.Buckets().FindLinkMode(name) }

// checkClock returns an error until this node's clock is synchronized. Before that, a request for a counter, a
// collection or an expiry may have computed a wrong expiry time.
func (c *Core) checkClock() error {
	if !c.world.Clock.Runs() {
		return errClockNotSynced
	}
	return nil
}

// homedBuckets tells the replica which buckets are linearizable, that is, have a home node that orders the
// writes of each key. It implements [replica.Homed].
type homedBuckets struct{ *Core }

// HasHomes reports whether the bucket is linearizable: each key has a home, the one replica that orders its
// writes.
func (b homedBuckets) HasHomes(name string) bool {
	e, _ := b.bucketTable.Current().Get(name)
	return e.HasHomes
}

// EnableHomes marks the bucket as linearizable in the bucket table, so that one replica (the home) orders
// each key's writes.
func (b homedBuckets) EnableHomes(name string) error {
	defer b.migrator.Wake()
	return b.bucketTable.Change(func(t bucket.Table) (bucket.Table, error) {
		return b.markLeaderless(t, t.EnableHomes(name), name, false), nil
	})
}

// mayHaveWeakWrites reports whether a bucket has no homes, and may hold acknowledged writes that a majority of its replicas lack.
func (c *Core) mayHaveWeakWrites(t bucket.Table, name string) bool {
	e, _ := t.Get(name)
	return !e.HasHomes && (!e.IsReserved(name) || c.smallN.HasBucket(name)) // release 0.8 accepted any write in a reserved bucket
}

// markLeaderless returns next, with [bucket.Table.MarkLeaderless] applied if the step from old turns homes on and needs the mark.
func (c *Core) markLeaderless(old, next bucket.Table, name string, hasChange bool) bucket.Table {
	if e, _ := next.Get(name); e.HasHomes && c.mayHaveWeakWrites(old, name) && c.OldestRelease() >= release.V09 {
		return next.MarkLeaderless(name, hasChange)
	}
	return next
}

// Buckets returns the node's current table of buckets and their properties.
func (c *Core) Buckets() bucket.Table { return c.bucketTable.Current() }

// MergeBucketTable merges t into the node's bucket table, and returns once the result is durable.
func (c *Core) MergeBucketTable(t bucket.Table) error { return c.bucketTable.Learn(t) }

// PutBucket creates a bucket or changes its properties. It returns the names of the nodes that have not
// received the change.
func (c *Core) PutBucket(ctx context.Context, name string, change bucket.Change) (unreached []string, err error) {
	return newBucketAdmin(c).Put(ctx, name, change)
}

// Put creates a bucket or changes its properties.
func (b bucketAdmin) Put(ctx context.Context, name string, c bucket.Change) (unreached []string, err error) {
	c.DefaultN = b.opts.Defaults.N
	if e, _ := b.bucketTable.Current().Get(name); c.Home || e.HasHomes {
		if err := b.opts.Defaults.CheckHome(c.Properties); err != nil {
			return nil, err
		}
	}
	if err := b.checkMembers(ctx, name, c); err != nil {
		return nil, err
	}
	unreached, err = b.updateTable(ctx, func(t bucket.Table) (bucket.Table, error) {
		if err := b.checkSupport(t, name, c); err != nil {
			return t, err
		}
		next, err := t.Put(name, c, b.id, b.world.Now())
		return b.markLeaderless(t, next, name, true), err
	})
	if err == nil && len(unreached) == 0 && c.AwaitMigration {
		b.migrator.AwaitHomes(ctx, name)
	}
	return unreached, err
}

// checkMembers refuses to turn homes on unless they can read every acknowledged write. It also refuses to create a reserved
// bucket without homes while a member is unreachable, because that member may be creating it with homes.
func (b bucketAdmin) checkMembers(ctx context.Context, name string, c bucket.Change) error {
	needsAll := func() bool {
		if c.Home {
			return b.mayHaveWeakWrites(b.Buckets(), name)
		}
		e, _ := b.Buckets().Get(name)
		return e.IsReserved(name)
	}
	if err := b.checkJoined(); err != nil || !needsAll() {
		return err
	}
	err := b.migrator.CheckMembers(ctx, name)
	switch {
	case err == nil || !needsAll(): // the check has merged the other members' tables
		return nil
	case c.Home:
		return fmt.Errorf("%w: turning homes on could discard acknowledged writes, because %w", bucket.ErrRefused, err)
	}
	return fmt.Errorf("%w: a Redis client of another member could be creating it with homes, and %w", bucket.ErrRefused, err)
}

// checkSupport refuses properties that the releases or zones of the members do not allow.
func (b bucketAdmin) checkSupport(t bucket.Table, name string, c bucket.Change) error {
	if err := b.checkNoSkippedRelease(); err != nil {
		return err
	}
	v := b.pendingLayouts.PendingView()
	var zones []string
	for _, m := range v.Members() {
		if m.Zone != "" {
			zones = append(zones, m.Zone)
		}
	}
	slices.Sort(zones)
	return t.CheckHomeZone(name, c, slices.Compact(zones), func(hash uint64) uint16 { return uint16(v.Partition(hash)) })
}

// Delete removes a bucket from the table. Unless keepKeys is true, the bucket must exist and be empty.
func (b bucketAdmin) Delete(ctx context.Context, name string, keepKeys bool) (unreached []string, err error) {
	if !keepKeys {
		if err := b.Buckets().CheckFeatures(name, bucket.Deletion); err != nil { // before the advice to delete the keys
			return nil, err
		}
		if e, known := b.bucketTable.Current().Get(name); !known || e.Deleted {
			return nil, bucket.ErrUnknown
		}
		if err := b.coordinator.CheckEmpty(ctx, name); err != nil {
			return nil, err
		}
	}
	return b.updateTable(ctx, func(t bucket.Table) (bucket.Table, error) {
		return t.Delete(name, b.opts.Defaults.N, b.id, b.world.Now())
	})
}

// Pending returns the names of the members that have not finished migrating the bucket to its new replication
// factor.
func (b bucketAdmin) Pending(e bucket.Entry) (names []string) {
	if !e.IsMigrating() {
		return nil
	}
	for _, m := range b.pendingLayouts.PendingView().Members() {
		if !slices.Contains(e.Migrated, m.ID) {
			names = append(names, m.Name)
		}
	}
	slices.Sort(names)
	return names
}

// updateTable applies fn to the bucket table and sends the result to the other nodes. It first merges their
// tables, so that this update supersedes their earlier ones. It returns the names of the nodes that it could
// not reach.
func (b bucketAdmin) updateTable(ctx context.Context, fn func(bucket.Table) (bucket.Table, error)) (unreached []string, err error) {
	err = b.checkJoined()
	if err == nil {
		b.SyncAll(ctx)
		err = b.Local.Change(fn)
	}
	if err != nil {
		return nil, err
	}
	defer b.notifyChange()
	return b.SyncAll(ctx).Failed, nil
}

// notifyChange wakes the tasks that act on changes of the bucket table.
func (b bucketAdmin) notifyChange() {
	b.pledges.Wake()
	b.migrator.Wake()
	b.uniqueIndexes.Wake()
}

// Told merges another node's table. A change may give this node records that it has pledged to refuse.
func (b bucketAdmin) Told(m tablesync.Message[bucket.Table]) (tablesync.Message[bucket.Table], error) {
	if m.Table.Digest() != 0 {
		defer b.notifyChange()
	}
	return b.Syncer.Told(m)
}

// BucketAdmin returns the operations that create, change and delete buckets. It must be called after Connect.
func (c *Core) BucketAdmin() admin.Buckets { return newBucketAdmin(c) }

// isLastWriteWins reports whether a bucket resolves conflicts by last write wins, and not by keeping
// siblings.
func (c *Core) isLastWriteWins(name string) bool {
	b, ok := c.bucketTable.Current().Get(name)
	return ok && b.Policy() == bucket.LWW
}
