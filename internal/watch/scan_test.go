package watch

import (
	"slices"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// A client must start over if it may have missed a delete whose tombstone was garbage-collected. Otherwise it
// may resume from its cursor. All cases have one partition, with nodes 1 to 3 as its replicas.
func TestCheckResume(t *testing.T) {
	const floor, now = kv.Moment(100), kv.Moment(1000)
	kept, younger := RemovalHistory{Floor: floor}, RemovalHistory{Floor: now}
	forgot := RemovalHistory{Floor: floor, Reaped: map[uint16]kv.Moment{0: 600}}
	gap := RemovalHistory{Floor: floor, Gaps: map[uint16]kv.Moment{0: 600}}
	at := func(all ...kv.Moment) (p Positions) {
		for i, m := range all {
			p = p.Merge(singlePosition(kv.NodeID(i+1), m))
		}
		return p
	}
	for _, tt := range []struct {
		name      string
		cursor    Cursor
		histories map[kv.NodeID]RemovalHistory
		current   []kv.NodeID
		want      verdict
	}{
		{"zero cursor", Cursor{}, map[kv.NodeID]RemovalHistory{1: forgot, 2: forgot, 3: forgot}, nil, canResume},
		{
			"no node has collected a delete",
			Cursor{Delivered: at(500, 500, 500)},
			map[kv.NodeID]RemovalHistory{1: kept, 2: kept, 3: kept},
			nil, canResume,
		},
		{
			"an undelivered delete was collected",
			Cursor{Delivered: at(500, 500, 500)},
			map[kv.NodeID]RemovalHistory{1: forgot, 2: kept, 3: kept},
			nil, mustReset,
		},
		{
			"a delivered delete was collected",
			Cursor{Delivered: at(700, 500, 500)},
			map[kv.NodeID]RemovalHistory{1: forgot, 2: kept, 3: kept},
			nil, canResume,
		},
		{
			"one node lost its disk",
			Cursor{Delivered: at(500, 500, 500)},
			map[kv.NodeID]RemovalHistory{1: younger, 2: kept, 3: kept},
			nil, canResume,
		},
		{
			"one node is new, and the others need no scan",
			Cursor{Delivered: at(0, 500, 500)},
			map[kv.NodeID]RemovalHistory{1: kept, 2: forgot},
			[]kv.NodeID{2, 3},
			canResume,
		},
		{
			"all nodes lost their disks",
			Cursor{Delivered: at(500, 500, 500)},
			map[kv.NodeID]RemovalHistory{1: younger, 2: younger, 3: younger},
			nil, mustReset,
		},
		{
			"one node lost its disk, and the others are down",
			Cursor{Delivered: at(500, 500, 500)},
			map[kv.NodeID]RemovalHistory{1: younger},
			nil, undecided,
		},
		{
			"disconnected during the first scan",
			Cursor{Until: at(500, 500, 500), Next: merkle.Leaves / 2},
			map[kv.NodeID]RemovalHistory{1: forgot, 2: forgot, 3: forgot},
			nil, mustReset,
		},
		{"one replica has no gap", Cursor{Delivered: at(500, 500, 500)}, map[kv.NodeID]RemovalHistory{1: gap, 2: gap, 3: kept}, nil, canResume},
		{"all that reply have gaps", Cursor{Delivered: at(500, 500, 500)}, map[kv.NodeID]RemovalHistory{1: gap, 2: gap}, nil, mustReset},
		{"only another node replies", Cursor{Delivered: at(500, 500, 500, 500)}, map[kv.NodeID]RemovalHistory{4: gap}, nil, undecided},
		{"an undisturbed first scan", Cursor{Until: at(500, 500), Next: 1}, map[kv.NodeID]RemovalHistory{1: kept, 2: kept}, nil, canResume},
		{"a first scan without node 1", Cursor{Until: at(0, 500), Next: 1}, map[kv.NodeID]RemovalHistory{2: forgot}, nil, mustReset},
	} {
		owners := func(uint16) []kv.NodeID { return []kv.NodeID{1, 2, 3} }
		got, _ := tt.cursor.checkResume(0, 1, owners, tt.histories, func(id kv.NodeID) bool { return slices.Contains(tt.current, id) })
		if got != tt.want {
			t.Errorf("%s: %d, want %d", tt.name, got, tt.want)
		}
	}
}
