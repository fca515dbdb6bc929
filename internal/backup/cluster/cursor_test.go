package cluster

import (
	"net/http"
	"net/http/httptest"
	"strconv"
	"testing"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// A leaf that exceeds a chunk needs several requests, each of which continues behind the last record.
func TestHeavyLeafIsReadOnce(t *testing.T) {
	const items = 20
	key, value := kv.Key{Bucket: "b", Name: "large", Kind: kv.CollectionKinds()[0]}, make([]byte, ReadChunkBytes/8)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		first := 0
		if after, err := schema.ParseAfter(r.URL.Query().Get("after")); err == nil {
			first, _ = strconv.Atoi(after.Item)
			first++
		}
		for i := first; i < items; i++ {
			item := key
			item.Item = strconv.Itoa(i)
			_, _ = w.Write(backup.AppendSent(nil, item, 1, value))
		}
	}))
	defer server.Close()
	count, s := 0, newTestCluster([]string{"n1"}, server.URL, "n1")
	wants := []backup.Want{{Leaves: []uint8{key.Leaf()}}}
	err := s.readFrom(t.Context(), Member{URL: server.URL}, wants, func(records []backup.Record) error {
		for _, r := range records {
			if r.Key.Item != strconv.Itoa(count) {
				t.Fatalf("got item %s, want %d", r.Key.Item, count)
			}
			count++
		}
		return nil
	})
	if err != nil || count != items {
		t.Errorf("read %d of %d items: %v", count, items, err)
	}
}
