package cluster

import (
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/node/api/schema"
)

func TestAssessPartition(t *testing.T) {
	intact, owners := schema.CopyState{Intact: schema.PartitionSet{1}}, strings.Fields("a b c d e")
	for _, c := range []struct {
		down    string
		factors []int
		copies  schema.CopyState
		want    backup.Gap
	}{
		{"a d e", []int{0, 3}, intact, ""},
		{"b c", []int{3}, intact, backup.GapUnread},
		{"a", []int{1, 3}, intact, backup.GapUnread},
		{"b", []int{1, 2, 3}, intact, ""},
		{"a d e", []int{3, 7}, intact, backup.GapUnread},
		{"a", []int{3}, schema.CopyState{}, backup.GapUnread}, // the only intact copy is down
		{"", nil, schema.CopyState{Lost: []int{0}}, backup.GapLost},
	} {
		l, reports := backup.Summary{Unreachable: strings.Fields(c.down)}, make(map[string]*schema.RepairState)
		for _, name := range owners {
			if !slices.Contains(l.Unreachable, name) {
				reports[name] = &schema.RepairState{Copies: &c.copies}
			}
		}
		if assessPartition(&l, owners, c.factors, reports); l.Gap() != c.want {
			t.Errorf("%+v: the gap is %q", c, l.Gap())
		}
	}
}
