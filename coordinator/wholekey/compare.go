package wholekey

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// reader reads a key. Both a coordinator and a transaction implement it.
type reader interface {
	Get(ctx context.Context, g coordinator.Get) (coordinator.GetResult, error)
	Query(ctx context.Context, q coordinator.Query) (coordinator.QueryResult, error)
}

// comparison finds the operations that a change needs, from the key's present data.
type comparison struct {
	*Change

	reader   reader
	options  coordinator.Options
	hasTTL   bool // the bucket has a default TTL
	isLinked bool // the bucket allows no expiry of whole keys, so only their values carry one
	mayCut   bool // see [coordinator.KeyState.MayCut]
	// rewrites also writes the data that the key seems to have. Without a home, a failed write may have left that data on a
	// single replica.
	rewrites bool
	// lacksValues says that the key is known to have no values, so they need not be read.
	lacksValues bool

	present Contents // the key's values and expiry, without its items
	itemSum uint64   // the sum of the hashes of the key's items
	items   *itemDiff
}

// readKey reads the key's values, and its collections of the given kinds.
func (c *comparison) readKey(ctx context.Context, kinds []kv.ItemKind) error {
	c.items = newItemDiff(c.To.Items)
	if !c.rewrites && !c.lacksValues {
		got, err := c.reader.Get(ctx, coordinator.Get{Options: c.options, Key: c.Key})
		if err != nil {
			return err
		}
		c.present.Values = ConvertValues(got.Values)
	}
	for _, kind := range kinds {
		if kind == 0 {
			continue
		}
		if err := c.readItems(ctx, kind); err != nil {
			return err
		}
	}
	if c.rewrites {
		clear(c.items.same)
	}
	return nil
}

func (c *comparison) readItems(ctx context.Context, kind kv.ItemKind) error {
	for from := ""; ; {
		got, err := c.reader.Query(ctx, coordinator.Query{
			Options: c.options, Key: c.Key, NoValues: c.rewrites, PartlyRemoved: c.rewrites,
			Ranges: []coordinator.Range{{Kind: kind, From: from, Limit: coordinator.MaxRange}},
		})
		if err != nil {
			return err
		}
		c.present.ItemExpiry = got.KeyExpiry
		for _, e := range got.Pages[0].Items {
			op := kv.Op{Item: kv.Item{Kind: kind, Name: e.Name}, Value: e.Data}
			if c.itemSum += hashOp(&op, 0); c.needsItems() {
				c.items.addPresent(&op)
			}
		}
		if from = got.Pages[0].Next; from == "" || (c.Guard == nil && !c.needsItems()) {
			return nil
		}
	}
}

// needsItems reports whether the operations depend on further items of the key.
func (c *comparison) needsItems() bool { return !c.IsPatch && !c.cuts() }

func (c *comparison) cuts() bool { return c.mayCut && prefersCut(len(c.items.removals), c.To) }

// isUnexpected reports whether a client has changed the key since the guard was computed.
func (c *comparison) isUnexpected(now int64) bool {
	if c.Guard == nil {
		return false
	}
	digest := c.present.digestWith(c.itemSum)
	hasExpired := digest == 0 && !c.IsPatch && hasPassed(c.Guard.Expiry, now)
	return digest != c.Guard.Before && digest != c.Guard.After && !hasExpired
}

// checkGuard reports whether the change may be made. If a client has changed the key, it names the key in out.
func (c *comparison) checkGuard(now int64, out *Outcome) bool {
	switch {
	case !c.isUnexpected(now):
	case c.Guard.IsForced && !c.IsPatch: // a patch is right only for the contents that it was computed from
		out.Discarded = append(out.Discarded, c.Key.Name)
	default:
		out.Unexpected = c.Key.Name
		return false
	}
	return true
}

// listOps returns the operations on the key's items, and those on its first value and its expiry.
func (c *comparison) listOps() (items, own []kv.Op) {
	if c.cuts() {
		c.present, c.items = Contents{}, newItemDiff(c.To.Items)
	}
	items = c.items.listOps()
	replacesValues := c.rewrites || !equalValues(c.present.Values, c.To.Values)
	if len(items) == 0 && !replacesValues && c.findPresentExpiry() == c.findWantedExpiry() {
		return nil, nil
	}
	return items, c.listOwnOps(replacesValues)
}

// listOwnOps returns the operations on the key's own record, for a key that changes.
func (c *comparison) listOwnOps(replacesValues bool) (ops []kv.Op) {
	// Force also removes a sibling that has outlived the newest value, and an exemption from the default TTL.
	removal := kv.Op{Verb: kv.VerbRemove, Force: len(c.present.Values) > 0 || (c.hasTTL && c.itemSum != 0)}
	expiry := c.findPresentExpiry()
	// An expiry overrides the TTLs of older values, so it must be written together with them.
	hasTwoExpiries := c.wantsItems() && slices.ContainsFunc(c.To.Values, isValueWithTTL)
	replacesValues = replacesValues || (hasTwoExpiries && (c.itemSum == 0 || c.needsExpiry(expiry)))
	switch {
	case !c.To.Exists() && !c.IsPatch:
		return []kv.Op{removal}
	case !replacesValues:
	case len(c.To.Values) == 0:
		ops, expiry = append(ops, removal), 0
	case hasTwoExpiries:
		return []kv.Op{c.To.Values[0], expireAt(c.findWantedExpiry())}
	default:
		ops, expiry = append(ops, c.To.Values[0]), c.To.Values[0].Ends
	}
	if len(c.To.Values) <= 1 && c.needsExpiry(expiry) {
		ops = append(ops, expireAt(c.findWantedExpiry()))
	}
	return ops
}

// wantsItems reports whether the key has items after the change.
func (c *comparison) wantsItems() bool {
	return len(c.To.Items) > 0 || (c.IsPatch && (c.itemSum != 0 || c.To.ItemExpiry != 0))
}

// findPresentExpiry is [Contents.expiry] for the key before the change.
func (c *comparison) findPresentExpiry() int64 {
	if c.itemSum != 0 {
		return c.present.ItemExpiry
	}
	return c.present.expiry()
}

// findWantedExpiry is [Contents.expiry] for the key after the change.
func (c *comparison) findWantedExpiry() int64 {
	isLasting := func(v kv.Op) bool { return v.Ends == 0 }
	switch {
	case !c.wantsItems():
		return c.To.expiry()
	case len(c.To.Values) > 1 && slices.ContainsFunc(c.To.Values, isLasting): // in data of release 0.8, a sibling can outlive the items
		return 0
	}
	return c.To.ItemExpiry
}

// needsExpiry reports whether a key with the given expiry needs an explicit one. An explicit "never" keeps this write and
// later ones from applying the bucket's default TTL.
func (c *comparison) needsExpiry(expiry int64) bool {
	if c.isLinked {
		return false
	}
	return expiry != c.findWantedExpiry() || (expiry == 0 && c.hasTTL)
}

func expireAt(expiry int64) kv.Op { return kv.Op{Verb: kv.VerbExpire, Ends: expiry} }

func addsData(ops []kv.Op) bool {
	return slices.ContainsFunc(ops, func(op kv.Op) bool { return op.Verb == kv.VerbSet })
}
