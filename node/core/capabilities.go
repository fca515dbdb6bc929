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
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/ring"
)

// capability is a feature that a node must not use until every member supports it, because a member that runs
// an older release would misread the data. The node enables the feature once all members report support, or
// once one member reports that it has enabled the feature already. The node records that on its disk, and
// older releases then refuse to open the disk.
type capability struct {
	feature string // name of the feature in error messages to clients
	enabled func() bool
	// presumed lets this node assume that an unreachable member supports the feature, so that the member does
	// not block requests. Set it only if the previous Starling release has the feature too. Upgrades never
	// skip a release, so no member can be older than that.
	presumed bool
	enable   func() error
	// query asks a member whether it supports the feature, and whether it has already enabled it.
	query func(ctx context.Context, member kv.NodeID) (supported, enabled bool, err error)
}

// previousSchema is the newest storage format that the previous release can read.
const previousSchema = kv.SchemaTimes

// schemaCapability describes a storage format as a feature that all members must support before it is used.
func (c *Core) schemaCapability(schema kv.Schema, feature string) capability {
	return capability{
		feature: feature, enabled: func() bool { return c.store.HasSchema(schema) }, enable: func() error { return c.store.RaiseSchema(schema) },
		presumed: schema <= previousSchema,
		query: func(ctx context.Context, member kv.NodeID) (supported, enabled bool, err error) {
			return c.client.QuerySchema(ctx, member, schema)
		},
	}
}

// allowItems returns nil if all members can store counters, collections and expiry times.
func (c *Core) allowItems(ctx context.Context) error {
	// The request may have computed an expiry time from an unsynchronized clock. Check the clock before
	// requireCapability, which may wait for other nodes. The clock could synchronize meanwhile and pass the
	// check.
	if !c.world.Clock.Runs() {
		return errClockNotSynced
	}
	return c.requireCapability(ctx, c.schemaCapability(kv.SchemaItems, "counters, sets, hashes and expiry times"))
}

// allowLists returns nil if all members can store lists and streams.
func (c *Core) allowLists(ctx context.Context) error {
	a := c.schemaCapability(kv.SchemaLists, "lists and streams")
	// Lists came in the same release as linearizable buckets. So if all members are known to support such
	// buckets (SchemaHomes), they support lists too.
	if !a.enabled() && c.store.HasSchema(kv.SchemaHomes) {
		return a.markEnabled()
	}
	return c.requireCapability(ctx, a)
}

// allowLarge returns nil if all members can store long names of set members and hash fields, and atomic
// changes to very many records. Otherwise it returns a "too large" error, as release 0.3 does, so that
// callers split the command into smaller ones where they can.
func (c *Core) allowLarge(ctx context.Context) error {
	if c.store.HasSchema(kv.SchemaLarge) {
		return nil
	}
	feature := fmt.Sprintf("members and field names above %d KiB, and changes of more than %d records,",
		kv.MaxItemBytes>>10, kv.MaxPendingWritesOld)
	large := c.schemaCapability(kv.SchemaLarge, feature)
	if c.knowsAllUpgraded() {
		return large.markEnabled()
	}
	large.query = c.queryRelease // a member that is down must not block the first use
	err := c.requireCapability(ctx, large)
	if refusal, ok := errors.AsType[*kv.Error](err); ok {
		return &kv.Error{Code: kv.CodeTooLarge, Outcome: kv.NotApplied, Message: refusal.Message, RetryAfter: refusal.RetryAfter}
	}
	return err
}

// AdoptBlobFiles lets the storage engine keep large values in blob files, as soon as it has such a value and
// all members can read those files. Until then the disk stays readable by release 0.3. It returns when blob
// files are enabled, or when ctx is done.
func (c *Core) AdoptBlobFiles(ctx context.Context) {
	keeper, ok := c.world.Engine.(engine.BlobKeeper)
	for ok && !c.store.HasSchema(kv.SchemaLarge) && deadline.Sleep(ctx, livenessPollInterval) == nil {
		if keeper.WantsBlobFiles() && len(c.pendingLayouts.PendingView().Members()) > 0 {
			_ = c.allowLarge(ctx) // if this fails, large values stay in the engine's tables, and the loop tries again
		}
	}
}

// HasOldMember reports whether a connected member says that it runs the previous release.
func (c *Core) HasOldMember(ctx context.Context) bool {
	a := c.schemaCapability(kv.SchemaLarge, "")
	return !a.enabled() && slices.ContainsFunc(c.pendingLayouts.PendingView().Members(), func(m ring.Member) bool {
		if m.ID == c.id || !c.client.Connected(m.ID) {
			return false
		}
		supported, _, err := a.queryMember(ctx, m.ID)
		return err == nil && !supported
	})
}

// capabilityTimeout limits how long a node waits for one member to report its capabilities.
const capabilityTimeout = time.Second

