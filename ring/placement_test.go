package ring

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/internal/base/splitmix"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

func TestComputeRefuses(t *testing.T) {
	three := members(3)
	prev := compute(t, three, 64, nil)
	with := func(edit func(*Member)) []Member {
		ms := slices.Clone(three)
		edit(&ms[1])
		return ms
	}
	for _, tc := range []struct {
		name       string
		cluster    ClusterID
		version    uint64
		members    []Member
		partitions int
		prev       *Layout
		want       string // substring of the expected error
	}{
		{"no members", testCluster, 1, nil, 64, nil, "name at least one"},
		{"too many members", testCluster, 1, members(MaxMembers + 1), 64, nil, "at most 4096"},
		{"weight 0 everywhere", testCluster, 1, []Member{member(0, "", 0)}, 64, nil, "weight of 1 or more"},
		{"duplicate name", testCluster, 1, with(func(m *Member) { m.Name = three[0].Name }), 64, nil, "rename one"},
		{"duplicate id", testCluster, 1, with(func(m *Member) { m.ID = three[0].ID }), 64, nil, "own data directory"},
		{"duplicate address", testCluster, 1, with(func(m *Member) { m.Address = three[0].Address }), 64, nil, "own host or port"},
		{"id 0", testCluster, 1, with(func(m *Member) { m.ID = 0 }), 64, nil, "draw a random one"},
		{"no name", testCluster, 1, with(func(m *Member) { m.Name = "" }), 64, nil, "A-Z a-z 0-9"},
		{"bad name", testCluster, 1, with(func(m *Member) { m.Name = "a b" }), 64, nil, "A-Z a-z 0-9"},
		{"long name", testCluster, 1, with(func(m *Member) { m.Name = strings.Repeat("a", 65) }), 64, nil, "1 to 64"},
		{"bad zone", testCluster, 1, with(func(m *Member) { m.Zone = "eu/1" }), 64, nil, "at most 64"},
		{"bad state", testCluster, 1, with(func(m *Member) { m.State = 2 }), 64, nil, "unknown state"},
		{"bad address", testCluster, 1, with(func(m *Member) { m.Address = "nowhere" }), 64, nil, "host:port"},
		{"no partitions", testCluster, 1, three, 0, nil, "power of two"},
		{"negative partitions", testCluster, 1, three, -4, nil, "power of two"},
		{"odd partitions", testCluster, 1, three, 100, nil, "power of two"},
		{"too many partitions", testCluster, 1, three, 2 * MaxPartitions, nil, "65536"},
		{"no cluster", ClusterID{}, 1, three, 64, nil, "bootstrap"},
		{"version 0", testCluster, 0, three, 64, nil, "version 1"},
		{"old version", testCluster, 1, three, 64, prev, "use 2"},
		{"other cluster", ClusterID{1}, 2, three, 64, prev, "never merge"},
		{"other partitions", testCluster, 2, three, 128, prev, "created with 64"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			_, err := Compute(tc.cluster, tc.version, tc.members, tc.partitions, tc.prev)
			if !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), tc.want) {
				t.Errorf("got %v, want ErrInvalid with %q", err, tc.want)
			}
		})
	}
}

func TestAddresses(t *testing.T) {
	for address, want := range map[string]bool{
		"10.0.0.1:7000":                 true,
		"node-1.example.org:65535":      true,
		"[2001:db8::1]:7000":            true,
		"[fe80::1%eth0]:7000":           true,
		"":                              false,
		":7000":                         false,
		"host":                          false,
		"host:":                         false,
		"host:0":                        false,
		"host:65536":                    false,
		"host:07000":                    false,
		"host:http":                     false,
		"2001:db8::1:7000":              false,
		"[2001:db8::1:7000":             false,
		"[host]:7000":                   false,
		"ho st:7000":                    false,
		"http://host:7000":              false,
		strings.Repeat("a", 255) + ":1": false,
	} {
		if got := isAddress(address); got != want {
			t.Errorf("%q: %v, want %v", address, got, want)
		}
	}
}

func TestSmallClusters(t *testing.T) {
	for n := 1; n <= 20; n++ {
		l := compute(t, members(n), 64, nil)
		if want := min(n, MaxOwners); l.Width() != want {
			t.Errorf("%d members: %d owners, want %d", n, l.Width(), want)
		}
	}
	ms := members(3)
	ms[2].Weight = 0
	if l := compute(t, ms, 64, nil); l.Width() != 2 || loads(l, 2)[ms[2].ID] != 0 {
		t.Error("a member of weight 0 owns something")
	}
}

