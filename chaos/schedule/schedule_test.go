package schedule

import (
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"
)

func firstFaults(s Schedule, n int) (faults []Fault) {
	for f := range s.Faults() {
		if faults = append(faults, f); len(faults) == n {
			break
		}
	}
	return faults
}

func TestOneSeedOneSchedule(t *testing.T) {
	of := func(seed uint64) []Fault { return firstFaults(Schedule{Seed: seed, Mixes: DefaultMixes()}, 100) }
	if one, again, other := of(1), of(1), of(61); !reflect.DeepEqual(one, again) || reflect.DeepEqual(one, other) {
		t.Error("equal seeds must give equal schedules, and different seeds different ones")
	}
}

func TestEachRoundHasEveryKind(t *testing.T) {
	mixes := DefaultMixes()
	for round := range slices.Chunk(firstFaults(Schedule{Seed: 5, Mixes: mixes}, 3*len(mixes)), len(mixes)) {
		for _, k := range Kinds() {
			if !slices.ContainsFunc(round, func(f Fault) bool { return slices.Contains(f.Mix, k) }) {
				t.Errorf("a round lacks %s", k)
			}
		}
	}
	for _, m := range mixes {
		if parsed, err := ParseMix(m.String()); err != nil || !slices.Equal(parsed, m) {
			t.Errorf("%v is read as %v, %v", m, parsed, err)
		}
	}
}

func TestHoldsAndVariantsRotate(t *testing.T) {
	holds := []time.Duration{time.Second, time.Minute}
	faults := firstFaults(Schedule{Seed: 9, Mixes: []Mix{{Kill, Pause, Delay, Clock}}, Holds: holds}, 20)
	for i, f := range faults {
		if f.Hold != holds[i%2] || f.Parts[0].Variant != faults[0].Parts[0].Variant+i {
			t.Errorf("fault %d: %+v", i, f)
		}
		victims := []int{f.Parts[0].VictimOrder(3)[0], f.Parts[1].VictimOrder(3)[0], f.Parts[3].VictimOrder(3)[0]}
		if slices.Sort(victims); !slices.Equal(victims, []int{0, 1, 2}) {
			t.Errorf("fault %d has the victims %v", i, victims)
		}
	}
}

func TestBadMixes(t *testing.T) {
	for text, want := range map[string]string{
		"kil": "choose from", "": "choose from", "kill+kill": "named twice", "restart-empty+kill": "combined only with",
		"cut+flap": "one of", "kill+pause+clock+memory": "at most three faults",
	} {
		if _, err := ParseMix(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v", text, err)
		}
	}
}

func TestPartitionBlocksLinks(t *testing.T) {
	for _, tc := range []struct {
		kind          Kind
		turn, blocked int
	}{{Cut, 0, 12}, {Cut, 1, 8}, {Flap, 0, 12}, {Bridge, 0, 8}, {OneWay, 0, 4}, {OneWay, 1, 4}} {
		links, blocked := Part{Kind: tc.kind, Variant: tc.turn}.Partition(5), 0
		for pair := range 25 {
			if links.Blocked(pair/5, pair%5) {
				blocked++
			}
		}
		if blocked != tc.blocked {
			t.Errorf("%+v: %+v blocks %d directions", tc, links, blocked)
		}
	}
}

func TestHasQuorum(t *testing.T) {
	bridge := Partition{[]int{0, 1}, []int{3, 4}, true, true}
	deaf := Partition{[]int{0}, []int{1, 2, 3, 4}, true, false}
	for i, tc := range []struct {
		links  Partition
		member int
		owners []int
		want   bool
	}{
		{bridge, 0, []int{1, 2, 3}, true},
		{bridge, 0, []int{0, 3, 4}, false},
		{bridge, 2, []int{0, 3, 4}, true},
		{deaf, 0, []int{0, 1, 2}, false},
		{deaf, 4, []int{0, 1, 2}, true},
	} {
		if tc.links.HasQuorum(tc.member, tc.owners) != tc.want {
			t.Errorf("case %d: %+v", i, tc)
		}
	}
}
