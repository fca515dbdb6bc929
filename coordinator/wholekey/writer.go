package wholekey

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

const (
	// MaxStepBytes limits the changes of one atomic step, as measured by [PlanChange].
	MaxStepBytes = coordinator.ObjectBytes
	// bulkStepBytes is the limit for copies and imports. They write many keys concurrently, and each blocks its group.
	bulkStepBytes = 2 << 20
)

// Store is the part of [coordinator.Coordinator] that a [Writer] uses.
type Store interface {
	reader
	homes

	KindsOf(ctx context.Context, o coordinator.Options, key kv.Key) ([]kv.ItemKind, error)
	Put(ctx context.Context, p coordinator.Put) (coordinator.PutResult, error)
	Mutate(ctx context.Context, m coordinator.Mutation) (coordinator.MutationResult, error)
	Batch(ctx context.Context, all []*coordinator.Request)
	BucketOf(key kv.Key) (bucket.Entry, error)
	Defaults() coordinator.Defaults
}

// homes is the part of a [Store] that the homes of linearizable buckets serve.
type homes interface {
	Run(ctx context.Context, p coordinator.Procedure) ([]byte, error)
	ProceduresPerKey() int
	StartJournal(ctx context.Context, id uint32, bucket, prefix string)
	StopJournal(id uint32)
}

// Writer replaces the contents of keys, or fills gaps in them. It is safe for concurrent use.
type Writer struct {
	Store Store
	Clock *kv.Clock
	// Procedures serves [Writer.Copy] and [Writer.Fill] in linearizable buckets.
	Procedures Procedures
	// Throttle is shared by all writers of a node. If it is nil, no page is wide.
	Throttle *Throttle
	// KeepsTombstones is how long tombstones stay in a bucket that has no setting of its own.
	KeepsTombstones time.Duration
}

// Now returns the time by which expiries are judged, in Unix milliseconds.
func (w Writer) Now() int64 { return w.Clock.EndAfter(0) }

// writeMode holds the differences between the callers of [Writer.writeStep].
type writeMode struct {
	atomicBytes  int    // a larger step is written in parts
	mustBeAtomic bool   // fail unless the step is one commit at the home
	refusesParts bool   // fail if a key needs several writes
	rewrites     bool   // see [comparison.rewrites]
	marksParts   bool   // see [UnfinishedCopy]
	old          oldKey // that of the [Target], for a step with one change
}

// ErrNeedsParts means that a key was left unchanged, because [Target.AllowsParts] was not set.
var ErrNeedsParts = message.BadRequest("the key has too much data or too many values for one atomic write, " +
	"so clients could see a part of it: add --non-atomic (over HTTP, non_atomic=true) to write it in several steps")

// Replace gives a key the contents. That is atomic if they are small and have no siblings.
func (w Writer) Replace(ctx context.Context, t Target, to Contents) error {
	step := Step{Changes: []Change{{Key: t.Key, To: to}}}
	mode := writeMode{atomicBytes: bulkStepBytes, refusesParts: !t.AllowsParts, rewrites: true, old: t.old}
	_, err := w.writeStep(ctx, t.Options, step, mode)
	return err
}

// Apply makes changes to the keys of one group, and syncs them to the disks of a quorum. The step is atomic if the bucket is
// linearizable, the step fits into [MaxStepBytes], and no key has siblings. Otherwise Apply fails, unless allowParts is set.
// A step in parts loses its guards once they have been checked, so that a retry does not take its own writes for a client's.
func (w Writer) Apply(ctx context.Context, step Step, allowParts bool) (Outcome, error) {
	o := coordinator.Options{W: coordinator.Quorum, Durability: coordinator.DurabilitySync, Timeout: coordinator.MaxTimeout}
	return w.writeStep(ctx, o, step, writeMode{atomicBytes: MaxStepBytes, mustBeAtomic: !allowParts})
}

var errNotAtomic = message.BadRequest("the keys cannot be changed atomically: stop their writers, and add --writers-stopped")

func (w Writer) writeStep(ctx context.Context, o coordinator.Options, step Step, mode writeMode) (Outcome, error) {
	changes := step.Changes
	b, err := w.Store.BucketOf(changes[0].Key)
	for i := 0; i < len(changes) && err == nil; i++ {
		err = changes[i].To.CheckFits(changes[i].Key.Bucket, &b, w.Now())
	}
	if err != nil {
		return Outcome{}, err
	}
	if b.HasHomes && fitsOneCommit(changes, mode.atomicBytes) {
		reply, err := w.Store.Run(ctx, coordinator.Procedure{Options: o, Key: changes[0].Key.Log(), Body: AppendStep(nil, step)})
		if err == nil {
			return decodeOutcome(reply)
		}
		if !WasRefused(err, kv.CodeTooLarge) {
			return Outcome{}, err
		}
	}
	if mode.mustBeAtomic {
		return Outcome{}, errNotAtomic
	}
	return w.writeKeys(ctx, o, &b, changes, mode)
}

func fitsOneCommit(step []Change, room int) bool {
	for i := range step {
		if room -= step[i].estimateBytes(); room < 0 || len(step[i].To.Values) > 1 {
			return false
		}
	}
	return true
}

