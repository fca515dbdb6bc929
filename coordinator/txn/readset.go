package txn

import (
	"context"
	"encoding/binary"
	"maps"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// This file tracks the read set of a procedure (an atomic command or script). In buckets where no single
// replica orders a key's writes, the commit validates the read set to detect concurrent changes.
//
// Besides the items that it reads by name, a procedure may depend on a range of items, on their number, or on
// their absence. Such a dependency is recorded as the call that read the data. The call is repeated at commit
// if that collection has changed in the meantime.

// dependency is a read of a collection whose result must still hold at commit. recheck repeats the read, and
// returns [coordinator.ErrChanged] if the result differs.
type dependency struct {
	kind    kv.ItemKind
	recheck func(context.Context) error
}

// readResult is the result of a read that may be repeated at commit. The two results are compared by their
// checksums.
type readResult interface{ checksum() uint64 }

// trackRead calls read, and records the call so that the commit can check that its result is unchanged.
func trackRead[T readResult](ctx context.Context, buf *WriteBuffer, kind kv.ItemKind, read func(context.Context) (T, error)) (T, error) {
	buf.reads++
	got, err := read(ctx)
	if err == nil {
		was := got.checksum()
		buf.dependOn(kind, func(ctx context.Context) (bool, error) {
			now, err := read(ctx)
			return err == nil && now.checksum() == was, err
		})
	}
	return got, err
}

func (buf *WriteBuffer) dependOn(kind kv.ItemKind, isValid func(context.Context) (bool, error)) {
	buf.dependencies = append(buf.dependencies, dependency{kind, func(ctx context.Context) error {
		same, err := isValid(ctx)
		if err == nil && !same {
			err = coordinator.ErrChanged
		}
		return err
	}})
}

// dependOnExistence makes the commit check that the collection c is still empty, or still non-empty.
func (buf *WriteBuffer) dependOnExistence(c *collection) {
	if c.tracked {
		return
	}
	c.tracked, buf.usedOpenState = true, true
	buf.dependOn(c.kind, func(ctx context.Context) (bool, error) {
		got, err := buf.source.Open(ctx)
		return slices.Contains(got.Kinds, c.kind) == c.existed, err
	})
}

// dependOnAbsence makes the commit fail if c was empty and another client has added to it since. The commit
// normally detects conflicts by comparing the timestamps of the items that were read, but an empty collection
// has no items to compare.
func (buf *WriteBuffer) dependOnAbsence(c *collection) {
	if !c.existed {
		buf.dependOnExistence(c)
	}
}

func (buf *WriteBuffer) readPage(ctx context.Context, r coordinator.Range) (coordinator.Page, error) {
	got, err := trackRead(ctx, buf, r.Kind, func(ctx context.Context) (pageResult, error) {
		got, err := buf.source.Range(ctx, r)
		return pageResult(got), err
	})
	return coordinator.Page(got), err
}

func (buf *WriteBuffer) readCount(ctx context.Context, kind kv.ItemKind) (uint64, error) {
	n, err := trackRead(ctx, buf, kind, func(ctx context.Context) (countResult, error) {
		n, err := buf.source.Count(ctx, kind)
		return countResult(n), err
	})
	return uint64(n), err
}

type countResult uint64

func (n countResult) checksum() uint64 { return uint64(n) }

type pageResult coordinator.Page

func (p pageResult) checksum() uint64 {
	b := wire.AppendBool(nil, p.More)
	for i, name := range p.Names {
		b = append(binary.BigEndian.AppendUint64(b, uint64(p.Records[i].LatestStamp())), name...)
	}
	return xxhash.Sum64(b)
}

type scoreResult struct {
	found []coordinator.ScoredMember
	more  bool
}

func (s scoreResult) checksum() uint64 {
	var b []byte
	for _, i := range s.found {
		b = append(kv.AppendNumber(b, i.Score), i.Name...)
	}
	if s.more {
		b = append(b, 0)
	}
	return xxhash.Sum64(b)
}

// completeReadSet adds to the read set all data that the transaction has read but not written.
func (buf *WriteBuffer) completeReadSet(readSet *coordinator.ReadSet) {
	if buf.own.isUnchanged() {
		readSet.Reads = append(readSet.Reads, coordinator.ItemRead{Stamp: buf.own.storedStamp()})
	}
	for _, kind := range itemKinds {
		var read []coordinator.ItemRead
		known := buf.kinds[kind].known
		for _, name := range slices.Sorted(maps.Keys(known)) {
			if i := known[name]; !i.listed && i.isUnchanged() {
				read = append(read, coordinator.ItemRead{Item: kv.Item{Kind: kind, Name: name}, Stamp: i.storedStamp()})
			}
		}
		fit := min(len(read), coordinator.MaxItemReads-len(readSet.Reads))
		readSet.Reads = append(readSet.Reads, read[:fit]...)
		buf.dependOnItems(kind, read[fit:])
	}
	for _, r := range buf.dependencies {
		if !slices.Contains(readSet.Kinds, r.kind) {
			readSet.Kinds = append(readSet.Kinds, r.kind)
		}
	}
	readSet.Recheck = buf.recheckAll
}

// dependOnItems makes the commit read the given items again and check that they are unchanged. It is used
// when a script has read more items by name than a read set can hold.
func (buf *WriteBuffer) dependOnItems(kind kv.ItemKind, read []coordinator.ItemRead) {
	for chunk := range slices.Chunk(read, coordinator.MaxOps) {
		names := make([]kv.Item, len(chunk))
		for i, r := range chunk {
			names[i] = r.Item
		}
		buf.dependOn(kind, func(ctx context.Context) (bool, error) {
			got, err := buf.source.Items(ctx, names)
			if err != nil {
				return false, err
			}
			for i, r := range chunk {
				if now := (item{stored: buf.author.Lives(r.Item, got[i])}); now.storedStamp() != r.Stamp {
					return false, nil
				}
			}
			return true, nil
		})
	}
}

// recheckAll repeats every recorded read to check that its result is unchanged, and returns the first error.
func (buf *WriteBuffer) recheckAll(ctx context.Context) error {
	for _, r := range buf.dependencies {
		if err := r.recheck(ctx); err != nil {
			return err
		}
	}
	return nil
}
