package antientropy

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// TestLargeLeavesAreNotListed checks that finding one differing element of a large set does not send the
// digests of all its other elements.
func TestLargeLeavesAreNotListed(t *testing.T) {
	withCluster(t, 1, 3, 8, func(c *cluster) {
		cart := kv.Key{Bucket: "cart", Name: "ann"}
		items := int64(10_000) // so many that sending all their digests would exceed the 64 KiB limit checked below
		if trials.Slow() {
			items = 20_000
		}
		for i := range items {
			c.writeReplicated(cart.Of(kv.ItemSet, fmt.Sprintf("item %d", i)), 3)
		}
		c.wait(3 * 40 * time.Second)
		c.mustAgree("at first")
		owners := c.ownersOf(cart, 3)
		before := owners[0].x.Stats().ComparedBytes + owners[1].x.Stats().ComparedBytes + owners[2].x.Stats().ComparedBytes
		asked, scanned := c.count("split"), c.scanned.Load()
		owners[1].write(cart.Of(kv.ItemSet, "item 7"), 3, nil)
		c.wait(3 * 40 * time.Second)
		c.mustAgree("after one item differed")
		after := owners[0].x.Stats().ComparedBytes + owners[1].x.Stats().ComparedBytes + owners[2].x.Stats().ComparedBytes
		if c.count("split") == asked {
			t.Error("no node requested the pieces of the leaf")
		}
		if bytes := after - before; bytes > 64<<10 {
			t.Errorf("%d bytes of messages to find one item of %d", bytes, items)
		}
		// Limit how often the large collection is read from the store. The changed replica is compared with
		// two others. Each of the three reads it once.
		if scans := (c.scanned.Load() - scanned) / items; scans > 3 {
			t.Errorf("the leaf was read %d times", scans)
		}
	})
}

// TestLargeLeavesAreReadOnce checks that when many elements of a large collection differ, their Merkle leaf
// is not scanned again for each key range that is compared.
func TestLargeLeavesAreReadOnce(t *testing.T) {
	trials.SkipUnlessSlow(t)
	withCluster(t, 1, 3, 8, func(c *cluster) {
		cart := kv.Key{Bucket: "cart", Name: "ann"}
		const items = 20_000
		keys := make([]kv.Key, items)
		for i := range keys {
			keys[i] = cart.Of(kv.ItemSet, fmt.Sprintf("item %d", i))
		}
		slices.SortFunc(keys, kv.Key.Compare) // the fake store takes quadratic time in any other order
		for _, key := range keys {
			c.writeReplicated(key, 3)
		}
		c.wait(3 * 40 * time.Second)
		owners := c.ownersOf(cart, 3)
		for i := range 500 {
			owners[1].write(cart.Of(kv.ItemSet, fmt.Sprintf("item %d", i)), 3, nil)
		}
		before := c.scanned.Load()
		c.wait(3 * 40 * time.Second)
		c.mustAgree("after many items differed")
		if scans := (c.scanned.Load() - before) / items; scans > 100 {
			t.Errorf("the leaf was read %d times", scans)
		}
	})
}
