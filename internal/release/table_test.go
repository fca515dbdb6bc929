package release

import (
	"maps"
	"testing"

	"github.com/starling-kv/starling/kv"
)

func TestFindOldest(t *testing.T) {
	for name, c := range map[string]struct {
		table Table
		want  Number
	}{
		"upgraded":             {Table{2: {Release: Current}}, Current},
		"a later release":      {Table{2: {Release: Current + 1}}, Current},
		"an unknown member":    {nil, Previous},
		"an old member":        {Table{2: {Release: Previous}}, Previous},
		"a refused member":     {Table{2: {Release: V04}}, V04},
		"an old non-member":    {Table{2: {Release: Current}, 9: {Release: Previous}}, Previous},
		"a refused non-member": {Table{2: {Release: Current}, 9: {Release: V04}}, Previous},
	} {
		if got := c.table.FindOldest([]kv.NodeID{2}); got != c.want {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}

func TestMergeTakesOnlyLaterReports(t *testing.T) {
	report := Entry{Release: 5, Generation: 1, Start: 5}
	ours := Table{
		2: {Release: V04, Generation: 1, Start: 4},
		3: {Release: V04, Generation: 1, Start: 6},
		4: {Release: V04, Generation: 2, Start: 1},
		5: {Release: V04, Generation: 1, Start: 4, Direct: true},
	}
	got := ours.Merge(Table{1: report, 2: report, 3: report, 4: report, 5: report, 9: report}, []kv.NodeID{1, 2, 3, 4, 5, 6})
	if want := (Table{1: report, 2: report, 3: ours[3], 4: ours[4], 5: ours[5]}); !maps.Equal(got, want) || len(ours) != 4 {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestTableEncoding(t *testing.T) {
	const stored = "\x01\x01\x00\x00\x00\x00\x00\x00\x00\x07\x00\x05\x02\x03"
	want := Table{7: {Release: 5, Generation: 2, Start: 3}}
	if got, err := DecodeTable([]byte(stored)); err != nil || !maps.Equal(got, want) || string(want.Append(nil)) != stored {
		t.Errorf("decoded %v (%v), and encoded %q", got, err, want.Append(nil))
	}
	for _, bad := range []string{"", stored[:9], stored + "x", "\x02" + stored[1:]} {
		if _, err := DecodeTable([]byte(bad)); err == nil {
			t.Errorf("%q was accepted", bad)
		}
	}
}
