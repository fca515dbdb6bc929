package core

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// capability is something that a node must not rely on before every member can do it: a member
// of an earlier release would misread what it is sent. Once all members were found able, or one
// says that this was so, the node's disk remembers it, and earlier releases refuse that disk.
type capability struct {
	feature string // clients are refused this until then
	enabled func() bool
	// presumed says that the previous release has the ability too. An upgrade skips no release, so a member
	// that cannot be reached is able, and must not stop requests that a quorum could serve.
	presumed bool
	enable   func() error
	// query asks a member whether it is able, and whether its disk remembers that all are.
	query func(ctx context.Context, member kv.NodeID) (supported, enabled bool, err error)
}

// previousSchema is the latest schema that the previous release knows.
const previousSchema = kv.SchemaTimes

// schemaCapability is the ability to store what a schema stands for.
func (c *Core) schemaCapability(schema kv.Schema, feature string) capability {
	return capability{
		feature: feature, enabled: func() bool { return c.store.Takes(schema) }, enable: func() error { return c.store.Take(schema) },
		presumed: schema <= previousSchema,
		query: func(ctx context.Context, member kv.NodeID) (supported, enabled bool, err error) {
			return c.client.Takes(ctx, member, schema)
		},
	}
}

// allowItems returns nil if all members can store items.
func (c *Core) allowItems(ctx context.Context) error {
	if !c.world.Clock.Runs() { // the request may have given an end by it: while members are asked it may be set
		return errClockNotSynced
	}
	return c.requireCapability(ctx, c.schemaCapability(kv.SchemaItems, "counters, sets, hashes and ends"))
}

// allowLists returns nil if all members can store lists and streams.
func (c *Core) allowLists(ctx context.Context) error {
	a := c.schemaCapability(kv.SchemaLists, "lists and streams")
	if !a.enabled() && c.store.Takes(kv.SchemaHomes) { // the same release brought both: nobody needs to be asked
		return a.markEnabled()
	}
	return c.requireCapability(ctx, a)
}

// allowLarge returns nil if all members can store long names and very large steps. Otherwise the change is refused as
// too large, as release 0.3 refuses it, so that commands that can be split still are.
func (c *Core) allowLarge(ctx context.Context) error {
	if c.store.Takes(kv.SchemaLarge) {
		return nil
	}
	feature := fmt.Sprintf("members and field names above %d KiB, and changes of more than %d records,",
		kv.MaxItemBytes>>10, kv.MaxPendingWritesOld)
	err := c.requireCapability(ctx, c.schemaCapability(kv.SchemaLarge, feature))
	if refusal, ok := errors.AsType[*kv.Error](err); ok {
		return &kv.Error{Code: kv.CodeTooLarge, Outcome: kv.NotApplied, Message: refusal.Message, RetryAfter: refusal.RetryAfter}
	}
	return err
}

// HasOldMember reports whether a member says that it runs the previous release.
func (c *Core) HasOldMember(ctx context.Context) bool {
	a := c.schemaCapability(kv.SchemaLarge, "")
	return !a.enabled() && slices.ContainsFunc(c.pendingLayouts.Ahead().Members(), func(m ring.Member) bool {
		if m.ID == c.id || !c.client.Connected(m.ID) {
			return false
		}
		supported, _, err := a.queryMember(ctx, m.ID)
		return err == nil && !supported
	})
}

// capabilityTimeout bounds the question to one member.
const capabilityTimeout = time.Second

// requireCapability returns nil if all members are able, else what the operator must do first.
func (c *Core) requireCapability(ctx context.Context, a capability) error {
	if a.enabled() {
		return nil
	}
	members := slices.Clone(c.pendingLayouts.Ahead().Members())
	slices.SortStableFunc(members, func(a, b ring.Member) int { // one that is there may know it of all
		return cmp.Compare(c.connectionRank(a.ID), c.connectionRank(b.ID))
	})
	var refusal error
	for _, m := range members {
		if m.ID == c.id {
			continue
		}
		supported, enabled, err := a.queryMember(ctx, m.ID)
		switch {
		case enabled:
			return a.markEnabled()
		case refusal != nil, err != nil && a.presumed:
		case err != nil:
			refusal = a.notReadyError("%s does not say whether it can (%v): start it; or, if its disk is lost: starling cluster remove %s",
				m.Name, err, m.Name)
		case !supported:
			refusal = a.notReadyError("%s runs an older release: upgrade it", m.Name)
		}
	}
	if refusal != nil {
		return refusal
	}
	return a.markEnabled()
}

