// Package wholekey writes the whole contents of keys: their values, collections and expiry. Bucket copies, imports, restores
// of deleted data and rewinds all use it. [Writer.WritePage] runs the writes of one request of an import, copy or drop.
//
// Invariants:
//   - A key is never cleared first. Data that the old and the new contents share stays visible throughout.
//   - The contents alone determine the expiry of a replaced key. Its bucket's default TTL does not apply.
//   - All data gets new versions, as with a client's write, so repair cannot undo the change.
//   - Every write is safe to repeat.
//   - Readers see a key partly written only if the caller has allowed that: see [Target.AllowsParts].
package wholekey

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Contents is the data that clients can see under one key, as the operations that set it. The zero value is a missing key.
type Contents struct {
	// Values holds the value, or all siblings with the oldest first. Each has its own expiry. A counter is its total.
	Values []kv.Op
	Items  []kv.Op
	// ItemExpiry is when the items expire, in Unix milliseconds, or 0 for never.
	ItemExpiry int64
}

// Exists reports whether the key has any data.
func (c Contents) Exists() bool { return len(c.Values)+len(c.Items) > 0 }

// expiry returns when the items expire, or the newest value if there are none.
func (c Contents) expiry() int64 {
	if n := len(c.Values); n > 0 && len(c.Items) == 0 {
		return c.Values[n-1].Ends
	}
	return c.ItemExpiry
}

func hasPassed(expiry, now int64) bool { return expiry != 0 && expiry <= now }

// Digest returns a hash of the contents that ignores versions and the order of items. That of a missing key is 0.
func (c Contents) Digest() uint64 {
	var items uint64
	for i := range c.Items {
		items += hashOp(&c.Items[i], 0)
	}
	return c.digestWith(items)
}

// digestWith returns the digest of c's values and expiry, together with items whose hashes have the given sum.
func (c Contents) digestWith(items uint64) uint64 {
	sum := items
	if items != 0 {
		sum += hashOp(&kv.Op{Ends: c.ItemExpiry}, 0)
	}
	for i := range c.Values {
		sum += hashOp(&c.Values[i], i+1)
	}
	return sum
}

func hashOp(op *kv.Op, position int) uint64 {
	b := message.AppendItem(binary.AppendUvarint(make([]byte, 0, 128), uint64(position)), op.Item)
	b = message.AppendMeta(wire.AppendString(binary.AppendVarint(b, op.Ends), op.ContentType), op.Meta)
	return xxhash.Sum64(binary.BigEndian.AppendUint64(b, xxhash.Sum64(op.Value)))
}

func equalValues(a, b []kv.Op) bool {
	return slices.EqualFunc(a, b, func(a, b kv.Op) bool {
		return bytes.Equal(a.Value, b.Value) && a.ContentType == b.ContentType && slices.Equal(a.Meta, b.Meta) && a.Ends == b.Ends
	})
}

// ConvertValues returns the values of a read in the form of [Contents.Values]. It reorders its argument.
func ConvertValues(values []coordinator.Value) (ops []kv.Op) {
	// A read returns a counter first, with the newest timestamp. The reversal makes it last among equals, because later
	// increments add to the value that was written last.
	slices.Reverse(values)
	slices.SortStableFunc(values, func(a, b coordinator.Value) int { return cmp.Compare(a.Value.Stamp, b.Value.Stamp) })
	for i := range values {
		v := &values[i]
		ops = append(ops, kv.Op{Verb: kv.VerbSet, Value: v.Data, ContentType: v.Value.ContentType, Meta: v.Value.Meta, Ends: v.Value.Expires})
	}
	return ops
}

func isValueWithTTL(op kv.Op) bool { return op.Verb == kv.VerbSet && op.Item.Kind == 0 && op.Ends != 0 }

func haveSameExpiry(values []kv.Op) bool {
	return !slices.ContainsFunc(values, func(v kv.Op) bool { return v.Ends != values[0].Ends })
}

// FindFeatures returns the features that a bucket needs to hold the contents.
func (c Contents) FindFeatures() bucket.Features {
	return bucket.FindFeatures(c.Values) | bucket.FindFeatures(c.Items) | bucket.KeyExpiry.If(len(c.Items) > 0 && c.ItemExpiry != 0)
}

// CheckFits returns an error if the named bucket cannot hold the contents. A write of several steps would otherwise fail
// halfway. now is in Unix milliseconds.
func (c Contents) CheckFits(name string, b *bucket.Entry, now int64) error {
	if err := b.LinkMode().CheckFeatures(name, c.FindFeatures()); err != nil {
		return err
	}
	if !b.HasHomes && slices.ContainsFunc(c.Items, isListOrStream) {
		return newNoHomesError(name)
	}
	for _, ops := range [][]kv.Op{c.Values, c.Items} {
		if _, err := (coordinator.Put{Key: kv.Key{Bucket: name}, Ops: ops}).ApplyBucket(b); err != nil {
			return err
		}
	}
	if len(c.Values) > 1 {
		return CheckSiblings(c.Values, 0, name, b, now)
	}
	return nil
}

func isListOrStream(op kv.Op) bool { return kv.IsChunked(op.Item.Kind) }

func newNoHomesError(bucket string) error {
	return message.BadRequest("lists and streams need a bucket with homes: run %s", shell.Command("starling bucket set %s --home", bucket))
}

// maxSiblings bounds the work for one key of an import. It is what the most replicas that a key can have would accept between them.
const maxSiblings = coordinator.SiblingsMax * kv.MaxN

// CheckSiblings returns an error if a key in the named bucket cannot have the values beside a number of earlier siblings.
func CheckSiblings(values []kv.Op, earlier int, name string, b *bucket.Entry, now int64) error {
	exceedsMaxTTL := func(v kv.Op) bool { return v.Ends > now+coordinator.MaxTTL.Milliseconds() }
	switch {
	case b.Policy() == bucket.LWW:
		return fmt.Errorf("the key has siblings, but bucket %s has policy=lww: choose another bucket, or keep one value", name)
	case len(values) > maxSiblings-earlier:
		return fmt.Errorf("the key has more than %d siblings: write a value that replaces them, or remove some from the file", maxSiblings)
	case !haveSameExpiry(values) && slices.ContainsFunc(values[1:], exceedsMaxTTL), earlier > 0 && slices.ContainsFunc(values, exceedsMaxTTL):
		return errors.New(`a sibling expires in more than 10 years: shorten its "expires", or give all siblings the same one`)
	}
	return nil
}
