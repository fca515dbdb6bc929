package main

// layouts are bugs in how the cluster goes from one layout to the next.
func layouts() []planted {
	return []planted{
		{
			name: "no fence", breaks: "a replica refuses what was asked under another set of layouts",
			scene: "guest",
			file:  "node/replica/place.go",
			old:   "	if v.Digest() != digest {",
			new:   "	if v.Newest() == nil {",
		},
		{
			name: "quorums in the newest layout alone", breaks: "while two layouts are active, w and r owners of each answer",
			scene: "moved",
			file:  "coordinator/quorum/tally.go",
			old:   "	t.Votes = t.voteBuffer[:0]\n",
			new:   "	t.Votes, t.groups = t.voteBuffer[:0], groups[:1]\n",
		},
		{
			name: "one quorum over the union", breaks: "w and r are asked of each layout, not of all owners together",
			scene: "moved",
			file:  "coordinator/quorum/tally.go",
			old:   "	t.Votes = t.voteBuffer[:0]\n",
			new:   "	t.Votes, t.groups = t.voteBuffer[:0], [][]kv.NodeID{t.Owners()}\n",
		},
		{
			name: "retired before all is merged", breaks: "the old layout is in force until every owner has merged from every other",
			scene: "moved",
			file:  "internal/rebalance/next.go",
			old:   "	case !said.Synced:",
			new:   "	case !said.Synced && step != Retire:",
		},
		{
			name: "a member that is away is not waited for", breaks: "all members know the new layout before the old one retires",
			scene: "stuck",
			file:  "internal/rebalance/next.go",
			old:   "	case !answered:\n		return Silent, false",
			new:   "	case !answered:\n		return Silent, true",
		},
		{
			name: "merged from one owner", breaks: "each owner merges from every other one of every layout",
			scene: "moved",
			file:  "antientropy/round.go",
			old:   "	r.left[partition] = slices.DeleteFunc(r.left[partition], func(id kv.NodeID) bool { return id == source })",
			new:   "	r.left[partition] = nil",
		},
		{
			name: "what was merged before counts", breaks: "only what a source held under the new layouts counts as merged",
			scene: "moved",
			file:  "antientropy/round.go",
			old:   "		r.digest, r.owned, r.synced, r.took = land.digest, len(land.owned), false, 0\n",
			new:   "		r.digest, r.owned, r.took = land.digest, len(land.owned), 0\n		if r.synced && len(v.Active()) > 1 {\n			return\n		}\n		r.synced = false\n",
		},
		{
			name: "dropped before the owners have it", breaks: "a former owner gives up a record once all present owners hold it",
			scene: "surplus",
			file:  "internal/rebalance/cleanup/surplus.go",
			old:   "		if b[i] == 0 {",
			new:   "		if b[i] >= 0 {",
		},
		{
			name: "who is gone is let in", breaks: "a node that was removed never takes part under its id again",
			scene: "moved",
			file:  "ring/prospect.go",
			old:   "	_, found := slices.BinarySearch(p.Gone, id)\n	return found",
			new:   "	return id == 0",
		},
		{
			name: "both sides of a cut end", breaks: "of two sides that removed each other one goes on",
			scene: "parted",
			file:  "ring/removal.go",
			old:   "	return !took || len(own) > 0 && compareSides(own, by) > 0",
			new:   "	return !took || len(own) > 0",
		},
	}
}
