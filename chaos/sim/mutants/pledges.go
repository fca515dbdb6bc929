package main

// pledgeBugs lists bugs in the rounds of garbage collection that leave out members.
func pledgeBugs() []plantedBug {
	const (
		asksHolders = "a round asks every member that holds a copy"
		refusesLate = "no node accepts a record from before a narrow round"
	)
	return []plantedBug{
		{
			name: "a pledge counts for every bucket", breaks: asksHolders,
			pkg: "./chaos/sim", test: "TestNarrowRoundsSpareOnlyPledgedBuckets",
			file: "internal/reap/pledge/table.go",
			old:  "t.pledges[id].Excluded.Has(bucket, partition)",
			new:  "t.pledges[id].Excluded.Partitions().Has(partition)",
		},
		{
			name: "a pledge overlooks fallback copies", breaks: asksHolders,
			pkg: "./chaos/sim", test: "TestCopyElsewhereBlocksNarrowRounds",
			file: "internal/reap/pledge/keeper/update.go",
			old:  "range store.FallbackTargets() {",
			new:  "range store.FallbackTargets()[:0] {",
		},
		{
			name: "a pledge overlooks the node's own records", breaks: asksHolders,
			pkg: "./chaos/sim", test: "TestCopyElsewhereBlocksNarrowRounds",
			file: "internal/reap/pledge/keeper/update.go",
			old:  "merkle.Leaves-1, visit)",
			new:  "merkle.Leaves-1, func(kv.Key, kv.Record, uint64) error { return nil })",
		},
		{
			name: "a pledge relies on the scan before the refusal", breaks: asksHolders,
			pkg: "./chaos/sim", test: "TestQueuedCopyPreventsAPledge",
			file: "internal/reap/pledge/keeper/update.go",
			old:  "excluded.Plus(u.findVacant(ctx, vacant))",
			new:  "excluded.Plus(vacant)",
		},
		{
			name: "a pledge needs no checkpoint", breaks: asksHolders,
			pkg: "./chaos/sim", test: "TestBriefRollbackKeepsAPledge",
			file: "internal/reap/pledge/keeper/update.go",
			old:  "u.cfg.Ledger.AwaitCheckpoint(ctx)",
			new:  "ctx.Err()",
		},
		{
			name: "a round does not wait for witnesses", breaks: "a round's number outlives its participants",
			pkg: "./chaos/sim", test: "TestNarrowRoundOutlivesAllReplicas",
			file: "internal/reap/witness.go",
			old:  "j.err = j.checkWitnesses(known, informed[j])",
			new:  "_ = informed",
		},
		{
			name: "a witness stores nothing", breaks: "a round's number outlives its participants",
			pkg: "./chaos/sim", test: "TestNarrowRoundOutlivesAllReplicas",
			file: "internal/reap/pledge/keeper/keeper.go",
			old:  "LearnReapNumbers(ctx, numbers, nil)",
			new:  "LearnReapNumbers(ctx, nil, nil)",
		},
		{
			name: "a write ignores the pledge", breaks: refusesLate,
			pkg: "./chaos/sim", test: "TestLateRecordAfterNarrowRound",
			file: "node/replica/write.go",
			old:  "s.checkWritePledge(slot); err != nil {",
			new:  "s.checkWritePledge(slot); false {",
		},
		{
			name: "a repair ignores the pledge", breaks: refusesLate,
			pkg: "./chaos/sim", test: "TestLateRecordAfterNarrowRound",
			file: "node/replica/repair.go",
			old:  "r.checkPledge(slot); err != nil {",
			new:  "r.checkPledge(slot); false {",
		},
		{
			name: "a withdrawal does not store reap numbers", breaks: refusesLate,
			pkg: "./chaos/sim", test: "TestLateRecordAfterNarrowRound",
			file: "internal/reap/pledge/keeper/update.go",
			old:  "LearnReapNumbers(ctx, numbers, reserved)",
			new:  "LearnReapNumbers(ctx, nil, reserved)",
		},
		{
			name: "a wiped node accepts pledged buckets", breaks: refusesLate,
			pkg: "./chaos/sim", test: "TestLateRecordAfterNarrowRound",
			file: "internal/reap/pledge/keeper/keeper.go",
			old:  "losses != k.state.Load().DataLosses || !isMember",
			new:  "losses == 0 && !isMember",
		},
		{
			name: "a wiped anchor vouches for the reap number", breaks: refusesLate,
			pkg: "./chaos/sim", test: "TestLateRecordAfterNarrowRound",
			file: "internal/reap/pledge/release.go",
			old:  " && !reports[id].Refused.Has(bucket, p)",
			new:  "",
		},
		{
			name: "one anchor releases a pledge", breaks: "a withdrawal survives a lost disk and a change of the layout",
			pkg: "./chaos/sim", test: "TestWithdrawalNeedsTwoAnchors",
			file: "internal/reap/pledge/release.go",
			old:  "2*len(replied) < len(anchors) &&",
			new:  "len(replied) == 0 &&",
		},
		{
			name: "the anchors of another view release a pledge", breaks: "a withdrawal survives a lost disk and a change of the layout",
			pkg: "./internal/reap/pledge", test: "TestWithdrawalIgnoresOtherViewsAndPledges",
			file: "internal/reap/pledge/release.go",
			old:  " || r.View != w.View",
			new:  "",
		},
		{
			name: "catching up does not copy pledges and numbers", breaks: "a withdrawal survives a lost disk and a change of the layout",
			pkg: "./chaos/sim", test: "TestNarrowRoundsAfterALeave",
			file: "internal/reap/pledge/keeper/keeper.go",
			old:  "if k.table.Current().Digest() == 0 {",
			new:  "if true {",
		},
		{
			name: "a member that was down is not asked for its numbers", breaks: "a restore does not undo a delete after two disks were lost",
			pkg: "./chaos/sim", test: "TestEmptyMajorityLearnsReapNumbers",
			file: "node/core/admission.go",
			old:  "a.reported.Load(member); hasReported {",
			new:  "a.reported.Load(member); hasReported || true {",
		},
		{
			name: "participants do not compare their pledges", breaks: asksHolders,
			pkg: "./internal/reap", test: "TestPledgeExcusesOnlyItsBucket",
			file: "internal/reap/roster.go",
			old:  " ^ r.pledges.HashVersions(r.members)",
			new:  "",
		},
		{
			name: "a bucket is pledged before all members know it", breaks: "a wiped node learns which buckets to refuse",
			pkg: "./chaos/sim", test: "TestPledgesWaitForAllMembers",
			file: "internal/reap/pledge/table.go",
			old:  "return !named",
			new:  "return !named && false",
		},
		{
			name: "an upgraded node keeps its stored pledges", breaks: "no round relies on a pledge that release 0.4 may have broken",
			pkg: "./chaos/sim", test: "TestOldReleaseVoidsPledges",
			file: "internal/reap/pledge/keeper/keeper.go",
			old:  "state.Start+1 != c.Store.Starts()",
			new:  "false",
		},
	}
}
