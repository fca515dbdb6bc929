package coordinator

import (
	"context"
	"encoding/binary"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// Items are counted where they are: a replica keeps their number and the XOR of
// their digests. Owners that hold the same items know the number; where they differ, the
// items are read.

// ItemCount is what a replica knows of the number of items.
type ItemCount struct {
	kv.Items

	Known bool // else it is still to be found out
}

// How often owners are asked whether they agree: while items come and go, one may be a
// moment ahead. Where many items would have to be read, it is worth asking more often.
const (
	countTries     = 3
	countTriesMany = 100
	countPause     = time.Millisecond // after the first few
)

// Count returns how many items of a kind are shown under a key. The error is a [kv.Error].
func (c *Reader) Count(ctx context.Context, o Options, key kv.Key, kind kv.ItemKind) (n uint64, err error) {
	for try, tries := 0, countTries; try < tries; try++ {
		got, err := c.Look(ctx, Look{Options: o, Key: key, Counts: []kv.ItemKind{kind}})
		if err != nil {
			return 0, err
		}
		if got.Counts[0].Known {
			return got.Counts[0].shown, nil
		}
		if got.Counts[0].shown > MaxRange {
			tries = countTriesMany
		}
		if try < countTries {
			continue
		}
		if err := c.Sleep(ctx, countPause); err != nil {
			return 0, WithoutOutcome(err)
		}
	}
	l := Look{Options: o, Key: key, Ranges: []Range{{Kind: kind, Limit: MaxRange}}, NoValues: true}
	for {
		got, err := c.Look(ctx, l)
		if err != nil {
			return 0, err
		}
		page := got.Pages[0]
		if n += uint64(len(page.Items)); page.Next == "" {
			return n, nil
		}
		l.Ranges[0].From = page.Next
	}
}

// KindCount is how many items of a kind are shown, or about how many if the owners do not
// agree on it.
type KindCount struct {
	shown uint64
	Known bool
	Some  bool // each owner that answered shows some
}

// countKinds returns the numbers of the kinds that were asked for.
func (s *presenter) countKinds(kinds []kv.ItemKind) []KindCount {
	all := make([]KindCount, len(kinds))
	for i := range all {
		all[i].shown, all[i].Known = s.countKind(i)
		all[i].Some = s.allShowKind(i)
	}
	return all
}

// countKind returns the number of the i-th kind that was asked for. It is known if the owners
// that answered agree on it.
func (s *presenter) countKind(i int) (n uint64, known bool) {
	var first *ItemCount
	for at := range s.found.Replies {
		r := &s.found.Replies[at]
		if r.Err != nil || !r.Standing || r.Under == nil {
			continue
		}
		if i >= len(r.Under.Counts) || !r.Under.Counts[i].Known {
			return 0, false
		}
		told := &r.Under.Counts[i]
		if first == nil {
			first = told
		}
		if !first.Alike(told.Items) {
			return first.Shown, false
		}
		if !known { // the bounds of another may be closer
			n, known = told.Count(s.over)
		}
	}
	return n, known
}

// allShowKind reports whether each owner that answered shows items of the i-th kind, so that there
// are some even if the owners differ.
func (s *presenter) allShowKind(i int) bool {
	return !slices.ContainsFunc(s.found.Replies, func(r Reply) bool {
		if r.Err != nil || !r.Standing || r.Under == nil {
			return false
		}
		if i >= len(r.Under.Counts) || !r.Under.Counts[i].Known {
			return true
		}
		n, known := r.Under.Counts[i].Count(s.over)
		return !known || n == 0
	})
}

func appendCounts(dst []byte, kinds []kv.ItemKind) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(kinds)))
	for _, k := range kinds {
		dst = append(dst, byte(k))
	}
	return dst
}

func readCounts(rd *wire.Reader) (kinds []kv.ItemKind) {
	for range rd.Count(1, MaxRanges) {
		kinds = append(kinds, kv.ItemKind(rd.Byte()))
	}
	return kinds
}

func appendItemCounts(dst []byte, numbers []ItemCount) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(numbers)))
	for _, n := range numbers {
		dst = kv.AppendItems(wire.AppendBool(dst, n.Known), n.Items)
	}
	return dst
}

func readItemCounts(rd *wire.Reader) (numbers []ItemCount) {
	for range rd.Count(13, MaxRanges) {
		known := rd.Bool()
		numbers = append(numbers, ItemCount{Items: kv.ReadItems(rd), Known: known})
	}
	return numbers
}
