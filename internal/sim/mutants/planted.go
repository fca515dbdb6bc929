package main

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
)

// planted is a bug as a small edit of the production code. The edit is made in
// an overlay at build time: nothing in the code knows of it.
type planted struct {
	name   string
	breaks string // the promise, in a few words
	file   string // from the root of the module
	old    string // occurs exactly once
	new    string
	and    []edit // that it takes to make the mistake
	scene  string // that half of the plans play; empty: what the seed draws
	// watched puts a watcher into each history. Other bugs do without: the watcher's reads repair.
	watched bool

	// The test of a package that the bug fails, where random runs of the simulation meet it too
	// seldom.
	pkg, test string
}

// edit is one more change, of the same file or another.
type edit struct{ file, old, new string }

// apply returns the files that the bug changes, by path, as edited. root is that
// of the module.
func (p planted) apply(root string) (map[string][]byte, error) {
	edited := make(map[string][]byte)
	for _, e := range append([]edit{{p.file, p.old, p.new}}, p.and...) {
		source, changed := edited[e.file]
		if !changed {
			var err error
			if source, err = os.ReadFile(filepath.Join(root, e.file)); err != nil {
				return nil, err
			}
		}
		if n := bytes.Count(source, []byte(e.old)); n != 1 {
			return nil, fmt.Errorf("the edit of %s applies %d times, not once: bring it up to date", e.file, n)
		}
		edited[e.file] = bytes.Replace(source, []byte(e.old), []byte(e.new), 1)
	}
	return edited, nil
}

// bugs are mistakes that other systems made, or that the models of the design
// were asked about.
func bugs() []planted {
	return slices.Concat(requests(), homes(), groupLog(), earlyReplies(), repairs(), layouts(), watching(), estimates())
}