// WasRefused reports whether a write failed with the given code and changed nothing.
func WasRefused(err error, code kv.Code) bool {
	e, ok := errors.AsType[*kv.Error](err)
	return ok && e.Code == code && e.Outcome == kv.NotApplied
}

// writeKeys applies a step with ordinary reads and writes, so it can miss or replace a concurrent write.
func (w Writer) writeKeys(
	ctx context.Context, o coordinator.Options, b *bucket.Entry, step []Change, mode writeMode,
) (out Outcome, err error) {
	for i, change := range step {
		change.dropExpired(w.Now())
		diff := &comparison{
			Change: &change, reader: w.Store, options: w.chooseOptions(o, b, &change), hasTTL: b.TTL != 0, rewrites: mode.rewrites && !b.HasHomes,
			isLinked: b.IsLinked(),
		}
		if err := w.readTarget(ctx, diff, mode.old); err != nil {
			return out, err
		}
		if !diff.checkGuard(w.Now(), &out) {
			return out, nil
		}
		step[i].Guard = nil
		changed, err := w.writeDifference(ctx, diff, mode)
		if err == nil && len(change.To.Items) > 0 {
			err = w.removeIfExpired(ctx, change.Key, change.To)
		}
		if out.Changed = out.Changed || changed; err != nil {
			return out, err
		}
	}
	return out, nil
}

// readTarget reads the data that the key of a comparison has now.
func (w Writer) readTarget(ctx context.Context, diff *comparison, old oldKey) error {
	if old.isFresh() {
		diff.lacksValues = old.lacksValues
		return diff.readKey(ctx, old.kinds)
	}
	kinds, err := w.Store.KindsOf(ctx, diff.options, diff.Key)
	if err != nil {
		return err
	}
	return diff.readKey(ctx, kinds)
}

// chooseOptions returns options that reach the key's data, whatever replication factor it was written with.
func (w Writer) chooseOptions(o coordinator.Options, b *bucket.Entry, c *Change) coordinator.Options {
	n := b.NOrDefault(w.Store.Defaults().N)
	if int(c.MaxN) > n && !b.HasFixedN() {
		n, o.N = int(c.MaxN), int(c.MaxN)
	}
	o.R, o.AnyN = coordinator.Quorum, o.AnyN || (c.MinN != 0 && int(c.MinN) < n)
	return o
}

func (w Writer) writeDifference(ctx context.Context, diff *comparison, mode writeMode) (changed bool, err error) {
	items, own := diff.listOps()
	var first []kv.Op
	setsValue := addsData(own)
	switch {
	case setsValue && !addsData(items): // the value must exist before the last item goes
		first, own = own, nil
	case message.CountFitting(diff.Key, items) == len(items):
	case mode.marksParts:
		first, diff.present.Values = []kv.Op{unfinishedMark}, []kv.Op{unfinishedMark}
		own, setsValue = diff.listOwnOps(true), len(diff.To.Values) > 0
	// The old expiry must not remove items between two parts, and an interrupted write must not leave items without the new one.
	case diff.needsFirstExpiry():
		first = []kv.Op{expireAt(diff.findWantedExpiry())}
	}
	ops := slices.Concat(first, items, own)
	if mode.refusesParts && (!IsOneStep(diff.Key, ops) || (setsValue && len(diff.To.Values) > 1)) {
		return false, ErrNeedsParts
	}
	if err := w.writeOps(ctx, diff.options, diff.Key, ops); err != nil || !setsValue {
		return len(ops) > 0, err
	}
	return true, w.addOtherSiblings(ctx, diff)
}

// IsOneStep reports whether readers see the operations take effect together. A very large value is followed by its exemption from
// the default TTL, which changes nothing that they can see.
func IsOneStep(key kv.Key, ops []kv.Op) bool {
	isExemptValue := len(ops) == 2 && ops[0].Verb == kv.VerbSet && ops[0].Item.Kind == 0 && ops[1].Verb == kv.VerbExpire && ops[1].Ends == 0
	return isExemptValue || message.CountFitting(key, ops) == len(ops)
}

// needsFirstExpiry reports whether the key or its items have another expiry than the wanted one.
func (c *comparison) needsFirstExpiry() bool {
	wanted := c.findWantedExpiry()
	return c.To.Exists() && (c.findPresentExpiry() != wanted || (c.wantsItems() && c.present.ItemExpiry != wanted))
}

// removeIfExpired removes the items of a key whose contents have expired while they were written. An expiry removes only
// older items, so the later ones would stay forever.
func (w Writer) removeIfExpired(ctx context.Context, key kv.Key, written Contents) error {
	if !hasPassed(written.ItemExpiry, w.Now()) {
		return nil
	}
	return w.Replace(ctx, Target{Key: key, AllowsParts: true}, Contents{Values: written.Values})
}

