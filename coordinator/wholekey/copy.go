package wholekey

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Source is a key to copy.
type Source struct {
	// ListedKey is the key as a listing has shown it. Only its name is required.
	coordinator.ListedKey

	Bucket string
}

// Key returns the source's key.
func (s *Source) Key() kv.Key { return kv.Key{Bucket: s.Bucket, Name: s.Name} }

// IsPlain reports whether the listing has shown values and no collections.
func (s *Source) IsPlain() bool { return s.Values > 0 && s.Items == 0 }

// CopyMode says which targets [Writer.Copy] writes.
type CopyMode int

// The values of [CopyMode].
const (
	// CopyAlways replaces an existing key.
	CopyAlways CopyMode = iota
	// CopyIfMissing leaves an existing key unchanged.
	CopyIfMissing
	// CopyIfNeverDeleted is like CopyIfMissing, for a target of which the caller has found no tombstone. It fails if a tombstone may
	// have been garbage-collected.
	CopyIfNeverDeleted
)

var errMaybeDeleted = errors.New("the key may have been deleted in the target, which is older than its reap_after or has no properties: " +
	"add --maybe-deleted (over HTTP, maybe_deleted=true) to copy it anyway")

// hasAllTombstones reports whether a bucket is too young for any of its tombstones to have been garbage-collected.
func (w Writer) hasAllTombstones(key kv.Key) bool {
	b, err := w.Store.BucketOf(key)
	return err == nil && !b.Deleted && w.Clock.Time().Sub(b.First.At.Time()) < cmp.Or(b.ReapAfter, w.KeepsTombstones)
}

// Copy makes one key equal to another, and reports whether that changed it.
func (w Writer) Copy(ctx context.Context, from Source, to Target, mode CopyMode) (changed bool, err error) {
	o := to.Options
	wanted, err := w.readSource(ctx, o, &from)
	switch {
	case err != nil:
		return false, err
	case mode == CopyAlways:
		o.W = coordinator.Quorum
		step := Step{Changes: []Change{{Key: to.Key, To: wanted}}}
		out, err := w.writeStep(ctx, o, step, writeMode{
			atomicBytes: bulkStepBytes, refusesParts: !to.AllowsParts, rewrites: to.IsInDoubt, marksParts: true, old: to.old,
		})
		return out.Changed, err
	case len(wanted.Values) > 1: // siblings take several writes, which could replace a value that a client writes meanwhile
		return false, errors.New("the key has siblings: write a value that replaces them, or copy without --missing")
	case !wanted.Exists():
		return false, nil
	case mode == CopyIfNeverDeleted && !w.hasAllTombstones(to.Key):
		return false, errMaybeDeleted
	}
	return w.createKey(ctx, Target{Options: o, Key: to.Key, NoDefaultTTL: true, AllowsParts: to.AllowsParts}, wanted)
}

// createKey gives a missing key contents with at most one value, and reports whether the key was missing.
func (w Writer) createKey(ctx context.Context, t Target, c Contents) (bool, error) {
	b, _ := w.Store.BucketOf(t.Key) // the write reports an unusable bucket
	if err := b.LinkMode().CheckFeatures(t.Key.Bucket, c.FindFeatures()); err != nil {
		return false, err
	}
	if b.LinkMode() == bucket.LinkedWithTTLs { // Fill avoids the default TTL only through an expiry of the whole key
		t.Options.W = coordinator.Quorum
		err := w.CreateValue(ctx, t, c.Values[0], nil)
		if WasRefused(err, kv.CodePrecondition) {
			return false, nil
		}
		return err == nil, err
	}
	c.Items = newItemDiff(c.Items).listOps()
	return w.Fill(ctx, t, Part{Contents: c})
}

// readSource returns the contents of a key. Only a key with collections needs [Procedures.ReadKey].
func (w Writer) readSource(ctx context.Context, o coordinator.Options, from *Source) (c Contents, err error) {
	key := from.Key()
	b, err := w.Store.BucketOf(key)
	if err != nil {
		return c, err
	}
	if values := w.takeListedValues(o, &b, from); len(values) > 0 {
		return Contents{Values: values}, nil
	}
	if from.IsPlain() {
		c, err = w.readLoneValue(ctx, o, key)
	}
	if err == nil && !c.Exists() { // the key may also have got a collection since the listing
		c, err = w.chooseProcedures(key).ReadKey(ctx, o, key)
	}
	isLWW := b.Policy() == bucket.LWW
	if err != nil || (isLWW && (b.HasHomes || !isUntypedNumber(c.Values))) {
		return c, err
	}
	o.R = coordinator.Quorum
	got, err := w.Store.Get(ctx, coordinator.Get{Options: o, Key: key})
	switch {
	case isLWW:
		if len(got.Values) == 1 { // only this read shows the content type of a counter
			c.Values[0].ContentType = got.Values[0].Value.ContentType
		}
	case len(got.Values) > 1 || len(c.Items) == 0: // otherwise keep the value that was read together with the items
		c.Values = ConvertValues(got.Values)
	}
	return c, err
}

func isUntypedNumber(values []kv.Op) bool {
	if len(values) != 1 || values[0].ContentType != "" {
		return false
	}
	_, notNumber := kv.ParseNumber(string(values[0].Value))
	return notNumber == nil
}

// takeListedValues returns the values that the listing has brought, or nothing if they cannot take the place of a read.
func (w Writer) takeListedValues(o coordinator.Options, b *bucket.Entry, from *Source) []kv.Op {
	defaults := w.Store.Defaults()
	hasMajority := o.AnyN || (b.R == "" && cmp.Or(defaults.R, coordinator.Quorum).IsMajority(b.NOrDefault(defaults.N)))
	if from.Read == nil || !from.IsPlain() || !hasMajority {
		return nil
	}
	for _, v := range from.Read.Values {
		// With last write wins, the copy of a counter gets the metadata of the value that it adds to. The listing lacks that.
		if _, notNumber := kv.ParseNumber(string(v.Data)); v.Value.External || (notNumber == nil && b.Policy() == bucket.LWW) {
			return nil
		}
	}
	return ConvertValues(slices.Clone(from.Read.Values))
}

// readLoneValue returns the newest value of a key, or nothing if the key may also have collections.
func (w Writer) readLoneValue(ctx context.Context, o coordinator.Options, key kv.Key) (Contents, error) {
	o.R = coordinator.Quorum
	got, err := w.Store.Query(ctx, coordinator.Query{Options: o, Key: key, Counts: message.ItemKinds})
	if err != nil || !got.Own.Exists {
		return Contents{}, err
	}
	for _, count := range got.Counts {
		if !count.Known || count.Len() > 0 {
			return Contents{}, nil
		}
	}
	value := kv.Op{Verb: kv.VerbSet, Value: got.Own.Data, ContentType: got.Own.ContentType, Meta: got.Own.Meta, Ends: got.Expiry}
	return Contents{Values: []kv.Op{value}}, nil
}
