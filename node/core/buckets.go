package core

import (
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
)

// bucketAdmin are the properties of buckets. It implements [api.Buckets].
type bucketAdmin struct{ tableSyncer[bucket.Table] }

func newBucketAdmin(c *Core) bucketAdmin {
	return bucketAdmin{tableSyncer[bucket.Table]{Core: c, name: "properties of buckets", table: c.bucketTable, send: c.client.TellBuckets}}
}

// lookUpBucket returns what is known of a bucket. A node that has just come to the cluster takes
// no requests before it has heard from the others, which may know what it does not. Nor does
// one that has just started and would give and judge ends by a wrong clock.
func (c *Core) lookUpBucket(name string) (bucket.Entry, error) {
	if !c.knowsTables() {
		return bucket.Entry{}, &kv.Error{
			Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
			Message: "this node is new and has not heard yet which properties buckets have: ask another, or try again in a moment",
		}
	}
	if !c.world.Clock.Runs() {
		return bucket.Entry{}, errClockNotSynced
	}
	e, known := c.bucketTable.Current().Get(name)
	if !known && kv.HasSlots(name) { // only its creation checks that all members can store it
		return e, &kv.Error{
			Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
			Message: "this node does not know bucket " + name + ": create it with starling bucket set " + name + " --home",
		}
	}
	return e, nil
}

// homedBuckets are those whose keys have homes. It implements [replica.Homed].
type homedBuckets struct{ *Core }

// Homed implements [replica.Homed].
func (b homedBuckets) Homed(name string) bool {
	e, _ := b.bucketTable.Current().Get(name)
	return e.Homed
}

// NoteHomed implements [replica.Homed].
func (b homedBuckets) NoteHomed(name string) error {
	return b.bucketTable.Change(func(t bucket.Table) (bucket.Table, error) { return t.Home(name), nil })
}

// Buckets returns what this node knows of the properties of buckets.
func (c *Core) Buckets() bucket.Table { return c.bucketTable.Current() }

// PutBucket creates a bucket, or changes its properties: see [api.Buckets].
func (c *Core) PutBucket(ctx context.Context, name string, change bucket.Change) (unreached []string, err error) {
	return newBucketAdmin(c).Put(ctx, name, change)
}

// Put implements [api.Buckets].
func (b bucketAdmin) Put(ctx context.Context, name string, c bucket.Change) (unreached []string, err error) {
	c.Default = b.opts.Defaults.N
	if e, _ := b.bucketTable.Current().Get(name); c.Home || e.Homed {
		if err := b.opts.Defaults.CheckHome(c.Properties); err != nil {
			return nil, err
		}
		if err := b.requireCapability(ctx, b.schemaCapability(kv.SchemaHomes, "buckets with homes")); err != nil {
			return nil, err
		}
	}
	if kv.HasSlots(name) {
		if err := b.allowSlots(ctx); err != nil {
			return nil, err
		}
	}
	return b.updateTable(ctx, func(t bucket.Table) (bucket.Table, error) { return t.Put(name, c, b.id, b.world.Now()) })
}

// Delete implements [api.Buckets].
func (b bucketAdmin) Delete(ctx context.Context, name string, keepKeys bool) (unreached []string, err error) {
	if !keepKeys {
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

// Pending implements [api.Buckets].
func (b bucketAdmin) Pending(e bucket.Entry) (names []string) {
	if len(e.Uses) < 2 {
		return nil
	}
	for _, m := range b.pendingLayouts.Ahead().Members() {
		if !slices.Contains(e.Migrated, m.ID) {
			names = append(names, m.Name)
		}
	}
	slices.Sort(names)
	return names
}

// updateTable makes a change that goes on behind all that others know, and tells them.
func (b bucketAdmin) updateTable(ctx context.Context, fn func(bucket.Table) (bucket.Table, error)) (unreached []string, err error) {
	_, err = b.syncBeforeUpdate(ctx)
	if err == nil {
		err = b.table.Change(fn)
	}
	if err != nil {
		return nil, err
	}
	return b.syncAll(ctx).failed, nil
}

// BucketAdmin returns the operations that create, change and delete buckets. It must be called after Connect.
func (c *Core) BucketAdmin() admin.Buckets { return newBucketAdmin(c) }

// isLastWriteWins reports whether a bucket shows the latest value alone.
func (c *Core) isLastWriteWins(name string) bool {
	b, ok := c.bucketTable.Current().Get(name)
	return ok && b.Policy() == bucket.LWW
}