// requests are bugs in how requests are served.
func requests() []planted {
	return []planted{
		{
			name: "last write wins in the merge", breaks: "two writes that had not seen each other both stay",
			file: "vclock/set.go",
			old:  "	return Set[V]{Clock: s.Clock.Merge(t.Clock), Live: mergeLive(s, t)}",
			new:  "	live := mergeLive(s, t)\n	return Set[V]{Clock: s.Clock.Merge(t.Clock), Live: live[max(0, len(live)-1):]}",
		},
		{
			name: "an increment adds to what stands beside the counter", breaks: "a value that had not seen a counter stays beside it",
			file: "kv/rooted.go", scene: "counted",
			old: "	at, counts := r.basis(0)\n	if !counts {\n",
			new: "	at, counts := r.basis(0)\n	if counts = false; !counts {\n",
		},
		{
			name: "actor reused after a restart", breaks: "one dot, one value",
			file: "kv/record.go",
			old:  "out.Mine.Actor == 0 || out.Mine.Session != session {\n		out.Mine = Mine{Actor: mint(), Session: session}",
			new:  "out.Mine.Actor == 0 || out.Mine.Session != session {\n		out.Mine = Mine{Actor: 1 + vclock.Actor(mint()%3), Session: session}",
		},
		{
			name: "actor of the node, for ever", breaks: "one dot, one value, also after a wiped disk",
			file: "kv/record.go",
			old:  "out.Mine = Mine{Actor: mint(), Session: session}",
			new:  "out.Mine = Mine{Actor: 7, Session: session}",
		},
		{
			name: "new value and its dot instead of the whole record", breaks: "a replica learns all that the coordinator knew",
			file: "coordinator/internal/write/local.go",
			old:  "Encoded: kv.AppendRecord(nil, made.record)",
			new:  "Encoded: kv.AppendRecord(nil, latestAlone(made))",
			and: []edit{{
				"coordinator/internal/write/local.go", "// makeWrite applies a put",
				"func latestAlone(a Assignment) kv.Record {\n	r := a.record\n	r.Set = r.Without(func(v kv.Version) bool { return v.Dot != a.dot })\n	return r\n}\n\n// makeWrite applies a put",
			}},
		},
		{
			name: "acknowledged before it is synced", breaks: "an acknowledged write survives a power cut",
			file: "node/replica/replica.go",
			old:  "d == message.DurabilityDefault && r.sync {\n		return true, nil",
			new:  "d == message.DurabilityDefault && r.sync {\n		return false, nil",
		},
		{
			name: "acknowledged before it is committed", breaks: "w nodes hold an acknowledged write",
			file: "node/replica/store.go",
			old:  "	answer(told(err))",
			new:  "	answer(nil)",
		},
		{
			name: "a dropped hint", breaks: "what counted towards a sloppy w is kept",
			file: "node/replica/store.go",
			old:  "		if err := s.mergeIn(tx, p, s.req.Blobs); err != nil {",
			new:  "		if p.slot.Target != 0 {\n			continue\n		}\n		if err := s.mergeIn(tx, p, s.req.Blobs); err != nil {",
		},
		{
			name: "a tombstone forgotten at once", breaks: "deleted stays deleted",
			file: "kv/record.go",
			old:  "	out.IDs, out.IDFloor = mergeIDs(r, o)\n	return out.dropRetries(r.Live, o.Live)",
			new:  "	out.IDs, out.IDFloor = mergeIDs(r, o)\n	if len(out.Live) == 1 && out.Live[0].Value.Kind == KindTombstone {\n		return r\n	}\n	return out.dropRetries(r.Live, o.Live)",
		},
		{
			name: "one answer too few", breaks: "r and w owners, all of them",
			file: "coordinator/quorum/tally.go",
			old:  "		if yes < need {\n",
			new:  "		if yes < need-1 || len(t.Votes) == 0 {\n",
		},
		{
			name: "one answer for several keys", breaks: "r owners answer for each of several keys",
			file: "coordinator/batch.go",
			old:  "b.ReadOrder(p, here), p.RepliesNeeded(l.R)\n",
			new:  "b.ReadOrder(p, here), 1\n",
		},
		{
			name: "refusals counted as answers", breaks: "w owners hold what is acknowledged",
			file: "coordinator/quorum/tally.go",
			old:  "		t.setVote(Vote{Owner: owner, Reason: reason})",
			new:  "		t.setVote(Vote{Owner: owner, Yes: true, Reason: reason})",
		},
		{
			name: "overlapping quorums one short", breaks: "r + w > n means what it says",
			file: "coordinator/internal/read/get.go",
			old:  "Need: g.requiredCount(), Sloppy",
			new:  "Need: quorum.Exactly(max(1, p.RepliesNeeded(g.requiredCount())-1)), Sloppy",
		},
		{
			name: "reads by the new n alone", breaks: "a bucket's n can change at any time", scene: "resized",
			file: "coordinator/internal/read/get.go",
			old:  "p.WithWidths(b.Widths), g)",
			new:  "p, g)",
		},
		{
			name: "writes by the new n alone", breaks: "who has not heard of a new n reads what is written by it", scene: "resized",
			file: "coordinator/internal/write/routing.go",
			old:  "		pl = pl.WithWidths(widths)\n",
			new:  "",
		},
		{
			name: "a lease from one owner", breaks: "programs on a key run one after the other", scene: "taken",
			file: "coordinator/internal/lease/lease.go",
			old:  "	tally := pl.NewZonelessTally(quorum.Quorum)\n",
			new:  "	tally := pl.NewZonelessTally(quorum.One)\n",
		},
		{
			name: "a program that has run runs again", breaks: "a program is done once, whatever owners are asked", scene: "taken",
			file: "coordinator/internal/home/turn.go",
			old:  "; kept.There {",
			new:  "; kept.There && false {",
		},
		{
			name: "a field that is only read", breaks: "what a program has read holds when its changes are stored", scene: "copied",
			file: "coordinator/internal/write/editor.go",
			old:  "	return !slices.ContainsFunc(e.Seen.Read,",
			new:  "	return true || !slices.ContainsFunc(e.Seen.Read,",
		},
		{
			name: "fields that are only listed", breaks: "what a program has read of many holds, too", scene: "copied",
			file: "coordinator/message/mutation.go",
			old:  "!were[at].Known || were[at] != are[at]",
			new:  "false",
		},
		{
			name: "one quorum over all zones", breaks: "each_quorum is a majority in each zone",
			file: "coordinator/quorum/zones.go",
			old:  "	if !c.ByZone() {\n		return t\n",
			new:  "	if c.word != countLocalQuorum {\n		return t\n",
		},
		{
			name: "siblings of others replaced by a blind write", breaks: "a write replaces only what its writer had seen",
			file: "vclock/set.go",
			old:  "return seen.Covers(x.Dot) })",
			new:  "return seen.Covers(x.Dot) || len(seen) == 0 })",
		},
		{
			name: "token of a write claims what the client never saw", breaks: "seen is what the client saw",
			file: "coordinator/internal/write/assign.go",
			old:  "		return v.Value.Kind != kv.KindTombstone && !v.Value.Expired(now) && !in.isOwnVersion(v, dot)\n",
			new:  "		return false\n",
		},
		{
			name: "a retry is a new write", breaks: "a retry adds no sibling and brings nothing back",
			file: "kv/record.go",
			old:  "	if i, ok := r.findID(id); ok {\n		return r.IDs[i].Dots\n	}\n	var dots []vclock.Dot\n",
			new:  "	var dots []vclock.Dot\n	if !id.IsZero() {\n		return dots\n	}\n",
		},
		{
			name: "a pruned vector", breaks: "clocks are never pruned",
			file: "vclock/clock.go",
			old:  "	return append(append(out, c...), o...)",
			new:  "	out = append(append(out, c...), o...)\n	return out[max(0, len(out)-2):]",
		},
		{
			name: "a commit that overwrites the record", breaks: "a commit merges into the record as it is then",
			file: "node/replica/store.go",
			old:  "	if incoming.Covers(old) {",
			new:  "	if true {",
		},
		{
			name: "not applied, although state has left", breaks: "the truth about failure",
			file: "coordinator/internal/write/replicate.go",
			old:  "	e.Outcome, e.W = kv.Unknown, s.tally.Need()",
			new:  "	e.Outcome, e.W = kv.NotApplied, s.tally.Need()",
		},
		{
			name: "reads that ignore their floor", breaks: "read-your-writes and monotonic reads",
			file: "coordinator/internal/read/get.go",
			old:  "if !found.Merged.Clock.Dominates(g.Floor) {",
			new:  "if false {",
		},
		{
			name: "a write that forgets what it was told", breaks: "what was replaced stays replaced",
			file: "vclock/set.go",
			old:  "	next.Clock = s.Clock.Merge(seen).With(d)",
			new:  "	next.Clock = s.Clock.With(d)",
		},
		{
			name: "a lost attempt withdraws a lock that another has won", breaks: "an exclusive write has one holder",
			pkg: "./internal/sim", test: "TestRetriedLocksHaveOneHolder",
			file: "kv/exclusive.go",
			old:  "if claim && !r.Abandoned(id, v.Dot) {",
			new:  "if claim && false {",
		},
		{
			name: "an abandoned lock can still be won", breaks: "an exclusive write has one holder",
			pkg: "./kv", test: "TestClaimsOfAnExclusiveWrite",
			file: "kv/exclusive.go",
			old:  "case marker && m.Name == abandonField && id == own.Value.WriteID:",
			new:  "case marker && m.Name == abandonField && id == own.Value.WriteID && false:",
		},
		{
			name: "a retry leaves no claim on a lock", breaks: "an exclusive write has one holder",
			pkg: "./kv", test: "TestClaimsOfAnExclusiveWrite",
			file: "kv/exclusive.go",
			old:  "marker && of == id && m.Name == retryField",
			new:  "marker && of == id && m.Name == retryField && false",
		},
	}
}
