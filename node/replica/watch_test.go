package replica

import (
	"fmt"
	"reflect"
	"strconv"
	"testing"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage"
)

// storeNumbered stores count records, and returns the sequence number of the last.
func (r *testReplica) storeNumbered(count int, keyOf func(number string) kv.Key) kv.Moment {
	record, _ := withValue(kv.Record{}, 1, "v", 3)
	for i := range count {
		if err := r.put(message.StoreRequest{Key: keyOf(strconv.Itoa(i))}, record); err != nil {
			r.tb.Fatal(err)
		}
	}
	return r.store.Sequence()
}

func namedWith(prefix string) func(string) kv.Key {
	return func(number string) kv.Key { return kv.Key{Bucket: "b", Name: prefix + number} }
}

// collectScan returns the changes that a scan finds, page by page.
func (r *testReplica) collectScan(req watch.ScanRequest, scan func(watch.ScanRequest) ([]kv.News, watch.Leaf)) map[kv.Key]kv.News {
	found := make(map[kv.Key]kv.News)
	for req.Next < watch.Leaf(r.view.Partitions()*merkle.Leaves) {
		var news []kv.News
		news, req.Next = scan(req)
		for _, n := range news {
			found[n.Key] = n
		}
	}
	return found
}

func TestIndexFindsTheSameChangesAsLeaves(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	r.storeNumbered(3, namedWith("ann/unnumbered"))
	if err := r.enableWatch(); err != nil {
		t.Fatal(err)
	}
	cursors := []kv.Moment{
		0,
		r.storeNumbered(5, namedWith("ann/")),
		r.storeNumbered(maxScanChanges+100, namedWith("anna/")),
		r.storeNumbered(3, func(item string) kv.Key { return kv.Key{Bucket: "b", Name: "ann/1"}.Of(kv.ItemSet, item) }),
		r.storeNumbered(40, func(item string) kv.Key { return kv.Key{Bucket: "b", Name: "ann/large"}.Of(kv.ItemHash, item) }),
	}
	for _, prefix := range []string{"", "ann/", "anna/", "bob/"} {
		for i, since := range cursors {
			t.Run(fmt.Sprintf("%s from cursor %d", prefix, i), func(t *testing.T) {
				req := watch.ScanRequest{Bucket: "b", Prefix: prefix, Since: since}
				manyUnchanged := i >= 2 && (prefix == "" || prefix == "anna/")
				if _, _, indexed := r.scanIndex(req); indexed == manyUnchanged {
					t.Errorf("the index is used: %t", indexed)
				}
				r.compareScans(t, req)
			})
		}
	}
}

func (r *testReplica) compareScans(t *testing.T, req watch.ScanRequest) {
	t.Helper()
	got := r.collectScan(req, func(req watch.ScanRequest) ([]kv.News, watch.Leaf) {
		reply, err := r.Scan(t.Context(), req)
		if err != nil {
			t.Fatal(err)
		}
		return reply.Changes, reply.Next
	})
	want := r.collectScan(req, func(req watch.ScanRequest) (news []kv.News, next watch.Leaf) {
		next, err := r.scanLeaves(req, req.Next, func(n kv.News) error { news = watch.AppendChange(news, n); return nil })
		if err != nil {
			t.Fatal(err)
		}
		return news, next
	})
	if !reflect.DeepEqual(got, want) {
		t.Errorf("the scan found %d changes, which differ from the %d in the leaves", len(got), len(want))
	}
}
