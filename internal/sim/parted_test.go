package sim

import (
	"testing"
	"time"
)

// splitBrainPlan has two sides of a cut, the first of these nodes and the rest, remove each
// other: who is told to remove whom, by the bits of the nodes.
func splitBrainPlan(nodes, first int, orders ...[2]int) Plan {
	p := Draw(1, Config{Ops: 1, Faults: []FaultKind{}, Scenes: []Scene{}})
	p.Nodes, p.Ops, p.Keys, p.Length = nodes, nil, 1, 45*time.Second
	p.Faults = []Fault{{Kind: SplitCluster, For: 15 * time.Second, Seed: 1<<first - 1}}
	for i, o := range orders {
		p.Faults = append(p.Faults, Fault{At: 7*time.Second + time.Duration(i)*time.Second, For: 1, Kind: ForceRemove, Node: o[0], Seed: uint64(o[1])})
	}
	return p
}

func TestOneSideSurvivesSplitBrain(t *testing.T) {
	for _, c := range []struct {
		name   string
		plan   Plan
		remain int // by their bits
	}{
		{"three against two", splitBrainPlan(5, 3, [2]int{0, 0b11000}, [2]int{3, 0b00111}), 0b00111},
		{"two against three", splitBrainPlan(5, 2, [2]int{0, 0b11100}, [2]int{3, 0b00011}), 0b11100},
		{"two against two", splitBrainPlan(4, 2, [2]int{2, 0b0011}, [2]int{0, 0b1100}), 0b0011},
		{"three, which removed one of two", splitBrainPlan(5, 3, [2]int{0, 0b01000}, [2]int{4, 0b00111}), 0b00111},
		{"three, which removed nobody", splitBrainPlan(5, 3, [2]int{3, 0b00111}), 0b11000},
	} {
		t.Run(c.name, func(t *testing.T) {
			r := Execute(t, c.plan)
			if r.Failed() {
				t.Fatal(r.Violations)
			}
			if r.Members != c.remain {
				t.Errorf("members are %05b, want %05b", r.Members, c.remain)
			}
		})
	}
}
