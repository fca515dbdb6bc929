package quorum

import (
	"flag"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/kv"
)

var update = flag.Bool("update", false, "rewrite the golden files in testdata with the current output")

// modelTally is a naive reference implementation of Tally. It keeps every reply, and computes its state by
// trying every possible outcome of the outstanding replies.
type modelTally struct {
	need   Count
	groups [][]kv.NodeID
	// in order of arrival: "yes 1" (node 1 succeeded), "no 2" (node 2 failed), "3 for 1" (node 3 succeeded as
	// node 1's fallback)
	replies []string
}

// countSuccesses returns how many replicas in group have succeeded, directly or through a fallback node.
func (d modelTally) countSuccesses(group []kv.NodeID, replies []string) int {
	succeeded := map[kv.NodeID]bool{}
	fallbackOf := map[kv.NodeID]kv.NodeID{}
	for _, s := range replies {
		var owner, by kv.NodeID
		switch {
		case scanReply(s, "yes %d", &owner):
			if by := fallbackOf[owner]; by != 0 {
				delete(fallbackOf, owner)
			}
			succeeded[owner] = true
		case scanReply(s, "%d for %d", &by, &owner):
			isOwner := slices.ContainsFunc(d.groups, func(g []kv.NodeID) bool { return slices.Contains(g, by) })
			busy := false
			for _, other := range fallbackOf {
				busy = busy || other == by
			}
			if !isOwner && !busy && !succeeded[owner] {
				succeeded[owner], fallbackOf[owner] = true, by
			}
		}
	}
	n := 0
	for _, id := range group {
		if succeeded[id] {
			n++
		}
	}
	return n
}

func scanReply(s, format string, into ...any) bool {
	n, err := fmt.Sscanf(s, format, into...)
	return err == nil && n == len(into)
}

func (d modelTally) isReached(replies []string) bool {
	for _, g := range d.groups {
		if d.countSuccesses(g, replies) < min(d.need.Of(len(g)), len(g)) {
			return false
		}
	}
	return true
}

// isLost reports whether the quorum can no longer be reached, even if all outstanding replicas succeed.
func (d modelTally) isLost() bool {
	replied := map[kv.NodeID]bool{}
	for _, s := range d.replies {
		var owner, by kv.NodeID
		if scanReply(s, "yes %d", &owner) || scanReply(s, "no %d", &owner) {
			replied[owner] = true
		}
		if scanReply(s, "%d for %d", &by, &owner) && d.countSuccesses([]kv.NodeID{owner}, d.replies) == 1 {
			replied[owner] = true
		}
	}
	var open []kv.NodeID
	for _, g := range d.groups {
		for _, id := range g {
			if !replied[id] && !slices.Contains(open, id) {
				open = append(open, id)
			}
		}
	}
	for ways := range 1 << len(open) {
		replies := slices.Clone(d.replies)
		for i, id := range open {
			if ways>>i&1 == 1 {
				replies = append(replies, fmt.Sprintf("yes %d", id))
			}
		}
		if d.isReached(replies) {
			return false
		}
	}
	return true
}

func TestTallyMatchesModel(t *testing.T) {
	anyNode := rapid.Uint64Range(1, 7)
	rapid.Check(t, func(t *rapid.T) {
		d := modelTally{need: anyCount(5).Draw(t, "need")}
		for range rapid.IntRange(1, 3).Draw(t, "layouts") {
			list := rapid.Permutation([]kv.NodeID{1, 2, 3, 4, 5}).Draw(t, "preference")
			d.groups = append(d.groups, list[:rapid.IntRange(1, 5).Draw(t, "n")])
		}
		tally := NewTally(d.need, d.groups)
		for range rapid.IntRange(0, 12).Draw(t, "answers") {
			owner, by := kv.NodeID(anyNode.Draw(t, "owner")), kv.NodeID(anyNode.Draw(t, "by"))
			switch rapid.IntRange(0, 2).Draw(t, "answer") {
			case 0:
				tally.Yes(owner)
				d.replies = append(d.replies, fmt.Sprintf("yes %d", owner))
			case 1:
				tally.No(owner, errConnRefused)
				d.replies = append(d.replies, fmt.Sprintf("no %d", owner))
			case 2:
				tally.RecordFallback(owner, by)
				d.replies = append(d.replies, fmt.Sprintf("%d for %d", by, owner))
			}
			if got := tally.Progress(); (got == Reached) != d.isReached(d.replies) || (got == Lost) != d.isLost() {
				t.Fatalf("%v of %v after the replies %q: progress %d differs from the model", d.need, d.groups, d.replies, got)
			}
		}
	})
}

func firstN(owners []kv.NodeID, n int) []kv.NodeID { return owners[:min(n, len(owners))] }

// anyCount generates a number up to n, or the keyword quorum or all.
func anyCount(n int) *rapid.Generator[Count] {
	return rapid.OneOf(rapid.Map(rapid.IntRange(1, n), Exactly), rapid.SampledFrom([]Count{Quorum, All}))
}

