package plan

import (
	"slices"
	"testing"
)

func TestDrawIsDeterministic(t *testing.T) {
	for seed := range uint64(50) {
		if a, b := Draw(seed, Config{}).String(), Draw(seed, Config{}).String(); a != b {
			t.Fatalf("seed %d gives two different plans:\n%s\n%s", seed, a, b)
		}
	}
	if Draw(1, Config{}).String() == Draw(2, Config{}).String() {
		t.Error("seeds 1 and 2 give the same plan")
	}
}

// Every scripted scenario must occur in some plans, and must leave the plan's other operations unchanged. A
// Config that restricts the operations or faults must get no scenario.
func TestScenesAreAdded(t *testing.T) {
	forgets := []FaultKind{PowerCut, Blackout, Wipe, Rollback, SyncError}
	for _, scene := range Scenes() {
		played := 0
		for seed := range uint64(200) {
			p, bare := Draw(seed, Config{Scenes: []Scene{scene}}), Draw(seed, Config{Scenes: []Scene{}})
			if !slices.Equal(p.Ops[:len(bare.Ops)], bare.Ops) {
				t.Fatalf("seed %d: the scene %s changes the plan's other operations", seed, scene)
			}
			// Count the plans that contain the scenario. Most scenarios add operations to the plan. The one
			// that restores another cluster's backup sets RestoresForeign instead.
			if len(p.Ops) > len(bare.Ops) || p.RestoresForeign {
				played++
			}
			has := func(kinds ...FaultKind) bool {
				return slices.ContainsFunc(p.Faults, func(f Fault) bool { return slices.Contains(kinds, f.Kind) })
			}
			if has(BitRot) && has(forgets...) {
				t.Fatalf("seed %d: the scene %s combines bit rot with a fault that loses data", seed, scene)
			}
			if slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.At >= p.Length }) {
				t.Fatalf("seed %d: with the scene %s, a fault begins after the end of the plan", seed, scene)
			}
		}
		if played < 10 {
			t.Errorf("the scene %s occurs in %d of 200 seeds, want at least 10", scene, played)
		}
	}
	for _, cfg := range []Config{{Ops: 5}, {Faults: []FaultKind{}}, {Workloads: []Workload{}}} {
		if p := Draw(1, cfg); slices.ContainsFunc(p.Ops, func(o Op) bool { return o.Key >= p.Keys }) || cfg.Ops > 0 && len(p.Ops) != cfg.Ops {
			t.Errorf("the plan for the restricted configuration %v has a scene", cfg)
		}
	}
}

func TestConfigRestrictsPlan(t *testing.T) {
	for seed := range uint64(50) {
		p := Draw(seed, Config{Nodes: 4, Ops: 7, Faults: []FaultKind{Kill}, Workloads: []Workload{}})
		if p.Nodes != 4 || len(p.Ops) != 7 {
			t.Fatalf("got %d nodes and %d operations, want 4 and 7", p.Nodes, len(p.Ops))
		}
		if slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind != Kill }) {
			t.Fatalf("got faults other than kills: %v", p.Faults)
		}
		if slices.ContainsFunc(p.Ops, func(o Op) bool { return o.Sloppy || o.Async || o.Condition != Always }) {
			t.Fatalf("got sloppy, async or conditional operations: %v", p.Ops)
		}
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
		t.Errorf("want only operations 3 and 17 and the fault of n11, got %v", got)
	}
}