// connectionRank is 1 for a node to which no connection stands.
func (c *Core) connectionRank(id kv.NodeID) int {
	if c.client.Connected(id) {
		return 0
	}
	return 1
}

func (a capability) queryMember(ctx context.Context, member kv.NodeID) (supported, enabled bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, capabilityTimeout)
	defer cancel()
	return a.query(ctx, member)
}

func (a capability) markEnabled() error {
	if err := a.enable(); err != nil {
		return a.notReadyError("this node could not record that all members can: %v", err)
	}
	return nil
}

func (a capability) notReadyError(format string, args ...any) error {
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: a.feature + " are taken once all members can: " + fmt.Sprintf(format, args...),
	}
}

// A bucket with [kv.GroupSlot] may be created only if no member runs release 0.3. Redis clients create one with their
// first command, perhaps while a member is down. So a node asks the members early, and remembers their replies.

// upgradedMembers is the set of members that ran a later release than 0.3 when they last replied. The zero value is
// empty, and safe for concurrent use.
type upgradedMembers struct{ ids sync.Map }

func (u *upgradedMembers) contains(id kv.NodeID) bool {
	_, has := u.ids.Load(id)
	return has
}

// queryRelease reports whether a member runs a later release than 0.3, and whether it knows that all do. If the member
// cannot be reached, its last reply counts.
func (c *Core) queryRelease(ctx context.Context, member kv.NodeID) (upgraded, all bool, err error) {
	upgraded, all, err = c.client.Takes(ctx, member, kv.SchemaLarge)
	switch {
	case err != nil && c.upgraded.contains(member):
		return true, false, nil
	case upgraded:
		c.upgraded.ids.Store(member, true)
	case err == nil:
		c.upgraded.ids.Delete(member)
	}
	return upgraded, all, err
}

// knowsAllUpgraded reports whether this node's disk shows that no member runs release 0.3.
func (c *Core) knowsAllUpgraded() bool {
	return c.store.Takes(kv.SchemaLarge) || c.bucketTable.Current().HasSlots()
}

// allowSlots returns nil if all members can store a bucket with [kv.GroupSlot], and [bucket.ErrOldMember] if one cannot.
// Any other error means that this is not known.
func (c *Core) allowSlots(ctx context.Context) error {
	old := false
	err := c.requireCapability(ctx, capability{
		feature: "new buckets whose names end in " + kv.GroupSlot, enabled: c.knowsAllUpgraded,
		enable: func() error { return nil }, // the bucket itself is the record
		query: func(ctx context.Context, member kv.NodeID) (supported, enabled bool, err error) {
			supported, enabled, err = c.queryRelease(ctx, member)
			old = old || err == nil && !supported
			return supported, enabled, err
		},
	})
	if err != nil && old {
		return bucket.ErrOldMember
	}
	return err
}

// LearnReleases asks members for their release, until the disk shows that all are upgraded or ctx ends.
func (c *Core) LearnReleases(ctx context.Context) {
	for !c.knowsAllUpgraded() && deadline.Sleep(ctx, livenessPollInterval) == nil {
		CallOthers(ctx, c, capabilityTimeout, func(ctx context.Context, id kv.NodeID) (upgraded bool, err error) {
			if upgraded = c.upgraded.contains(id); !upgraded {
				upgraded, _, err = c.queryRelease(ctx, id)
			}
			return upgraded, err
		})
	}
}

// IsUpgraded reports whether a member ran a later release than 0.3 when it last replied to this node.
func (c *Core) IsUpgraded(member kv.NodeID) bool { return c.upgraded.contains(member) }
