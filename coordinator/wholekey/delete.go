package wholekey

import (
	"context"
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Clearer is the part of a coordinator that [Delete] uses. Its Clear should be atomic in a linearizable bucket.
type Clearer interface {
	Mutate(ctx context.Context, m coordinator.Mutation) (coordinator.MutationResult, error)
	Clear(ctx context.Context, m coordinator.Mutation, kinds ...kv.ItemKind) (removed int, err error)
	BucketOf(key kv.Key) (bucket.Entry, error)
}

// Delete removes a key's values and collections. It reports whether it removed anything, even if it then failed.
func Delete(ctx context.Context, c Clearer, t Target) (removed bool, err error) {
	o, key, kinds := t.Options, t.Key, kv.CollectionKinds()
	b, _ := c.BucketOf(key) // the request reports an unusable bucket
	if t.IsInDoubt && !b.HasHomes {
		return deleteAgain(ctx, c, o, key)
	}
	if !o.AnyN || b.HasHomes { // the precondition can miss items that only one replica has
		done, err := c.Mutate(ctx, coordinator.Mutation{
			Options: o, Key: key, Precondition: coordinator.PreconditionNoItems, Ops: []coordinator.Op{{Verb: coordinator.VerbRemove}},
		})
		if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodePrecondition {
			return err == nil && done.Ops[0].Was, err
		}
	} else if present, ok := t.FreshKinds(); ok {
		kinds = slices.DeleteFunc(slices.Clone(present), func(kind kv.ItemKind) bool { return kind == 0 })
	}
	n, err := c.Clear(ctx, coordinator.Mutation{Options: o, Key: key}, append(kinds, 0)...)
	return n > 0, err
}

// deleteAgain clears each kind of data by itself. A collection whose items were removed on only one replica looks absent to
// the reads by which [Delete] skips it, and would reappear once that replica is down.
func deleteAgain(ctx context.Context, c Clearer, o coordinator.Options, key kv.Key) (removed bool, err error) {
	for _, kind := range append(kv.CollectionKinds(), 0) {
		n, err := c.Clear(ctx, coordinator.Mutation{Options: o, Key: key}, kind)
		if removed = removed || n > 0; err != nil {
			return removed, err
		}
	}
	return removed, nil
}