// Changing a member's state, name or address leaves the owner table unchanged.
func TestUnrelatedChangesMoveNothing(t *testing.T) {
	ms := members(7, 1, 1, 1)
	before := compute(t, ms, 256, nil)
	ms[3].State, ms[3].Name, ms[3].Address = StateDown, "other", "elsewhere:1"
	after := compute(t, ms, 256, before)
	if !slices.Equal(before.owners, after.owners) {
		t.Error("the table changed")
	}
	if before.Hash() == after.Hash() {
		t.Error("the hash did not change")
	}
}

func TestAncestors(t *testing.T) {
	l := compute(t, members(3), 1, nil)
	if l.Version() != 1 || len(l.Ancestors()) != 0 {
		t.Fatalf("version %d with ancestors %v", l.Version(), l.Ancestors())
	}
	all := make([]Hash, 0, MaxAncestors+5)
	for range MaxAncestors + 5 {
		all = append(all, l.Hash())
		l = compute(t, members(3), 1, l)
	}
	if got, want := l.Ancestors(), all[len(all)-MaxAncestors:]; !slices.Equal(got, want) {
		t.Errorf("%d ancestors, want the most recent %d, oldest first", len(got), len(want))
	}
}

func TestLookups(t *testing.T) {
	ms := members(5, 1, 1)
	l := compute(t, ms, 128, nil)
	for _, m := range ms {
		if got, ok := l.Member(m.ID); !ok || got != m {
			t.Errorf("Member(%s) = %v, %v", m.ID, got, ok)
		}
		if got, ok := l.MemberByName(m.Name); !ok || got != m {
			t.Errorf("MemberByName(%s) = %v, %v", m.Name, got, ok)
		}
	}
	if _, ok := l.Member(1); ok {
		t.Error("found a member that does not exist")
	}
	if _, ok := l.MemberByName("nobody"); ok {
		t.Error("found a name that does not exist")
	}
}

// The top bits of a hash select its partition, so all partitions have the same size.
func TestPartition(t *testing.T) {
	for _, tc := range []struct {
		partitions int
		hash       uint64
		want       Partition
	}{
		{1, 0, 0},
		{1, 1<<64 - 1, 0},
		{2, 1<<63 - 1, 0},
		{2, 1 << 63, 1},
		{64, 1<<64 - 1, 63},
		{MaxPartitions, 0x1234 << 48, 0x1234},
		{MaxPartitions, 1<<64 - 1, 65535},
	} {
		if got := compute(t, members(1), tc.partitions, nil).Partition(tc.hash); got != tc.want {
			t.Errorf("hash %#x of %d partitions: %d, want %d", tc.hash, tc.partitions, got, tc.want)
		}
	}
}

// Appending to the slice that Owners returns does not modify the table.
func TestOwnersAreCapped(t *testing.T) {
	l := compute(t, members(3), 2, nil)
	want := slices.Clone(l.Owners(1))
	_ = append(l.Owners(0), 42)
	if got := l.Owners(1); !slices.Equal(got, want) {
		t.Errorf("owners of partition 1 became %v, were %v", got, want)
	}
}

func TestTextForms(t *testing.T) {
	text := strings.Repeat("0f", 16)
	var h Hash
	var id ClusterID
	if err := errors.Join(h.UnmarshalText([]byte(text)), id.UnmarshalText([]byte(text))); err != nil {
		t.Fatal(err)
	}
	a, _ := h.MarshalText()
	b, _ := id.MarshalText()
	if string(a) != text || string(b) != text || h.String() != text || id.String() != text {
		t.Errorf("got %s, %s, %s, %s, want %s", a, b, h, id, text)
	}
	for _, bad := range []string{"", "0f", text + "00", strings.Repeat("xy", 16)} {
		if h.UnmarshalText([]byte(bad)) == nil || id.UnmarshalText([]byte(bad)) == nil {
			t.Errorf("read %q", bad)
		}
	}
	if got := fmt.Sprint(StateActive, StateDown, State(7)); got != "active down State(7)" {
		t.Error(got)
	}
}

// drawMembers generates between 1 and most members, in up to five zones.
func drawMembers(t *rapid.T, most int) []Member {
	zones := rapid.IntRange(1, 5).Draw(t, "zones")
	heaviest := rapid.SampledFrom([]uint32{1, 3, 1000, 1<<32 - 1}).Draw(t, "heaviest")
	ms := make([]Member, rapid.IntRange(1, most).Draw(t, "members"))
	for i := range ms {
		ms[i] = drawMember(t, i, zones, heaviest)
	}
	ms[0].Weight = max(1, ms[0].Weight)
	return ms
}

func drawMember(t *rapid.T, i, zones int, heaviest uint32) Member {
	zone := fmt.Sprintf("z%d", rapid.IntRange(1, zones).Draw(t, "zone"))
	weight := rapid.Uint32Range(min(1, heaviest-1), heaviest).Draw(t, "weight")
	return member(i, zone, weight)
}

