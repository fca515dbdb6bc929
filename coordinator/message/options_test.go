package message

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/kv"
)

func TestHedgeText(t *testing.T) {
	for text, want := range map[string]Hedge{"auto": HedgeAuto, "off": HedgeOff, "all": HedgeAll} {
		if got, err := ParseHedge(text); err != nil || got != want {
			t.Errorf("%s: %v, %v", text, got, err)
		}
	}
	for _, text := range []string{"", "on", "Auto"} {
		if got, err := ParseHedge(text); err == nil {
			t.Errorf("%q parses as %v, want an error", text, got)
		}
	}
}

func TestSortedMeta(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var meta []kv.Meta //nolint:prealloc // a handful
		seen, inOrder := map[string]bool{}, true
		for _, name := range rapid.SliceOfN(rapid.StringMatching("[a-c]?"), 0, 4).Draw(t, "names") {
			if len(meta) > 0 && meta[len(meta)-1].Name > name || seen[name] {
				inOrder = false
			}
			seen[name] = true
			meta = append(meta, kv.Meta{Name: name})
		}
		if isSortedMeta(meta) != inOrder {
			t.Fatalf("%v: sorted %v", meta, !inOrder)
		}
	})
}