// A read and a write must share a replica if r + w exceeds the n of both requests, even in a cluster with
// fewer than n members.
func TestTalliesOverlap(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		members := []kv.NodeID{1, 2, 3, 4, 5, 6, 7}[:rapid.IntRange(1, 7).Draw(t, "members")]
		type request struct {
			n    int
			need Count
		}
		draw := func(label string) request {
			n := rapid.IntRange(1, 9).Draw(t, label+" n")
			return request{n, anyCount(n).Draw(t, label)}
		}
		collect := func(q request, label string) map[kv.NodeID]bool {
			tally, counted := NewTally(q.need, [][]kv.NodeID{firstN(members, q.n)}), map[kv.NodeID]bool{}
			for _, id := range rapid.Permutation(firstN(members, q.n)).Draw(t, label) {
				if tally.Progress() != Reached {
					tally.Yes(id)
					counted[id] = true
				}
			}
			return counted
		}
		w, r := draw("w"), draw("r")
		if w.need.Of(w.n)+r.need.Of(r.n) <= max(w.n, r.n) {
			return
		}
		wrote, overlaps := collect(w, "wrote"), false
		for id := range collect(r, "read") {
			overlaps = overlaps || wrote[id]
		}
		if !overlaps {
			t.Fatalf("r=%v and w=%v do not overlap in %d members", r, w, len(members))
		}
	})
}

// TestTallyScripts feeds replies to a Tally and checks its state after each one. The cases are in
// testdata/tally*.txt. A case begins with the required count and the replica sets, followed by one reply per
// line. The expected output follows the "----" line:
//
//	need=2 (n1 n2 n3) (n2 n3 n4)
//	n1 yes
//	n3 no
//	n5 for n2
//	----
//	           n1 n2 n3 | n2 n3 n4
//	n1 yes     x        |           open, 2 missing
//
// The output has one column per replica. It shows "x" for a success, "-" for a failure, or the name of the
// fallback node that replied for the replica.
func TestTallyScripts(t *testing.T) {
	coordtest.RunScripts(t, "testdata/tally*.txt", *update, runTallyScript)
}

func runTallyScript(t *testing.T, script string) string {
	t.Helper()
	var tally *Tally
	var groups [][]kv.NodeID
	var out strings.Builder
	width := 0
	lines := strings.Split(script, "\n")
	for _, line := range lines {
		width = max(width, len(line))
	}
	for _, line := range lines {
		f := strings.Fields(line)
		switch {
		case f[0] == "#":
		case strings.HasPrefix(line, "need="):
			need, list, _ := strings.Cut(strings.TrimPrefix(line, "need="), " ")
			k, err := ParseCount(need)
			if err != nil {
				t.Fatal(line, err)
			}
			width, groups = 10, parseGroups(t, list)
			tally = NewTally(k, groups)
			fmt.Fprintf(&out, "%*s %s\n", width, "", strings.TrimRight(formatRow(groups, shortName), " "))
		default:
			applyReply(t, tally, f)
			fmt.Fprintf(&out, "%-*s %s%s\n", width, line, formatRow(groups, func(id kv.NodeID) string {
				v, replied := tally.VoteOf(id)
				switch {
				case v.Fallback != 0:
					return shortName(v.Fallback)
				case v.Yes:
					return "x"
				case replied:
					return "-"
				}
				return ""
			}), formatProgress(tally))
		}
	}
	return out.String()
}

func applyReply(t *testing.T, tally *Tally, f []string) {
	t.Helper()
	who := parseNode(t, f[0])
	switch strings.Join(f[1:], " ") {
	case "yes":
		tally.Yes(who)
	case "no":
		tally.No(who, errConnRefused)
	default:
		if len(f) != 3 || f[1] != "for" {
			t.Fatalf("cannot read %q", f)
		}
		tally.RecordFallback(parseNode(t, f[2]), who)
	}
}

func parseGroups(t *testing.T, list string) [][]kv.NodeID {
	t.Helper()
	var groups [][]kv.NodeID
	for g := range strings.SplitSeq(strings.Trim(list, "()"), ") (") {
		var group []kv.NodeID
		for name := range strings.FieldsSeq(g) {
			group = append(group, parseNode(t, name))
		}
		groups = append(groups, group)
	}
	return groups
}

func parseNode(t *testing.T, name string) kv.NodeID {
	t.Helper()
	n, err := strconv.Atoi(strings.TrimPrefix(name, "n"))
	if err != nil {
		t.Fatalf("%q is not a node name", name)
	}
	return kv.NodeID(n)
}

func formatRow(groups [][]kv.NodeID, cell func(kv.NodeID) string) string {
	var out strings.Builder
	for i, g := range groups {
		if i > 0 {
			out.WriteString("| ")
		}
		for _, id := range g {
			fmt.Fprintf(&out, "%-3s", cell(id))
		}
	}
	return out.String()
}

func formatProgress(tally *Tally) string {
	missing := 0 // the largest number of replies that any replica set still needs
	for i, g := range tally.groups {
		yes, _ := tally.CountIn(g)
		missing = max(missing, tally.NeededIn(i)-yes)
	}
	state := map[Progress]string{Pending: "open", Lost: "lost"}[tally.Progress()]
	if state == "" {
		return "  reached"
	}
	return fmt.Sprintf("  %s, %d missing", state, missing)
}

func shortName(id kv.NodeID) string { return fmt.Sprintf("n%d", id) }