// change returns ms after one to three random edits: a member joins, leaves, or gets a new weight or zone.
func change(t *rapid.T, ms []Member, next *int) []Member {
	ms = slices.Clone(ms)
	for range rapid.IntRange(1, 3).Draw(t, "edits") {
		i := rapid.IntRange(0, len(ms)-1).Draw(t, "which")
		switch kind := rapid.IntRange(0, 3).Draw(t, "edit"); {
		case kind == 0 || len(ms) == 1:
			ms = append(ms, drawMember(t, *next, 5, 3))
			*next++
		case kind == 1:
			ms = slices.Delete(ms, i, i+1)
		default:
			changed := drawMember(t, 0, 5, 3)
			ms[i].Weight, ms[i].Zone = changed.Weight, changed.Zone
		}
	}
	ms[0].Weight = max(1, ms[0].Weight)
	return ms
}

// checkGuarantees verifies the properties of every table: complete lists of distinct, valid owners, and no
// zone violations.
func checkGuarantees(t *rapid.T, l *Layout) {
	want := min(MaxOwners, countOwners(l.Members()))
	for p := range l.Partitions() {
		owners := l.Owners(Partition(p))
		seen := make(map[kv.NodeID]bool)
		for _, id := range owners {
			if m, ok := l.Member(id); !ok || m.Weight == 0 {
				t.Fatalf("partition %d: owner %s is not a member with a nonzero weight", p, id)
			}
			seen[id] = true
		}
		if len(seen) != want || len(owners) != want {
			t.Fatalf("partition %d: owners %v, want %d distinct", p, owners, want)
		}
	}
	if bad := zoneViolations(l); bad > 0 {
		t.Fatalf("%d zone violations", bad)
	}
}

// checkFair verifies that, at replication factor 3, every member owns close to its fair share of the
// partitions.
func checkFair(t *rapid.T, l *Layout) {
	quota := quotasOf(l, l, setSize)
	for id, load := range loads(l, setSize) {
		if off := max(load-quota[id], quota[id]-load); off > max(1, quota[id]/32) {
			t.Fatalf("node %s has load %d, its share is %d", id, load, quota[id])
		}
	}
}

// After any sequence of membership changes, each partition's owners must be valid and spread over zones, and
// the members' loads must be balanced.
func TestChangesKeepGuarantees(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		ms := drawMembers(t, 24)
		partitions := 1 << rapid.IntRange(0, 9).Draw(t, "log partitions")
		var l *Layout
		next := 100
		for step := range rapid.IntRange(1, 6).Draw(t, "steps") {
			if step > 0 {
				ms = change(t, ms, &next)
			}
			var err error
			if l, err = Compute(testCluster, uint64(step+1), ms, partitions, l); err != nil {
				t.Fatal(err)
			}
			checkGuarantees(t, l)
			checkFair(t, l)
		}
	})
}

// Compute depends only on its arguments, and not on the order of the members.
func TestComputeIsDeterministic(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		ms := drawMembers(t, 24)
		next := 100
		after := change(t, ms, &next)
		twice := func(ms []Member, prev *Layout, version uint64) *Layout {
			a, err := Compute(testCluster, version, ms, 128, prev)
			if err != nil {
				t.Fatal(err)
			}
			b, err := Compute(testCluster, version, rapid.Permutation(ms).Draw(t, "order"), 128, prev)
			if err != nil {
				t.Fatal(err)
			}
			if a.Hash() != b.Hash() {
				t.Fatal("the order of members changed the layout")
			}
			return a
		}
		twice(after, twice(ms, nil, 1), 2)
	})
}

// A single membership change must move barely more data than the theoretical minimum.
func TestMovementIsNearOptimum(t *testing.T) {
	if underRace {
		t.Skip("SKIPPED under -race: the checker is slow")
	}
	for _, shares := range [][]int{nil, {1, 1}, {1, 1, 1}, {6, 5, 4, 3, 2}} {
		t.Run(fmt.Sprint("zones", shares), func(t *testing.T) {
			rapid.Check(t, func(t *rapid.T) {
				ms := members(rapid.IntRange(4, 10).Draw(t, "members"), shares...)
				for i := range ms {
					ms[i].Weight = rapid.SampledFrom([]uint32{100, 100, 100, 50, 170, 300}).Draw(t, "weight")
				}
				checkNearOptimum(t, ms, changeOne(t, ms))
			})
		})
	}
}

// changeOne returns ms after one member has joined, left or changed its weight.
func changeOne(t *rapid.T, ms []Member) []Member {
	ms = slices.Clone(ms)
	i := rapid.IntRange(0, len(ms)-1).Draw(t, "which")
	switch rapid.IntRange(0, 2).Draw(t, "change") {
	case 0:
		return append(ms, member(100, ms[i].Zone, 100))
	case 1:
		return slices.Delete(ms, i, i+1)
	default:
		ms[i].Weight = rapid.SampledFrom([]uint32{50, 200, 400}).Draw(t, "new weight")
		return ms
	}
}

