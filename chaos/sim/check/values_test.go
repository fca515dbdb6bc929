package check

import (
	"cmp"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
)

// historyRow is one operation of a test history. The operations run in the order of their rows, and do not
// overlap.
type historyRow struct {
	id       int
	kind     plan.OpKind
	outcome  Outcome
	must     []int // for a write, the writes that it replaces
	shows    []int // for a read, the writes that it returns
	deleted  bool
	floor    []int
	acked    []string
	r, w, n  int // 0 selects the defaults r=2, w=2 and n=3
	sloppy   bool
	async    bool
	replaces bool
}

func historyOf(rows []historyRow) *History {
	ops := make([]plan.Op, len(rows))
	for i, t := range rows {
		ops[i] = plan.Op{ID: t.id, Kind: t.kind, N: cmp.Or(t.n, 3), R: cmp.Or(t.r, 2), W: cmp.Or(t.w, 2), Sloppy: t.sloppy, Async: t.async}
	}
	h := NewHistory(plan.Plan{Ops: ops}, func() time.Duration { return 0 })
	for _, t := range rows {
		r := h.Ops[t.id]
		r.Begin, r.Outcome, r.Acked = h.NextSeq(), t.outcome, t.acked
		r.Must, r.May, r.Result = NewIDSet(t.must...), NewIDSet(t.must...), NewIDSet(t.shows...)
		r.Deleted, r.Floor, r.ReplacesAll = t.deleted, NewIDSet(t.floor...), t.replaces
		r.End = h.NextSeq()
		if r.Acked == nil {
			r.Acked = []string{"n0", "n1"}
		}
	}
	return h
}

// Each checker of reads must report its own kind of violation, and nothing for a correct history.
func TestCheckRead(t *testing.T) {
	wrote := func(id int, must ...int) historyRow {
		return historyRow{id: id, kind: plan.Write, outcome: OK, must: must}
	}
	for _, tt := range []struct {
		name string
		rows []historyRow // the last row is the read to check
		want []string
	}{
		{"read returns the written value", []historyRow{wrote(0), {id: 1, kind: plan.Read, outcome: OK, shows: []int{0}}}, nil},
		{
			"read returns concurrent writes as siblings",
			[]historyRow{wrote(0), wrote(1), {id: 2, kind: plan.Read, outcome: OK, shows: []int{0, 1}}},
			nil,
		},
		{"read returns only the newer value", []historyRow{wrote(0), wrote(1, 0), {id: 2, kind: plan.Read, outcome: OK, shows: []int{1}}}, nil},
		{
			"read returns a failed write",
			[]historyRow{{id: 0, kind: plan.Write, outcome: Failed}, {id: 1, kind: plan.Read, outcome: OK, shows: []int{0}}},
			[]string{"not applied"},
		},
		{
			"read returns a value that was never written",
			[]historyRow{wrote(0), {id: 2, kind: plan.Read, outcome: OK, shows: []int{0, 1}}},
			[]string{"set"},
		},
		{
			"read returns a value and its replacement",
			[]historyRow{wrote(0), wrote(1, 0), {id: 2, kind: plan.Read, outcome: OK, shows: []int{0, 1}}},
			[]string{"causal", "freshness"},
		},
		{"read misses an acknowledged write", []historyRow{wrote(0), {id: 1, kind: plan.Read, outcome: OK}}, []string{"freshness"}},
		{"read misses an unknown write", []historyRow{{id: 0, kind: plan.Write, outcome: Unknown}, {id: 1, kind: plan.Read, outcome: OK}}, nil},
		{"read misses a write without quorum overlap", []historyRow{wrote(0), {id: 1, kind: plan.Read, outcome: OK, r: 1}}, nil},
		{
			"read misses its token's floor",
			[]historyRow{wrote(0), {id: 1, kind: plan.Read, outcome: OK, r: 1, floor: []int{0}}},
			[]string{"session"},
		},
		{
			"tombstone",
			[]historyRow{wrote(0), {id: 1, kind: plan.Delete, outcome: OK, must: []int{0}}, {id: 2, kind: plan.Read, outcome: OK, deleted: true}},
			nil,
		},
		{
			"read returns a deleted value",
			[]historyRow{wrote(0), {id: 1, kind: plan.Delete, outcome: OK, must: []int{0}}, {id: 2, kind: plan.Read, outcome: OK, shows: []int{0}}},
			[]string{"freshness"},
		},
		{
			"read misses a value that an overwrite may have replaced",
			[]historyRow{wrote(0), {id: 1, kind: plan.Write, outcome: OK, replaces: true}, {id: 2, kind: plan.Read, outcome: OK, shows: []int{1}}},
			nil,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			h := historyOf(tt.rows)
			got := Checkers(h.CheckRead(h.Ops[tt.rows[len(tt.rows)-1].id]))
			if !slices.Equal(got, tt.want) {
				t.Errorf("got violations of %v, want %v", got, tt.want)
			}
		})
	}
}

