package replica

import (
	"sync"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// These constants limit the memory of [lastItems]: 2 MiB for the ring buffer, and up to 8 MiB for the item
// names. Writes that no longer fit are forgotten, which can only make a failover slower.
const (
	maxLastItems    = 1 << 16
	maxLastItemName = 128
)

// lastItems remembers the most recently written collection items of linearizable buckets, to speed up
// failover. A key's new leader must reconcile its copy of a collection with the other replicas while clients
// wait. The copies nearly always differ only in recent items, so the leader fetches those instead of the
// whole collection. It is safe for concurrent use.
type lastItems struct {
	mu    sync.Mutex
	items []lastItem // ring buffer
	next  int
}

type lastItem struct {
	key  uint64 // hash of the key that the item belongs to
	item kv.Item
}

func (r *lastItems) noteWrite(key kv.Key, record *kv.Record) {
	if key.Kind == 0 || record.Home == nil || len(key.Item) > maxLastItemName {
		return
	}
	one := lastItem{key.Hash(), kv.Item{Kind: key.Kind, Name: key.Item}}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.next == len(r.items) {
		r.items = append(r.items, one)
	}
	r.items[r.next], r.next = one, (r.next+1)%maxLastItems
}

// listPage returns the names of the key's recently written items, newest first. The query selects the
// collection type and limits the number of names. The page's records are empty.
func (r *lastItems) listPage(key kv.Key, query message.Range) (page message.Page) {
	hash, named := key.Hash(), make(map[string]bool)
	r.mu.Lock()
	defer r.mu.Unlock()
	for back := 1; back <= len(r.items) && len(page.Names) < query.Limit; back++ {
		one := &r.items[(r.next-back+len(r.items))%len(r.items)]
		if one.key == hash && one.item.Kind == query.Kind && !named[one.item.Name] {
			named[one.item.Name], page.Names = true, append(page.Names, one.item.Name)
		}
	}
	page.Records = make([]kv.Record, len(page.Names))
	return page
}
