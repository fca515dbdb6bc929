package datatypes

import (
	"math"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// This file takes a random sample of a large collection without listing it.

const (
	// maxListedForSample is the size up to which a collection is always listed. The replicas keep no index of such a
	// collection, and would favor the items that follow a tombstone.
	maxListedForSample = 128
	// pickCost is about how many items can be listed in the time that it takes to pick one.
	pickCost = 8
	// listTimePerItem is a generous estimate of what a listing takes.
	listTimePerItem = 50 * time.Microsecond
	// sparePicks allows for picks of items that the running script has removed.
	sparePicks = 1000
)

// sampleAtReplicas is [sampleItems] with items that the replicas pick. ok is false if listing the collection is cheaper.
// That can also turn out on the way: picks miss if the collection shrinks, and are slow if its index does not fit in memory.
func sampleAtReplicas(c *command.Call, kind kv.ItemKind, n int64) (items []entry, ok bool, err error) {
	size, err := c.Count(c.Key(1), kind)
	if err != nil || size <= maxListedForSample || uint64(max(n, -n)) > size/pickCost {
		return nil, false, err
	}
	want, met := int(max(n, -n)), map[string]bool{}
	isUnwanted := func(item entry) bool {
		isRepeat := met[item.Name]
		met[item.Name] = true
		return !item.Exists || (isRepeat && n > 0)
	}
	giveUp := time.Now().Add(time.Second + time.Duration(size)*listTimePerItem)
	for picks := 0; len(items) < want; {
		if picks > 2*want+sparePicks || time.Now().After(giveUp) {
			return nil, false, nil
		}
		// The first round is a single request, because others could not use the index while that one builds it.
		count := min(want-len(items), message.MaxRanges+4*picks, coordinator.MaxOps)
		found, err := pickItems(c, kind, count)
		if proto.HasCode(err, kv.CodeTooLarge) { // the values do not fit into one reply, but a listing has pages
			return nil, false, nil
		}
		if err != nil {
			return nil, false, err
		}
		items, picks = append(items, slices.DeleteFunc(found, isUnwanted)...), picks+count
	}
	return items, true, nil
}

// pickItems returns up to count random items, which may repeat. It reads them again by name, because an item that only one
// replica has picked may no longer exist.
func pickItems(c *command.Call, kind kv.ItemKind, count int) ([]entry, error) {
	ranges := make([]coordinator.Range, count)
	for i := range ranges {
		ranges[i] = coordinator.Range{Kind: kind, RandomStart: 1 + rand.Uint32N(math.MaxUint32), Limit: 1}
	}
	requests := slices.Collect(slices.Chunk(ranges, message.MaxRanges))
	names := make([][][]byte, len(requests))
	err := c.Parallel(len(requests), func(one *command.Call, i int) error {
		got, err := one.Read(coordinator.Query{Key: c.Key(1), Ranges: requests[i], NoValues: true}, kind)
		if err != nil {
			return err
		}
		size := 0
		for _, page := range got.Pages {
			for _, item := range appendEntries(nil, page.Items) {
				names[i], size = append(names[i], []byte(item.Name)), size+itemOverhead+len(item.Name)
			}
		}
		return one.Reserve(size)
	})
	if err != nil {
		return nil, err
	}
	return readItems(c, c.Key(1), kind, slices.Concat(names...)...)
}
