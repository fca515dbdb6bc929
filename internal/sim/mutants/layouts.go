package main

// layoutBugs lists bugs to plant in rebalancing, which moves the cluster from one ring layout to the next.
func layoutBugs() []plantedBug {
	return []plantedBug{
		{
			name: "replicas ignore the fence", breaks: "a replica refuses requests made under another view",
			scene: "guest",
			file:  "node/replica/replica.go",
			old:   "	if v.Digest() != digest {",
			new:   "	if v.Newest() == nil {",
		},
		{
			name: "quorums use only the newest layout", breaks: "a request needs its quorum in each active layout",
			scene: "moved",
			file:  "coordinator/quorum/tally.go",
			old:   "	t.Votes = t.voteBuffer[:0]\n",
			new:   "	t.Votes, t.groups = t.voteBuffer[:0], groups[:1]\n",
		},
		{
			name: "one quorum spans both layouts", breaks: "a request needs its quorum in each active layout",
			scene: "moved",
			file:  "coordinator/quorum/tally.go",
			old:   "	t.Votes = t.voteBuffer[:0]\n",
			new:   "	t.Votes, t.groups = t.voteBuffer[:0], [][]kv.NodeID{t.Owners()}\n",
		},
		{
			name: "a layout retires before the merge", breaks: "the old layout stays until every replica has merged from all others",
			scene: "moved",
			file:  "internal/rebalance/step.go",
			old:   "	case !status.Synced:",
			new:   "	case !status.Synced && step != Retire:",
		},
		{
			name: "rebalancing skips an unreachable member", breaks: "all members know the new layout before the old one retires",
			scene: "stuck",
			file:  "internal/rebalance/step.go",
			old:   "	case !replied:\n		return ReasonUnreachable, false",
			new:   "	case !replied:\n		return ReasonUnreachable, true",
		},
		{
			name: "a new replica merges from one source", breaks: "each replica merges from all replicas of all layouts",
			scene: "moved",
			file:  "antientropy/rounds.go",
			old:   "	r.pending[partition] = slices.DeleteFunc(r.pending[partition], func(id kv.NodeID) bool { return id == source })",
			new:   "	r.pending[partition] = nil",
		},
		{
			name: "a merge from before the layout change counts", breaks: "only merges under the new layouts count",
			scene: "moved",
			file:  "antientropy/rounds.go",
			old:   "		r.digest, r.owned, r.synced, r.lastDuration = ownership.digest, len(ownership.owned), false, 0\n",
			new:   "		r.digest, r.owned, r.lastDuration = ownership.digest, len(ownership.owned), 0\n		if r.synced && len(v.Active()) > 1 {\n			return\n		}\n		r.synced = false\n",
		},
		{
			name: "a former replica drops records early", breaks: "a former replica keeps a record until all current replicas have it",
			scene: "surplus",
			file:  "internal/rebalance/cleanup/cleaner.go",
			old:   "		if b[i] == 0 {",
			new:   "		if b[i] >= 0 {",
		},
		{
			name: "a removed node can rejoin", breaks: "a removed node's ID is never used again",
			scene: "moved",
			file:  "ring/prospect.go",
			old:   "	_, found := slices.BinarySearch(p.Gone, id)\n	return found",
			new:   "	return id == 0",
		},
		{
			name: "both sides of a partition shut down", breaks: "if two sides remove each other, one keeps running",
			scene: "parted",
			file:  "ring/removal.go",
			old:   "	return !removed || len(own) > 0 && compareSides(own, by) > 0",
			new:   "	return !removed || len(own) > 0",
		},
		{
			name: "a starting node trusts its layouts", breaks: "the only layout is never withdrawn",
			file: "node/core/rebalance.go",
			old:  "	if c.IsAdmitted() {",
			new:  "	if true {",
			pkg:  "./internal/sim", test: "TestWatchedRegressionSeeds",
		},
		{
			name: "a non-member keeps an overruled view", breaks: "every layout change finishes",
			file: "node/membership/views.go",
			old:  "self != 0 && !member &&",
			new:  "self != 0 && !member && false &&",
			pkg:  "./internal/sim", test: "TestWatchedRegressionSeeds",
		},
		{
			name: "a member merges an overruled view", breaks: "an old layout stays active until all replicas have caught up",
			file: "internal/rebalance/syncer.go",
			old:  "	if k.overrulesSender(w, received.view) {",
			new:  "	if false {",
			pkg:  "./internal/rebalance", test: "TestSyncWithOverruledNode",
		},
		{
			name: "a late update restores an overruled view", breaks: "a node announces its latest stored view",
			file: "node/membership/views.go",
			old:  "serial > v.durableSerial",
			new:  "!v.Durable().Contains(*merged)",
			pkg:  "./node/membership", test: "TestLateUpdateDoesNotRestoreAView",
		},
		{
			name: "a removal builds on the removed side's proposal", breaks: "only the named nodes leave",
			file: "internal/rebalance/plan_layout.go",
			old:  "	return Situation{View: p.View, Prospect: p.Prospect}.isProposalForeign()",
			new:  "	return false",
			pkg:  "./internal/rebalance", test: "TestRequestsDuringProposalOfRemovedSide",
		},
		{
			name: "the removed side's proposal stays", breaks: "every layout change finishes",
			file: "internal/rebalance/step.go",
			old:  "	return pending.Proposed() != nil &&",
			new:  "	return false &&",
			pkg:  "./internal/sim", test: "TestWatchedRegressionSeeds",
		},
	}
}