// requireCapability returns nil if all members support the feature, and enables it. Otherwise it returns an
// error that tells the operator which member to start or upgrade.
func (c *Core) requireCapability(ctx context.Context, a capability) error {
	if a.enabled() {
		return nil
	}
	members := slices.Clone(c.pendingLayouts.PendingView().Members())
	// Query connected members first. If one of them has already enabled the feature, all members support it,
	// and the others need not be asked.
	slices.SortStableFunc(members, func(a, b ring.Member) int {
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
			refusal = a.notReadyError("%s did not respond (%v): start it, with --rejoin-empty if its disk is lost; "+
				"or, if it will not return, run starling cluster remove %s", m.Name, err, m.Name)
		case !supported:
			refusal = a.notReadyError("%s runs an older release: upgrade it", m.Name)
		}
	}
	if refusal != nil {
		return refusal
	}
	return a.markEnabled()
}

// connectionRank returns 0 for a connected node and 1 for any other, so that connected nodes sort first.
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
		return a.notReadyError("this node could not record that they do: %v", err)
	}
	return nil
}

func (a capability) notReadyError(format string, args ...any) error {
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: a.feature + " are accepted only when all members support them: " + fmt.Sprintf(format, args...),
	}
}

// Redis data can be kept in buckets whose names end in "~slot". Release 0.3 rejects such names, so a node may
// create such a bucket only if no member runs 0.3. The bucket is created by the first Redis command, when a
// member may happen to be down. Each node therefore asks the members for their release in advance, and
// remembers the replies.

// release is the result of asking a member which release it runs.
type release uint8

const (
	releaseNotAsked release = iota
	releaseNoReply          // the member has not replied since this node started
	releaseOld              // 0.3
	releaseUpgraded         // later than 0.3
)

// memberReleases holds the last reply of each member. The zero value is empty, and safe for concurrent use.
type memberReleases struct{ byID sync.Map }

func (m *memberReleases) lookUp(id kv.NodeID) release {
	value, _ := m.byID.Load(id)
	r, _ := value.(release)
	return r
}

// recordReply notes the result of a query. A failed query does not replace an earlier reply.
func (m *memberReleases) recordReply(id kv.NodeID, upgraded bool, err error) {
	switch {
	case err != nil:
		m.byID.LoadOrStore(id, releaseNoReply)
	case upgraded:
		m.byID.Store(id, releaseUpgraded)
	default:
		m.byID.Store(id, releaseOld)
	}
}

// acceptAttempts reports whether the members can be expected to accept context tokens that name write attempts, which
// release 0.3 rejects. A member that has never replied does not count while it is disconnected: such tokens matter most
// during a network partition, and a wrong guess only makes a client read the key again.
func (m *memberReleases) acceptAttempts(members []ring.Member, connected func(kv.NodeID) bool) bool {
	return !slices.ContainsFunc(members, func(member ring.Member) bool {
		r := m.lookUp(member.ID)
		return r != releaseUpgraded && (r != releaseNoReply || connected(member.ID))
	})
}

// queryRelease asks a member about its release. upgraded is true if the member runs a release after 0.3. all
// is true if the member also knows that the whole cluster is upgraded. For an unreachable member,
// queryRelease uses the member's last reply.
func (c *Core) queryRelease(ctx context.Context, member kv.NodeID) (upgraded, all bool, err error) {
	upgraded, all, err = c.client.QuerySchema(ctx, member, kv.SchemaLarge)
	c.releases.recordReply(member, upgraded, err)
	if err != nil && c.IsUpgraded(member) {
		return true, false, nil
	}
	return upgraded, all, err
}

// knowsAllUpgraded reports whether the data on this node's disk proves that no member runs release 0.3.
func (c *Core) knowsAllUpgraded() bool {
	return c.store.HasSchema(kv.SchemaLarge) || c.bucketTable.Current().HasSlots()
}

// allowsAttempts reports whether this node may issue context tokens that name write attempts. Unlike [Core.allowLarge],
// it neither blocks nor changes the format of the disk.
func (c *Core) allowsAttempts() bool {
	return c.knowsAllUpgraded() || c.releases.acceptAttempts(c.otherNodes(), c.client.Connected)
}

// allowSlots checks that no member runs release 0.3, which rejects bucket names that end in "~slot". It
// returns [bucket.ErrOldMember] if a member does. Any other error means that the check could not be
// completed.
func (c *Core) allowSlots(ctx context.Context) error {
	old := false
	err := c.requireCapability(ctx, capability{
		feature: "new buckets whose names end in " + kv.GroupSlot, enabled: c.knowsAllUpgraded,
		// No flag needs to be stored on disk, because the existence of a bucket that uses the feature proves
		// that it is enabled.
		enable: func() error { return nil },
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

// learnReleases periodically asks the members which release they run. It returns when all are known to be
// upgraded, or when ctx is done.
func (c *Core) learnReleases(ctx context.Context) {
	for !c.knowsAllUpgraded() && deadline.Sleep(ctx, livenessPollInterval) == nil {
		replies := CallOthers(ctx, c, capabilityTimeout, func(ctx context.Context, id kv.NodeID) (upgraded bool, err error) {
			if upgraded = c.IsUpgraded(id); !upgraded {
				upgraded, _, err = c.queryRelease(ctx, id)
			}
			return upgraded, err
		})
		for _, r := range replies {
			if errors.Is(r.Err, errNodeDown) {
				c.releases.recordReply(r.From.ID, false, r.Err)
			}
		}
	}
}

// IsUpgraded reports whether a member ran a later release than 0.3 when it last replied to this node.
func (c *Core) IsUpgraded(member kv.NodeID) bool { return c.releases.lookUp(member) == releaseUpgraded }