func TestCheckFinal(t *testing.T) {
	for _, tt := range []struct {
		name string
		rows []historyRow
		live []int
		lose func(*History)
		want []string
	}{
		{"the write is present", []historyRow{{id: 0, kind: plan.Write, outcome: OK}}, []int{0}, nil, nil},
		{"a lost write", []historyRow{{id: 0, kind: plan.Write, outcome: OK}}, nil, nil, []string{"set"}},
		{
			"a write whose nodes were all wiped",
			[]historyRow{{id: 0, kind: plan.Write, outcome: OK}},
			nil, func(h *History) { h.RecordLoss("n0", DiskLoss{}); h.RecordLoss("n1", DiskLoss{}) }, nil,
		},
		{
			"a synced write after power cuts",
			[]historyRow{{id: 0, kind: plan.Write, outcome: OK}},
			nil, func(h *History) {
				h.RecordLoss("n0", DiskLoss{Unsynced: true})
				h.RecordLoss("n1", DiskLoss{Unsynced: true})
			},
			[]string{"set"},
		},
		{
			"an unsynced write after power cuts",
			[]historyRow{{id: 0, kind: plan.Write, outcome: OK, async: true}},
			nil, func(h *History) {
				h.RecordLoss("n0", DiskLoss{Unsynced: true})
				h.RecordLoss("n1", DiskLoss{Unsynced: true})
			}, nil,
		},
		{
			"a write that a fallback node handed to a replica that was then wiped",
			[]historyRow{{id: 0, kind: plan.Write, outcome: OK, acked: []string{"n1"}}},
			nil, func(h *History) {
				h.Ops[0].Fallbacks = map[string]string{"n1": "n0"}
				h.RecordLoss("n0", DiskLoss{})
			}, nil,
		},
		{
			"a write that a fallback node still held when its replica was wiped",
			[]historyRow{{id: 0, kind: plan.Write, outcome: OK, acked: []string{"n1"}}},
			nil, func(h *History) {
				h.Ops[0].Fallbacks = map[string]string{"n1": "n0"}
				h.RecordLoss("n0", DiskLoss{Hinted: NewIDSet(0)})
			},
			[]string{"set"},
		},
		{
			"a resurrection",
			[]historyRow{{id: 0, kind: plan.Write, outcome: OK}, {id: 1, kind: plan.Delete, outcome: OK, must: []int{0}}},
			[]int{0, 1},
			nil,
			[]string{"causal", "resurrection"},
		},
		{
			"a value that reappears after an undetected rollback",
			[]historyRow{{id: 0, kind: plan.Write, outcome: OK}, {id: 1, kind: plan.Write, outcome: OK, must: []int{0}}},
			[]int{0, 1},
			func(h *History) {
				h.aging = true
				h.RecordLoss("n2", DiskLoss{Unnoticed: true, SnapshotAt: h.NextSeq()})
			},
			nil,
		},
		{
			"a value that reappears although it is newer than the snapshot of the rollback",
			[]historyRow{{id: 0, kind: plan.Write, outcome: OK}, {id: 1, kind: plan.Write, outcome: OK, must: []int{0}}},
			[]int{0, 1},
			func(h *History) {
				h.aging = true
				h.RecordLoss("n2", DiskLoss{Unnoticed: true, SnapshotAt: h.Ops[0].Begin - 1})
			},
			[]string{"causal", "resurrection"},
		},
		{
			"a value that reappears after an undetected rollback, without garbage collection",
			[]historyRow{{id: 0, kind: plan.Write, outcome: OK}, {id: 1, kind: plan.Write, outcome: OK, must: []int{0}}},
			[]int{0, 1},
			func(h *History) { h.RecordLoss("n2", DiskLoss{Unnoticed: true, SnapshotAt: h.NextSeq()}) },
			[]string{"causal", "resurrection"},
		},
		{
			"a value that reappears after a detected rollback",
			[]historyRow{{id: 0, kind: plan.Write, outcome: OK}, {id: 1, kind: plan.Write, outcome: OK, must: []int{0}}},
			[]int{0, 1},
			func(h *History) { h.RecordLoss("n2", DiskLoss{}) },
			[]string{"causal", "resurrection"},
		},
		{"a replaced tombstone", []historyRow{
			{id: 0, kind: plan.Write, outcome: OK},
			{id: 1, kind: plan.Delete, outcome: OK, must: []int{0}},
			{id: 2, kind: plan.Write, outcome: OK, must: []int{0, 1}},
		}, []int{2}, nil, nil},
	} {
		t.Run(tt.name, func(t *testing.T) {
			h := historyOf(tt.rows)
			if tt.lose != nil {
				tt.lose(h)
			}
			if got := Checkers(h.CheckFinal(0, NewIDSet(tt.live...))); !slices.Equal(got, tt.want) {
				t.Errorf("got violations of %v, want %v", got, tt.want)
			}
		})
	}
}
