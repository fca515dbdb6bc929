package history

import (
	"maps"
	"testing"
	"time"
)

// spanAt returns the span of a request that starts at the given second and takes half a second.
func spanAt(second int) Span {
	begun := time.Duration(second) * time.Second
	return Span{begun, begun + time.Second/2}
}

func put(second int, seen IDs, outcome Outcome) Write {
	return Write{Span: spanAt(second), Seen: seen, Outcome: outcome}
}

func del(second int, seen IDs, outcome Outcome) Write {
	return Write{Span: spanAt(second), Seen: seen, Delete: true, Outcome: outcome}
}

func read(second int, shown IDs) Read { return Read{Span: spanAt(second), Returned: shown} }
func final(shown IDs) Read            { return Read{Span: spanAt(100), Returned: shown, Final: true} }

func TestKeys(t *testing.T) {
	const a, b, c IDs = 1, 2, 4
	const ok = Acknowledged
	once, chain := []Write{put(1, 0, ok)}, []Write{put(1, 0, ok), put(2, a, ok), put(3, b, ok)}
	for _, tc := range []struct {
		name     string
		register bool
		writes   []Write
		reads    []Read
		broken   string // the only checker that must report a violation; empty if none may
	}{
		{"an acknowledged key stays", false, once, []Read{final(a)}, ""},
		{"an acknowledged key is lost", false, once, []Read{final(0)}, "set"},
		{"a key cannot be read", false, once, nil, "set"},
		{"an unknown write is missing", false, []Write{put(1, 0, Unknown)}, []Read{final(0)}, ""},
		{"an unknown write takes effect late", false, []Write{put(1, 0, Unknown)}, []Read{read(9, 0), final(a)}, ""},
		{"a rejected write is returned", false, []Write{put(1, 0, Refused)}, []Read{final(a)}, "set"},
		{"a value is corrupt", false, once, []Read{{Span: spanAt(2), Returned: a, Corrupt: true}, final(a)}, "set"},
		{"a value was never written", false, once, []Read{final(a | b)}, "set"},
		{"a value is returned before its write", false, once, []Read{read(0, a), final(a)}, "set"},

		{"each write replaces the last", true, chain, []Read{final(c)}, ""},
		{"the last write is lost", true, chain, []Read{final(b)}, "causal register"},
		{"concurrent writes both stay", true, []Write{put(1, 0, ok), put(2, 0, ok)}, []Read{final(a | b)}, ""},
		{"a write replaces one that it had not seen", true, []Write{put(1, 0, ok), put(2, 0, ok)}, []Read{final(b)}, "causal register"},
		{"an unknown write replaces a value", true, []Write{put(1, 0, ok), put(2, a, Unknown)}, []Read{final(b)}, ""},
		{"a missing write excuses nothing", true, []Write{put(1, 0, ok), put(2, a, Unknown)}, []Read{final(0)}, "causal register"},
		{"an unknown delete excuses a value", true, []Write{put(1, 0, ok), del(2, a, Unknown)}, []Read{final(0)}, ""},
		{"a refused delete excuses nothing", true, []Write{put(1, 0, ok), del(2, a, Refused)}, []Read{final(0)}, "causal register"},
		{"a delete drops an unseen value", true, []Write{put(1, 0, ok), put(1, 0, ok), del(2, a, ok)}, []Read{final(0)}, "causal register"},

		{"a read concurrent with the write misses it", true, once, []Read{read(1, 0), final(a)}, ""},
		{"a read after the write misses it", true, once, []Read{read(2, 0), final(a)}, "session"},
		{"a later delete excuses no read", true, []Write{put(1, 0, ok), del(5, a, ok)}, []Read{read(2, 0), final(0)}, "session"},
		{"a plain read goes back", true, []Write{put(1, 0, Unknown)}, []Read{read(2, a), read(3, 0), final(a)}, ""},
		{
			name: "a monotonic read goes back", register: true, writes: []Write{put(1, 0, Unknown)},
			reads: []Read{{Span: spanAt(2), Returned: a, Monotonic: true}, read(3, 0), final(a)}, broken: "session",
		},

		{"a deleted value returns", true, []Write{put(1, 0, ok), del(2, a, ok)}, []Read{read(3, 0), final(a)}, "no resurrection"},
		{"its ancestor returns", true, []Write{put(1, 0, ok), put(2, a, ok), del(3, b, ok)}, []Read{final(a)}, "no resurrection"},
		{"a value outlives an unknown delete", true, []Write{put(1, 0, ok), del(2, a, Unknown)}, []Read{final(a)}, ""},
	} {
		t.Run(tc.name, func(t *testing.T) {
			got := CheckKeys([]*Key{{Name: "k", Register: tc.register, Writes: tc.writes, Reads: tc.reads}})
			for _, v := range []Verdict{got.Set, got.Register, got.Session, got.Resurrection} {
				if (v.Violations > 0) != (v.Checker == tc.broken) {
					t.Errorf("%+v, and only %q should be broken", v, tc.broken)
				}
			}
		})
	}
}

