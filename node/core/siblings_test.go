package core

import (
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

// The tracker of keys with siblings must stay within its size limit by evicting the oldest keys.
func TestSiblingTrackerEvictsOldest(t *testing.T) {
	var s siblingTracker
	r := kv.Record{}
	r.Live = []kv.Version{{Value: kv.Sibling{Kind: kv.KindValue}}, {Value: kv.Sibling{Kind: kv.KindValue}}}
	for i := range 3 * maxSiblingKeys {
		s.noteRecord(kv.Key{Bucket: "b", Name: strconv.Itoa(i)}, r, time.Now)
	}
	all := s.copyKeys()
	_, last := all[kv.Key{Bucket: "b", Name: strconv.Itoa(3*maxSiblingKeys - 1)}]
	_, first := all[kv.Key{Bucket: "b", Name: strconv.Itoa(2 * maxSiblingKeys)}]
	if len(all) != maxSiblingKeys || !first || !last {
		t.Errorf("%d keys are tracked; oldest expected key present: %v, newest: %v", len(all), first, last)
	}
}
