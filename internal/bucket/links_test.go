package bucket

import (
	"testing"
	"time"
)

func TestLinksMergeApartFromProperties(t *testing.T) {
	linked := exampleTable().MergeLink("carts", Link{ID: 1, State: LinkActive})
	dropped, later := linked.DropLink("carts", 1), begin.Add(time.Hour)
	deleted, _ := exampleTable().Delete("carts", 3, 2, later)
	created, _ := deleted.Put("carts", Change{DefaultN: 3}, 2, later)
	changed, _ := linked.Put("carts", Change{KeepPolicy: true, DefaultN: 3}, 2, later)
	for _, concurrent := range []Table{deleted, created, changed} {
		for version, table := range map[byte]Table{linkedVersion: linked, tableVersion: dropped} {
			merged, err := Decode(concurrent.Merge(table).Append(nil))
			if err != nil || merged.version() != version || merged.Digest() != table.Merge(concurrent).Digest() {
				t.Errorf("got version %d and links in %v (%v), want version %d", merged.version(), merged.Linked(), err, version)
			}
		}
	}
}