func TestKeysAreCounted(t *testing.T) {
	writes := []Write{put(1, 0, Acknowledged), put(2, 1, Acknowledged), put(3, 0, Acknowledged), put(4, 0, Unknown)}
	got := CheckKeys([]*Key{{Register: true, Writes: writes, Reads: []Read{read(5, 15), read(6, 6), final(3)}}})
	if got.Acknowledged != 3 || got.Lost != 1 || got.falseSiblings != 2 || got.regressions != 1 {
		t.Errorf("%+v", got)
	}
}

func TestCounters(t *testing.T) {
	for shown, broken := range map[int64]int{9: 1, 10: 0, 13: 0, 14: 1} {
		if v := CheckCounters([]Counter{{Acknowledged: 10, Unknown: 3, Final: shown}}); v.Violations != broken {
			t.Errorf("10 acknowledged, 3 unknown, %d shown: %+v", shown, v)
		}
	}
}

func TestHomes(t *testing.T) {
	allocated := func(second int, number int64) Allocation { return Allocation{spanAt(second), Acknowledged, number} }
	for _, tc := range []struct {
		name        string
		allocations []Allocation
		contest     Contest
		broken      int
	}{
		{name: "in order", allocations: []Allocation{allocated(1, 2), allocated(1, 1), allocated(2, 3)}},
		{name: "a number twice", allocations: []Allocation{allocated(1, 1), allocated(1, 1)}, broken: 1},
		{name: "a lower number later", allocations: []Allocation{allocated(1, 2), allocated(2, 1)}, broken: 1},
		{name: "a gap for an unknown allocation", allocations: []Allocation{allocated(1, 1), {Span: spanAt(2)}, allocated(3, 3)}},
		{
			name: "a gap for a rejected allocation", broken: 1,
			allocations: []Allocation{allocated(1, 1), {Span: spanAt(2), Outcome: Refused}, allocated(3, 3)},
		},
		{name: "one winner", contest: Contest{Won: 1, Lost: 2, Home: true}},
		{name: "two winners", contest: Contest{Won: 2}, broken: 1},
		{name: "no winner without a home", contest: Contest{Lost: 3}},
		{name: "no winner at a home", contest: Contest{Lost: 3, Home: true}, broken: 1},
		{name: "the winner may not know", contest: Contest{Lost: 2, Unknown: 1, Home: true}},
	} {
		if v := CheckHomes(tc.allocations, []Contest{tc.contest}); v.Violations != tc.broken {
			t.Errorf("%s: %+v", tc.name, v)
		}
	}
}

func TestDots(t *testing.T) {
	var d Dots
	d.Observe("k", "a:1", "milk")
	d.Observe("k", "a:1", "milk")
	d.Observe("other", "a:1", "eggs")
	if v := d.Verdict(); v.Violations != 0 || v.Checked != 2 {
		t.Errorf("%+v", v)
	}
	if d.Observe("k", "a:1", "eggs"); d.Verdict().Violations != 1 {
		t.Errorf("a dot with two values was not detected: %+v", d.Verdict())
	}
}

func TestConvergence(t *testing.T) {
	equal := map[string]string{"n1": "x", "n2": "x", "n3": "x"}
	for _, tc := range []struct {
		node, hash string
		broken     int
	}{{"n1", "x", 0}, {"n4", "y", 0}, {"n3", "y", 1}, {"n1", "", 1}} {
		hashes := maps.Clone(equal)
		hashes[tc.node] = tc.hash
		if v := CheckConvergence(1, map[string]Replicas{"k": {[]string{"n1", "n2", "n3"}, hashes}}); v.Violations != tc.broken {
			t.Errorf("%v: %+v", hashes, v)
		}
	}
}

func TestStrictKeyForbidsReplacedSibling(t *testing.T) {
	both := SingleID(0) | SingleID(1)
	for strict, want := range map[bool]int{false: 0, true: 1} {
		k := &Key{
			Register: true, Strict: strict,
			Writes: []Write{{Span: Span{1, 2}, Outcome: Acknowledged}, {Span: Span{3, 6}, Seen: SingleID(0), Outcome: Acknowledged}},
			Reads:  []Read{{Span: Span{4, 5}, Returned: both}, {Span: Span{7, 8}, Returned: both, Final: true}},
		}
		if got := CheckKeys([]*Key{k}).Register; got.Violations != want {
			t.Errorf("strict %t: got the violations %q, want %d", strict, got.Examples, want)
		}
	}
}
