package liveindex

import (
	"strings"
	"testing"

	"github.com/starling-kv/starling/kv"
)

func TestIndexMustFitTheBudget(t *testing.T) {
	own, name := kv.Slot{Key: kv.Key{Bucket: "b", Name: "set"}}, strings.Repeat("a", 1<<20)
	var live kv.Record
	live.Live = []kv.Version{{Value: kv.Sibling{Kind: kv.KindValue, Stamp: 1}}}
	scan := func(visit func(string, kv.Record) error) (err error) {
		for i := 100; i > 0 && err == nil; i-- { // names of about 100 MiB in all
			err = visit(name[i:], live)
		}
		return err
	}
	for budget, fits := range map[int]bool{0: false, 90 << 20: false, 110 << 20: true} {
		l := Registry{MaxBytes: budget}
		l.Build(own, kv.ItemSet, 0, func(fn func()) error { fn(); return nil }, scan)
		if got := l.Read(own, kv.ItemSet, 0, func(*Index) {}); got != fits {
			t.Errorf("with a budget of %d bytes, the index exists: %t", budget, got)
		}
	}
}
