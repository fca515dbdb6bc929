package schema

import (
	"reflect"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/merkle"
)

func TestWantsRoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		partitions := rapid.IntRange(1, 5).Draw(t, "partitions")
		wants := make([]backup.Want, 0, partitions)
		for range partitions {
			w := backup.Want{Partition: rapid.IntRange(0, 1<<16-1).Draw(t, "partition")}
			w.Snapshot = rapid.Uint64().Draw(t, "snapshot")
			few := rapid.Bool().Draw(t, "few")
			for leaf := range merkle.Leaves {
				if !few || rapid.Bool().Draw(t, "leaf") {
					w.Leaves = append(w.Leaves, uint8(leaf))
				}
			}
			wants = append(wants, w)
		}
		if got, err := ParseWants(FormatWants(wants)); err != nil || !reflect.DeepEqual(got, wants) {
			t.Fatalf("%v, %v, want %v", got, err, wants)
		}
	})
	for _, bad := range []string{"", "x", "1,", "65536", "1:", "1:ff", "1@", "1@x", "-1", "1:" + strings.Repeat("g", 64)} {
		if got, err := ParseWants(bad); err == nil {
			t.Errorf("%q: %v", bad, got)
		}
	}
}
