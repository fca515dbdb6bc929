package backup

import (
	"reflect"
	"testing"

	"github.com/starling-kv/starling/kv"
)

func TestChangePageRefusesTruncation(t *testing.T) {
	key := kv.Key{Bucket: "b", Name: "k"}
	page := ChangePage{
		Records: AppendSent(nil, key, 0, nil), Whole: []Want{{Partition: 3, Snapshot: 5, Leaves: []uint8{0, 255}}},
		Rest: []ChangeWant{{Want{Partition: 300, Snapshot: 7, Leaves: []uint8{key.Leaf()}, After: key}, []uint64{9}}},
	}
	body := page.Append(nil)
	if got, err := DecodeChangePage(body); err != nil || !reflect.DeepEqual(got, page) {
		t.Errorf("decoded %+v, %v; want %+v", got, err, page)
	}
	for n := range body {
		if _, err := DecodeChangePage(body[:n]); err == nil {
			t.Errorf("the first %d of %d bytes pass for a page", n, len(body))
		}
	}
}

func TestChangeWantsRefuseMisplacedLeaves(t *testing.T) {
	key := kv.Key{Bucket: "b", Name: "k"}
	for _, w := range []Want{{Leaves: []uint8{2, 2}}, {Leaves: []uint8{2, 1}}, {After: key}, {Leaves: []uint8{key.Leaf() + 1}, After: key}} {
		if _, err := DecodeChangeWants(AppendChangeWants(nil, []ChangeWant{{w, make([]uint64, len(w.Leaves))}})); err == nil {
			t.Errorf("%+v is accepted", w)
		}
	}
}