// writeOps applies operations in as few mutations as possible.
func (w Writer) writeOps(ctx context.Context, o coordinator.Options, key kv.Key, ops []kv.Op) error {
	for len(ops) > 0 {
		n := message.CountFitting(key, ops)
		if n < len(ops) && ops[n].Verb == kv.VerbExpire && isValueWithTTL(ops[n-1]) { // a later expiry would override the TTL
			ops = slices.Clone(ops)
			ops[n-1], ops[n] = ops[n], ops[n-1]
		}
		if _, err := w.Store.Mutate(ctx, coordinator.Mutation{Options: o, Key: key, Ops: ops[:n:n], NoDefaultTTL: true}); err != nil {
			return err
		}
		ops = ops[n:]
	}
	return nil
}

// addOtherSiblings completes the values of a key, after the first of them has replaced the old ones.
func (w Writer) addOtherSiblings(ctx context.Context, diff *comparison) error {
	o, key, values := diff.options, diff.Key, diff.To.Values
	if len(values) < 2 {
		return nil
	}
	if err := w.AddSiblings(ctx, Target{Options: o, Key: key, NoDefaultTTL: true}, values[1:]); err != nil {
		return err
	}
	// Unlike the TTL of a put, this has no limit.
	if expiry := values[0].Ends; haveSameExpiry(values) && expiry == diff.findWantedExpiry() && diff.needsExpiry(0) {
		return w.writeOps(ctx, o, key, []kv.Op{expireAt(expiry)})
	}
	return nil
}

// AddSiblings adds values to those that a key has.
func (w Writer) AddSiblings(ctx context.Context, t Target, values []kv.Op) error {
	for _, v := range values {
		p := coordinator.Put{
			Options: t.Options, Key: t.Key, Value: v.Value, ContentType: v.ContentType, Meta: v.Meta, NoDefaultTTL: t.NoDefaultTTL,
			IsCopy: true,
		}
		if v.Ends != 0 {
			p.Expires = min(v.Ends, w.Now()+coordinator.MaxTTL.Milliseconds())
			p.TTL = max(coordinator.MinTTL, time.Duration(p.Expires-w.Now())*time.Millisecond)
		}
		if _, err := w.Store.Put(ctx, p); err != nil {
			return err
		}
	}
	return nil
}

// ExtendSiblings continues [Writer.Replace] for siblings that arrive in parts, of which the given number came earlier.
// It can be repeated, because it leaves out the values that already follow those.
func (w Writer) ExtendSiblings(ctx context.Context, key kv.Key, earlier int, values []kv.Op) error {
	got, err := w.Store.Get(ctx, coordinator.Get{Key: key})
	if err != nil {
		return err
	}
	for _, present := range ConvertValues(got.Values)[min(earlier, len(got.Values)):] {
		if len(values) > 0 && bytes.Equal(present.Value, values[0].Value) {
			values = values[1:]
		}
	}
	return w.AddSiblings(ctx, Target{Key: key, NoDefaultTTL: true}, values)
}

// Extend continues [Writer.Replace] for contents that arrive in parts. It adds the part's items to the key. If the part has
// values, they replace those of the key.
func (w Writer) Extend(ctx context.Context, key kv.Key, part Contents) error {
	b, err := w.Store.BucketOf(key)
	if err == nil {
		err = b.LinkMode().CheckFeatures(key.Bucket, part.FindFeatures())
	}
	if err != nil {
		return err
	}
	diff := &comparison{
		Change: &Change{Key: key, To: part, IsPatch: true}, hasTTL: b.TTL != 0, items: newItemDiff(part.Items), rewrites: len(part.Values) > 0,
		isLinked: b.IsLinked(),
	}
	if len(part.Values) > 0 {
		_, err := w.writeDifference(ctx, diff, writeMode{})
		return err
	}
	if diff.needsExpiry(0) {
		return w.extendWithExpiry(ctx, key, part)
	}
	return w.writePart(ctx, key, part, part.Items)
}

// extendWithExpiry is [Writer.Extend] for a part that has only items, whose expiry the key may not have yet.
func (w Writer) extendWithExpiry(ctx context.Context, key kv.Key, part Contents) error {
	got, err := w.Store.Query(ctx, coordinator.Query{Key: key, NoValues: true})
	if err != nil {
		return err
	}
	if got.Own.Exists && got.KeyExpiry != part.ItemExpiry { // the expiry would override the TTLs of an earlier part's values
		present, err := w.Store.Get(ctx, coordinator.Get{Key: key})
		if err != nil {
			return err
		}
		if part.Values = ConvertValues(present.Values); slices.ContainsFunc(part.Values, isValueWithTTL) {
			return w.Extend(ctx, key, part)
		}
	}
	ops := part.Items
	if !got.Own.Exists || got.KeyExpiry != part.ItemExpiry {
		ops = append(slices.Clip(ops), expireAt(part.ItemExpiry))
	}
	return w.writePart(ctx, key, part, ops)
}

// writePart applies ops, which store the items of part, and then removes the data if it has expired meanwhile.
func (w Writer) writePart(ctx context.Context, key kv.Key, part Contents, ops []kv.Op) error {
	if err := w.writeOps(ctx, coordinator.Options{}, key, ops); err != nil {
		return err
	}
	return w.removeIfExpired(ctx, key, part)
}
