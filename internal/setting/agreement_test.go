package setting

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
)

//nolint:dupword // each word is the setting of one node
func TestRefusedDatabases(t *testing.T) {
	table, err := bucket.Table{}.Put("plain", bucket.Change{Policy: bucket.LWW}, 1, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	special := map[string]Values{
		"unknown": nil, "off": {}, "default": {"redis-buckets": ""}, "standalone": {"redis-buckets": "", "redis-mode": "standalone"},
		"n=1": {"redis-buckets": "a,plain", "redis-n": "1"}, "n=3": {"redis-buckets": "a,plain", "redis-n": "3"},
	}
	for nodes, want := range map[string]string{
		"a default default":          "[[0] [] []]",
		"a a default":                "[[] [] [0]]",
		"a,b a,c a,c":                "[[1] [] []]",
		"a,b a a":                    "[[] [] []]",
		"a b c":                      "[[0] [0] [0]]",
		"off a b b a":                "[[] [] [0] [0] []]",
		"a unknown unknown":          "[[] [] []]",
		"a b unknown":                "[[0] [0] []]",
		"redis-0~slot default":       "[[] []]",
		"redis-0~one standalone":     "[[] []]",
		"standalone default default": "[[] [] []]",
		"n=1 n=3 n=3":                "[[1] [] []]",
	} {
		var members []Member
		for word := range strings.FieldsSeq(nodes) {
			values, ok := special[word]
			if !ok {
				values = Values{"redis-buckets": word}
			}
			members = append(members, Member{Values: values})
		}
		got := make([][]int, len(members))
		for i, m := range members {
			got[i] = slices.Sorted(maps.Keys(DecideRefusals(m.Values, members, table).Databases))
		}
		if fmt.Sprint(got) != want {
			t.Errorf("%s: got %v, want %s", nodes, got, want)
		}
	}
}

// Two members that know of their disagreement never both serve, whichever other members each of them knows.
func TestOnlyOneSideServes(t *testing.T) {
	const size = 4
	serves := func(self, votes, known int) bool {
		members := make([]Member, size)
		for i := range members {
			if known>>i&1 == 1 {
				members[i].Values = Values{"default-n": []string{"3", "5"}[votes>>i&1]}
			}
		}
		return DecideRefusals(members[self].Values, members, bucket.Table{}).DefaultN == ""
	}
	for _, pair := range [][2]int{{0, 1}, {2, 3}} {
		a, b := pair[0], pair[1]
		for bits := range 1 << (3 * size) {
			both := 1<<a | 1<<b
			if bits>>a&1 != bits>>b&1 && serves(a, bits, bits>>size|both) && serves(b, bits, bits>>(2*size)|both) {
				t.Fatalf("members %d and %d both serve in case %012b", a, b, bits)
			}
		}
	}
}

func TestFindIgnored(t *testing.T) {
	applied := Values{"weight": "1"}
	for _, step := range []struct {
		event, configured, actual string
		want                      int
	}{
		{"the node joins", "2", "2", 0},
		{"a command changes the weight", "2", "3", 0},
		{"the file is edited", "1", "3", 1},
		{"the node restarts", "1", "3", 1},
		{"a command applies the edit", "1", "1", 0},
	} {
		var ignored []string
		ignored, applied = FindIgnored(Values{"weight": step.configured}, Values{"weight": step.actual}, applied)
		if len(ignored) != step.want {
			t.Errorf("%s: ignored %v", step.event, ignored)
		}
	}
}
