package sim

import (
	"cmp"
	"slices"
	"testing"
	"time"
)

// historyRow is a history written by hand: one operation a row, in the order in which
// they ended, none beside another.
type historyRow struct {
	id       int
	kind     OpKind
	outcome  Outcome
	must     []int // of writes
	shows    []int // of reads
	deleted  bool
	floor    []int
	acked    []string
	r, w, n  int // 0: 2, 2, 3
	sloppy   bool
	async    bool
	replaces bool
}

func historyOf(rows []historyRow) *History {
	ops := make([]Op, len(rows))
	for i, t := range rows {
		ops[i] = Op{ID: t.id, Kind: t.kind, N: cmp.Or(t.n, 3), R: cmp.Or(t.r, 2), W: cmp.Or(t.w, 2), Sloppy: t.sloppy, Async: t.async}
	}
	h := NewHistory(Plan{Ops: ops}, func() time.Duration { return 0 })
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

// Each checker sees the violation that it is for, and nothing in a history that
// is right.
func TestCheckRead(t *testing.T) {
	wrote := func(id int, must ...int) historyRow { return historyRow{id: id, kind: Write, outcome: OK, must: must} }
	for _, tt := range []struct {
		name string
		rows []historyRow // the last is the read
		want []string
	}{
		{"the value that was written", []historyRow{wrote(0), {id: 1, kind: Read, outcome: OK, shows: []int{0}}}, nil},
		{"siblings", []historyRow{wrote(0), wrote(1), {id: 2, kind: Read, outcome: OK, shows: []int{0, 1}}}, nil},
		{"a value replaced", []historyRow{wrote(0), wrote(1, 0), {id: 2, kind: Read, outcome: OK, shows: []int{1}}}, nil},
		{
			"a value that was not applied",
			[]historyRow{{id: 0, kind: Write, outcome: Failed}, {id: 1, kind: Read, outcome: OK, shows: []int{0}}},
			[]string{"not applied"},
		},
		{"a value that nobody wrote", []historyRow{wrote(0), {id: 2, kind: Read, outcome: OK, shows: []int{0, 1}}}, []string{"set"}},
		{
			"a value beside what replaced it",
			[]historyRow{wrote(0), wrote(1, 0), {id: 2, kind: Read, outcome: OK, shows: []int{0, 1}}},
			[]string{"causal", "freshness"},
		},
		{"nothing after an acknowledgement", []historyRow{wrote(0), {id: 1, kind: Read, outcome: OK}}, []string{"freshness"}},
		{"nothing after an unknown outcome", []historyRow{{id: 0, kind: Write, outcome: Unknown}, {id: 1, kind: Read, outcome: OK}}, nil},
		{"nothing where quorums need not overlap", []historyRow{wrote(0), {id: 1, kind: Read, outcome: OK, r: 1}}, nil},
		{"nothing at r=1 below the floor", []historyRow{wrote(0), {id: 1, kind: Read, outcome: OK, r: 1, floor: []int{0}}}, []string{"session"}},
		{"a delete", []historyRow{wrote(0), {id: 1, kind: Delete, outcome: OK, must: []int{0}}, {id: 2, kind: Read, outcome: OK, deleted: true}}, nil},
		{
			"a value after its delete",
			[]historyRow{wrote(0), {id: 1, kind: Delete, outcome: OK, must: []int{0}}, {id: 2, kind: Read, outcome: OK, shows: []int{0}}},
			[]string{"freshness"},
		},
		{
			"nothing after an overwrite that may have replaced it",
			[]historyRow{wrote(0), {id: 1, kind: Write, outcome: OK, replaces: true}, {id: 2, kind: Read, outcome: OK, shows: []int{1}}},
			nil,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			h := historyOf(tt.rows)
			got := Checkers(h.CheckRead(h.Ops[tt.rows[len(tt.rows)-1].id]))
			if !slices.Equal(got, tt.want) {
				t.Errorf("complaints of %v, want %v", got, tt.want)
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
		{"all there", []historyRow{{id: 0, kind: Write, outcome: OK}}, []int{0}, nil, nil},
		{"a lost write", []historyRow{{id: 0, kind: Write, outcome: OK}}, nil, nil, []string{"set"}},
		{
			"a write whose nodes were all wiped",
			[]historyRow{{id: 0, kind: Write, outcome: OK}},
			nil, func(h *History) { h.RecordLoss("n0", DiskLoss{}); h.RecordLoss("n1", DiskLoss{}) }, nil,
		},
		{
			"a synced write after power cuts",
			[]historyRow{{id: 0, kind: Write, outcome: OK}},
			nil, func(h *History) {
				h.RecordLoss("n0", DiskLoss{Unsynced: true})
				h.RecordLoss("n1", DiskLoss{Unsynced: true})
			},
			[]string{"set"},
		},
		{
			"an unsynced write after power cuts",
			[]historyRow{{id: 0, kind: Write, outcome: OK, async: true}},
			nil, func(h *History) {
				h.RecordLoss("n0", DiskLoss{Unsynced: true})
				h.RecordLoss("n1", DiskLoss{Unsynced: true})
			}, nil,
		},
		{
			"a write that a stand-in had passed on to an owner that was wiped",
			[]historyRow{{id: 0, kind: Write, outcome: OK, acked: []string{"n1"}}},
			nil, func(h *History) {
				h.Ops[0].Fallbacks = map[string]string{"n1": "n0"}
				h.RecordLoss("n0", DiskLoss{})
			}, nil,
		},
		{
			"a write that a stand-in still held when its owner was wiped",
			[]historyRow{{id: 0, kind: Write, outcome: OK, acked: []string{"n1"}}},
			nil, func(h *History) {
				h.Ops[0].Fallbacks = map[string]string{"n1": "n0"}
				h.RecordLoss("n0", DiskLoss{Hinted: NewIDSet(0)})
			},
			[]string{"set"},
		},
		{
			"a resurrection",
			[]historyRow{{id: 0, kind: Write, outcome: OK}, {id: 1, kind: Delete, outcome: OK, must: []int{0}}},
			[]int{0, 1},
			nil,
			[]string{"causal", "resurrection"},
		},
		{
			"a value on a disk that was set back unnoticed",
			[]historyRow{{id: 0, kind: Write, outcome: OK}, {id: 1, kind: Write, outcome: OK, must: []int{0}}},
			[]int{0, 1},
			func(h *History) {
				h.aging = true
				h.RecordLoss("n2", DiskLoss{Unnoticed: true, SnapshotAt: h.NextSeq()})
			},
			nil,
		},
		{
			"a value that is not on the backup to which a disk was set back unnoticed",
			[]historyRow{{id: 0, kind: Write, outcome: OK}, {id: 1, kind: Write, outcome: OK, must: []int{0}}},
			[]int{0, 1},
			func(h *History) {
				h.aging = true
				h.RecordLoss("n2", DiskLoss{Unnoticed: true, SnapshotAt: h.Ops[0].Begin - 1})
			},
			[]string{"causal", "resurrection"},
		},
		{
			"a value on a disk that was set back unnoticed, where nothing is reaped",
			[]historyRow{{id: 0, kind: Write, outcome: OK}, {id: 1, kind: Write, outcome: OK, must: []int{0}}},
			[]int{0, 1},
			func(h *History) { h.RecordLoss("n2", DiskLoss{Unnoticed: true, SnapshotAt: h.NextSeq()}) },
			[]string{"causal", "resurrection"},
		},
		{
			"a value on a disk that was set back",
			[]historyRow{{id: 0, kind: Write, outcome: OK}, {id: 1, kind: Write, outcome: OK, must: []int{0}}},
			[]int{0, 1},
			func(h *History) { h.RecordLoss("n2", DiskLoss{}) },
			[]string{"causal", "resurrection"},
		},
		{"a replaced tombstone", []historyRow{
			{id: 0, kind: Write, outcome: OK},
			{id: 1, kind: Delete, outcome: OK, must: []int{0}},
			{id: 2, kind: Write, outcome: OK, must: []int{0, 1}},
		}, []int{2}, nil, nil},
	} {
		t.Run(tt.name, func(t *testing.T) {
			h := historyOf(tt.rows)
			if tt.lose != nil {
				tt.lose(h)
			}
			if got := Checkers(h.CheckFinal(0, NewIDSet(tt.live...))); !slices.Equal(got, tt.want) {
				t.Errorf("complaints of %v, want %v", got, tt.want)
			}
		})
	}
}

func TestShrinkFindsMinimalPlan(t *testing.T) {
	p := Plan{}
	for i := range 20 {
		p.Ops = append(p.Ops, Op{ID: i})
		p.Faults = append(p.Faults, Fault{Node: i})
	}
	got := Shrink(p, func(p Plan) (fails, more bool) {
		first := slices.ContainsFunc(p.Ops, func(o Op) bool { return o.ID == 3 })
		second := slices.ContainsFunc(p.Ops, func(o Op) bool { return o.ID == 17 })
		fault := slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Node == 11 })
		return first && second && fault, true
	})
	if len(got.Ops) != 2 || got.Ops[0].ID != 3 || got.Ops[1].ID != 17 || len(got.Faults) != 1 || got.Faults[0].Node != 11 {
		t.Errorf("shrunk to %v", got)
	}
}

func TestDrawIsDeterministic(t *testing.T) {
	for seed := range uint64(50) {
		if a, b := Draw(seed, Config{}).String(), Draw(seed, Config{}).String(); a != b {
			t.Fatalf("seed %d: two plans\n%s\n%s", seed, a, b)
		}
	}
	if Draw(1, Config{}).String() == Draw(2, Config{}).String() {
		t.Error("two seeds, one plan")
	}
}

// Scenes are played where nothing narrows the plan, each of them, and leave the
// rest as it is.
func TestScenesAreAdded(t *testing.T) {
	forgets := []FaultKind{PowerCut, Blackout, Wipe, Rollback, SyncError}
	for _, scene := range Scenes() {
		played := 0
		for seed := range uint64(200) {
			p, bare := Draw(seed, Config{Scenes: []Scene{scene}}), Draw(seed, Config{Scenes: []Scene{}})
			if !slices.Equal(p.Ops[:len(bare.Ops)], bare.Ops) {
				t.Fatalf("seed %d: the scene %s changes the operations beside it", seed, scene)
			}
			if len(p.Ops) > len(bare.Ops) || p.RestoresForeign { // the latter begins where the operations end
				played++
			}
			has := func(kinds ...FaultKind) bool {
				return slices.ContainsFunc(p.Faults, func(f Fault) bool { return slices.Contains(kinds, f.Kind) })
			}
			if has(BitRot) && has(forgets...) {
				t.Fatalf("seed %d: with the scene %s a record may rot of which the other copy is forgotten", seed, scene)
			}
			if slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.At >= p.Length }) {
				t.Fatalf("seed %d: a fault of the scene %s comes after the end", seed, scene)
			}
		}
		if played < 10 {
			t.Errorf("the scene %s was played by %d of 200 seeds", scene, played)
		}
	}
	for _, cfg := range []Config{{Ops: 5}, {Faults: []FaultKind{}}, {Workloads: []Workload{}}} {
		if p := Draw(1, cfg); slices.ContainsFunc(p.Ops, func(o Op) bool { return o.Key >= p.Keys }) || cfg.Ops > 0 && len(p.Ops) != cfg.Ops {
			t.Errorf("a scene in a plan narrowed to %v", cfg)
		}
	}
}

func TestConfigRestrictsPlan(t *testing.T) {
	for seed := range uint64(50) {
		p := Draw(seed, Config{Nodes: 4, Ops: 7, Faults: []FaultKind{Kill}, Workloads: []Workload{}})
		if p.Nodes != 4 || len(p.Ops) != 7 {
			t.Fatalf("%d nodes and %d operations", p.Nodes, len(p.Ops))
		}
		if slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind != Kill }) {
			t.Fatalf("faults %v", p.Faults)
		}
		if slices.ContainsFunc(p.Ops, func(o Op) bool { return o.Sloppy || o.Async || o.Condition != Always }) {
			t.Fatalf("operations %v", p.Ops)
		}
	}
}
