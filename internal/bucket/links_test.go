package bucket

import (
	"strings"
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

func TestReportedAddresses(t *testing.T) {
	c := Contact{Addresses: []string{"http://127.0.0.1:1", "https://a:1"}}
	for _, step := range []struct {
		reported  []string
		isChanged bool
		want      string
	}{
		{[]string{"https://a:1", "::"}, false, "http://127.0.0.1:1 https://a:1"},
		{[]string{"http://b:1", "https://c:1/path"}, true, "https://c:1 http://127.0.0.1:1 https://a:1 https://b:1"},
		{[]string{"https://b:1"}, false, "https://c:1 http://127.0.0.1:1 https://a:1 https://b:1"},
		{[]string{"https://d:1"}, true, "http://127.0.0.1:1 https://a:1 https://d:1"},
	} {
		next, isChanged := c.WithReported(step.reported)
		merged := Link{Contact: c}.merge(Link{Contact: next}).Contact
		if got := strings.Join(merged.ListAddresses("https://c:1", 2), " "); got != step.want || isChanged != step.isChanged {
			t.Errorf("after %v: %s (changed: %t), want %s", step.reported, got, isChanged, step.want)
		}
		c = next
	}
}
