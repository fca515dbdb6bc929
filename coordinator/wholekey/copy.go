package wholekey

import (
	"context"
	"errors"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Copy makes one key equal to another, and reports whether that changed it. If missing is true, it leaves an existing key
// unchanged.
func (w Writer) Copy(ctx context.Context, o coordinator.Options, from, to kv.Key, missing bool) (changed bool, err error) {
	wanted, err := w.readSource(ctx, o, from)
	switch {
	case err != nil:
		return false, err
	case !missing:
		o.W = coordinator.Quorum
		step := Step{Changes: []Change{{Key: to, To: wanted}}}
		out, err := w.writeStep(ctx, o, step, writeMode{atomicBytes: bulkStepBytes, marksParts: true})
		return out.Changed, err
	case len(wanted.Values) > 1: // siblings take several writes, which could replace a value that a client writes meanwhile
		return false, errors.New("the key has siblings: write a value that replaces them, or copy without --missing")
	case !wanted.Exists():
		return false, nil
	}
	return w.createKey(ctx, Target{Options: o, Key: to, NoDefaultTTL: true}, wanted)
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

func (w Writer) readSource(ctx context.Context, o coordinator.Options, key kv.Key) (Contents, error) {
	b, err := w.Store.BucketOf(key)
	if err != nil {
		return Contents{}, err
	}
	c, err := w.Procedures.ReadKey(ctx, o, key)
	if err != nil || b.Policy() == bucket.LWW {
		return c, err
	}
	o.R = coordinator.Quorum
	got, err := w.Store.Get(ctx, coordinator.Get{Options: o, Key: key})
	if len(got.Values) > 1 || len(c.Items) == 0 { // otherwise keep the value that was read together with the items
		c.Values = ConvertValues(got.Values)
	}
	return c, err
}