func checkNearOptimum(t *rapid.T, before, after []Member) {
	const partitions = 128
	a, err := Compute(testCluster, 1, before, partitions, nil)
	if err != nil {
		t.Fatal(err)
	}
	b, err := Compute(testCluster, 2, after, partitions, a)
	if err != nil {
		t.Fatal(err)
	}
	got, least := countMoved(a, b, setSize), optimalMoves(a, b, setSize, loads(b, setSize))
	if least < 0 {
		t.Fatal("the checker finds no table with these loads")
	}
	if got > least+least/50+2 {
		t.Fatalf("moved %d slots, but the optimum is %d", got, least)
	}
}

// powerOfTwo returns the smallest power of two that is at least n.
func powerOfTwo(n int) int {
	p := 1
	for p < n {
		p *= 2
	}
	return p
}

// Fifty consecutive changes neither degrade the balance nor move much more data than necessary.
func TestFiftyChanges(t *testing.T) {
	trials.SkipUnlessSlow(t)
	changes := 50
	if underRace {
		changes = 5
		t.Logf("SKIPPED under -race: all changes but %d", changes)
	} else if !trials.Slow() {
		changes = 10
	}
	for _, shares := range [][]int{nil, {1, 1, 1}, {6, 5, 4, 3, 2}} {
		t.Run(fmt.Sprint("zones", shares), func(t *testing.T) {
			all := members(100, shares...)
			ms, next, random := slices.Clone(all[:20]), 20, uint64(1)
			l := compute(t, ms, powerOfTwo(64*25), nil)
			sumMoved, sumLeast := map[int]int{}, map[int]int{}
			for range changes {
				random = splitmix.Hash(random)
				i := int(random % uint64(len(ms)))
				switch kind := random >> 32 % 3; {
				case len(ms) < 16 || kind == 0 && len(ms) < 25:
					ms = append(slices.Clone(ms), all[next])
					next++
				case kind == 1 || len(ms) >= 25:
					ms = slices.Delete(slices.Clone(ms), i, i+1)
				default:
					ms = slices.Clone(ms)
					ms[i].Weight = 300 - ms[i].Weight // toggles between 100 and 200
				}
				to := compute(t, ms, l.Partitions(), l)
				for _, n := range []int{1, 2, 3, 5} {
					sumMoved[n] += countMoved(l, to, n)
					sumLeast[n] += leastMoved(l, to, n)
				}
				l = to
				if worst := peakOverQuota(l, setSize); worst > 1.05 {
					t.Errorf("version %d: a node has %.3f of its share", l.Version(), worst)
				}
			}
			if bad := zoneViolations(l); bad > 0 {
				t.Errorf("%d zone violations", bad)
			}
			for _, n := range []int{1, 2, 3, 5} {
				ratio := float64(sumMoved[n]) / float64(sumLeast[n])
				t.Logf("n=%d: moved %d slots in total, lower bound %d: %.3f", n, sumMoved[n], sumLeast[n], ratio)
				if n == setSize && ratio > 1.10 {
					t.Errorf("moved %.3f times the lower bound, goal 1.10", ratio)
				}
			}
		})
	}
}

// A replacement node takes over the partitions of the old node, and at n=3 no other data moves.
func TestReplacementMovesNothingElse(t *testing.T) {
	ms := members(9, 1, 1, 1)
	gone := ms[4].ID
	before := compute(t, ms, 512, nil)
	ms[4].ID = 4711
	after := compute(t, ms, 512, before)
	for n := 1; n <= before.Width(); n++ {
		got, want := countMoved(before, after, n), loads(before, n)[gone]
		if n <= setSize && got != want || float64(got) > 1.05*float64(want) {
			t.Errorf("n=%d: moved %d slots, but the replaced node had %d", n, got, want)
		}
	}
}

// Each node shares partitions with many others, so the work of rebuilding a lost node is spread widely.
func TestPartnersAreMany(t *testing.T) {
	ms := members(30)
	l := compute(t, ms, 2048, nil)
	l = compute(t, append(ms, member(30, "", 100)), 2048, l)
	for _, m := range l.Members() {
		partners := make(map[kv.NodeID]bool)
		for p := range 2048 {
			if owners := first(l, p, setSize); slices.Contains(owners, m.ID) {
				for _, id := range owners {
					partners[id] = true
				}
			}
		}
		if len(partners) < 30 {
			t.Errorf("%s shares partitions with %d of 30 others", m.Name, len(partners)-1)
		}
	}
}
