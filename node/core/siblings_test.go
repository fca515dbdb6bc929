package core

import (
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

// A node remembers a bounded number of keys, the last ones.
func TestSeveralForgetsTheOldest(t *testing.T) {
	var s several
	r := kv.Record{}
	r.Live = []kv.Version{{Value: kv.Sibling{Kind: kv.KindValue}}, {Value: kv.Sibling{Kind: kv.KindValue}}}
	for i := range 3 * mostSeveral {
		s.changed(kv.Key{Bucket: "b", Name: strconv.Itoa(i)}, r, time.Now)
	}
	all := s.all()
	_, last := all[kv.Key{Bucket: "b", Name: strconv.Itoa(3*mostSeveral - 1)}]
	_, first := all[kv.Key{Bucket: "b", Name: strconv.Itoa(2 * mostSeveral)}]
	if len(all) != mostSeveral || !first || !last {
		t.Errorf("%d keys, the first that should be there %v, the last %v", len(all), first, last)
	}
}
