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

// ability is something that a node must not rely on before every member can do it: a member
// of an earlier release would misread what it is sent. Once all members were found able, or one
// says that this was so, the node's disk remembers it, and earlier releases refuse that disk.
type ability struct {
	what  string // clients are refused this until then
	taken func() bool
	// presumed says that the previous release has the ability too. An upgrade skips no release, so a member
	// that cannot be reached is able, and must not stop requests that a quorum could serve.
	presumed bool
	take     func() error
	// ask asks a member whether it is able, and whether its disk remembers that all are.
	ask func(ctx context.Context, member kv.NodeID) (able, taken bool, err error)
}

// previousSchema is the latest schema that the previous release knows.
const previousSchema = kv.SchemaTimes

// storing is the ability to store what a schema stands for.
func (c *Core) storing(schema kv.Schema, what string) ability {
	return ability{
		what: what, taken: func() bool { return c.store.Takes(schema) }, take: func() error { return c.store.Take(schema) },
		presumed: schema <= previousSchema,
		ask: func(ctx context.Context, member kv.NodeID) (able, taken bool, err error) {
			return c.client.Takes(ctx, member, schema)
		},
	}
}

// typed returns nil if all members can store items.
func (c *Core) typed(ctx context.Context) error {
	if !c.world.Clock.Runs() { // the request may have given an end by it: while members are asked it may be set
		return errClockUnsure
	}
	return c.allCan(ctx, c.storing(kv.SchemaItems, "counters, sets, hashes and ends"))
}

// rows returns nil if all members can store lists and streams.
func (c *Core) rows(ctx context.Context) error {
	a := c.storing(kv.SchemaLists, "lists and streams")
	if !a.taken() && c.store.Takes(kv.SchemaHomes) { // the same release brought both: nobody needs to be asked
		return a.remember()
	}
	return c.allCan(ctx, a)
}

// allowLarge returns nil if all members can store long names and very large steps. Otherwise the change is refused as
// too large, as release 0.3 refuses it, so that commands that can be split still are.
func (c *Core) allowLarge(ctx context.Context) error {
	if c.store.Takes(kv.SchemaLarge) {
		return nil
	}
	what := fmt.Sprintf("members and field names above %d KiB, and changes of more than %d records,",
		kv.MaxItemBytes>>10, kv.MaxPendingWritesOld)
	err := c.allCan(ctx, c.storing(kv.SchemaLarge, what))
	if refusal, ok := errors.AsType[*kv.Error](err); ok {
		return &kv.Error{Code: kv.CodeTooLarge, Outcome: kv.NotApplied, Message: refusal.Message, RetryAfter: refusal.RetryAfter}
	}
	return err
}

// HasOldMember reports whether a member says that it runs the previous release.
func (c *Core) HasOldMember(ctx context.Context) bool {
	a := c.storing(kv.SchemaLarge, "")
	return !a.taken() && slices.ContainsFunc(c.prospects.Ahead().Members(), func(m ring.Member) bool {
		if m.ID == c.id || !c.client.Connected(m.ID) {
			return false
		}
		able, _, err := a.askOne(ctx, m.ID)
		return err == nil && !able
	})
}

// askWithin bounds the question to one member.
const askWithin = time.Second

// allCan returns nil if all members are able, else what the operator must do first.
func (c *Core) allCan(ctx context.Context, a ability) error {
	if a.taken() {
		return nil
	}
	members := slices.Clone(c.prospects.Ahead().Members())
	slices.SortStableFunc(members, func(a, b ring.Member) int { // one that is there may know it of all
		return cmp.Compare(c.unreached(a.ID), c.unreached(b.ID))
	})
	var refusal error
	for _, m := range members {
		if m.ID == c.id {
			continue
		}
		able, taken, err := a.askOne(ctx, m.ID)
		switch {
		case taken:
			return a.remember()
		case refusal != nil, err != nil && a.presumed:
		case err != nil:
			refusal = a.refuse("%s does not say whether it can (%v): start it; or, if its disk is lost: starling cluster remove %s",
				m.Name, err, m.Name)
		case !able:
			refusal = a.refuse("%s runs an older release: upgrade it", m.Name)
		}
	}
	if refusal != nil {
		return refusal
	}
	return a.remember()
}

// unreached is 1 for a node to which no connection stands.
func (c *Core) unreached(id kv.NodeID) int {
	if c.client.Connected(id) {
		return 0
	}
	return 1
}

func (a ability) askOne(ctx context.Context, member kv.NodeID) (able, taken bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, askWithin)
	defer cancel()
	return a.ask(ctx, member)
}

func (a ability) remember() error {
	if err := a.take(); err != nil {
		return a.refuse("this node could not record that all members can: %v", err)
	}
	return nil
}

func (a ability) refuse(format string, args ...any) error {
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: a.what + " are taken once all members can: " + fmt.Sprintf(format, args...),
	}
}

// A bucket with [kv.GroupSlot] may be created only if no member runs release 0.3. Redis clients create one with their
// first command, perhaps while a member is down. So a node asks the members early, and remembers their replies.

// upgradedMembers is the set of members that ran a later release than 0.3 when they last replied. The zero value is
// empty, and safe for concurrent use.
type upgradedMembers struct{ ids sync.Map }

func (u *upgradedMembers) has(id kv.NodeID) bool {
	_, has := u.ids.Load(id)
	return has
}

// askRelease reports whether a member runs a later release than 0.3, and whether it knows that all do. If the member
// cannot be reached, its last reply counts.
func (c *Core) askRelease(ctx context.Context, member kv.NodeID) (upgraded, all bool, err error) {
	upgraded, all, err = c.client.Takes(ctx, member, kv.SchemaLarge)
	switch {
	case err != nil && c.upgraded.has(member):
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
	return c.store.Takes(kv.SchemaLarge) || c.properties.Current().HasSlots()
}

// allowSlots returns nil if all members can store a bucket with [kv.GroupSlot], and [bucket.ErrOldMember] if one cannot.
// Any other error means that this is not known.
func (c *Core) allowSlots(ctx context.Context) error {
	old := false
	err := c.allCan(ctx, ability{
		what: "new buckets whose names end in " + kv.GroupSlot, taken: c.knowsAllUpgraded,
		take: func() error { return nil }, // the bucket itself is the record
		ask: func(ctx context.Context, member kv.NodeID) (able, taken bool, err error) {
			able, taken, err = c.askRelease(ctx, member)
			old = old || err == nil && !able
			return able, taken, err
		},
	})
	if err != nil && old {
		return bucket.ErrOldMember
	}
	return err
}

// LearnReleases asks members for their release, until the disk shows that all are upgraded or ctx ends.
func (c *Core) LearnReleases(ctx context.Context) {
	for !c.knowsAllUpgraded() && deadline.Sleep(ctx, returnPoll) == nil {
		CallOthers(ctx, c, askWithin, func(ctx context.Context, id kv.NodeID) (upgraded bool, err error) {
			if upgraded = c.upgraded.has(id); !upgraded {
				upgraded, _, err = c.askRelease(ctx, id)
			}
			return upgraded, err
		})
	}
}

// IsUpgraded reports whether a member ran a later release than 0.3 when it last replied to this node.
func (c *Core) IsUpgraded(member kv.NodeID) bool { return c.upgraded.has(member) }
