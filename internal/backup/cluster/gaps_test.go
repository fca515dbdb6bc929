package cluster

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/node/api/schema"
)

func TestAssessPartition(t *testing.T) {
	intact, owners := schema.CopyState{Intact: schema.PartitionSet{1}}, strings.Fields("a b c d e")
	for _, c := range []struct {
		down    string
		factors []int // the default, and those of other buckets
		copies  schema.CopyState
		want    backup.Gap
		unread  []int // the unread factors up to 5
	}{
		{"a d e", []int{3, 0}, intact, "", []int{1, 5}},
		{"b c", []int{3}, intact, backup.GapUnread, []int{3}},
		{"a", []int{3, 1}, intact, backup.GapUnread, []int{1}},
		{"b", []int{1, 2, 3}, intact, "", nil},
		{"a d e", []int{3, 7}, intact, backup.GapUnread, []int{1, 5}},
		{"a", []int{3}, schema.CopyState{}, backup.GapUnread, []int{1}}, // the only intact copy is down
		{"", []int{3}, schema.CopyState{Lost: []int{0}}, backup.GapLost, nil},
	} {
		l, reports := backup.Summary{Unreachable: strings.Fields(c.down)}, make(map[string]*schema.RepairState)
		for _, name := range owners {
			if !slices.Contains(l.Unreachable, name) {
				reports[name] = &schema.RepairState{Copies: &c.copies}
			}
		}
		buckets := make([]json.RawMessage, 0, len(c.factors))
		for _, n := range c.factors[1:] {
			buckets = append(buckets, fmt.Appendf(nil, `{"bucket":"b%d","n":%[1]d}`, n))
		}
		assessPartition(&l, owners, backup.ParseBucketFactors(buckets, bucket.FactorsOf(c.factors[0])), reports)
		if unread := (l.Unread.N & (1<<5 - 1)).All(); l.Gap() != c.want || !slices.Equal(unread, c.unread) {
			t.Errorf("%+v: the gap is %q, for the factors %v", c, l.Gap(), unread)
		}
		if l.HasWholeGap() != (c.copies.Intact == nil) {
			t.Errorf("%+v: the gap affects the whole partition: %t", c, l.HasWholeGap())
		}
	}
}

func TestAssessPartitionWithoutQuorum(t *testing.T) {
	intact, three := schema.CopyState{Intact: schema.PartitionSet{1}}, bucket.FactorsOf(3)
	for name, c := range map[string]struct {
		down      string
		noQuorumN bucket.Factors
		copies    schema.CopyState
		isWhole   bool
	}{
		"the bucket is unread":          {"b c", three, intact, false},
		"the node names no factors":     {"b c", 0, intact, true},
		"the node is recovering":        {"b", three, intact, true},
		"the only intact copy is down":  {"b c", three, schema.CopyState{}, true},
		"only one of two is unread too": {"b c", three | bucket.FactorsOf(5), intact, true},
	} {
		l := backup.Summary{Unreachable: strings.Fields(c.down), NoQuorum: true, Unsettled: true, NoQuorumN: c.noQuorumN}
		report := &schema.RepairState{Copies: &c.copies}
		reports := map[string]*schema.RepairState{"a": report, "c": report, "d": report, "e": report}
		assessPartition(&l, strings.Fields("a b c d e"), backup.BucketFactors{Default: bucket.FactorsOf(5)}, reports)
		if l.HasWholeGap() != c.isWhole || l.Gap() != backup.GapUnread {
			t.Errorf("%s: the gap is %q, and affects the whole partition: %t", name, l.Gap(), l.HasWholeGap())
		}
	}
}
