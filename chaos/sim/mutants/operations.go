package main

// operationBugs lists bugs in the operations that must be refused where they would lose writes.
func operationBugs() []plantedBug {
	const catchUp, core, fence = "coordinator/internal/home/catchup.go", "node/core/buckets.go", "internal/bucket/migration/fence.go"
	inSwitch := func(name, test, file, old, replacement string) plantedBug {
		return plantedBug{
			name: "switch: " + name, breaks: "turning homes on discards no acknowledged write",
			pkg: "./chaos/sim", test: test, file: file, old: old, new: replacement,
		}
	}
	return []plantedBug{
		inSwitch("unreachable members are ignored", "TestSwitchNeedsAllMembers", core, "case err == nil || !needsAll():", "case true:"),
		inSwitch("a home reads a quorum", "TestSwitchKeepsWeakWrites", catchUp, "if found.Merged.Home == nil &&", "if false &&"),
		inSwitch("equal leaves count", "TestSwitchKeepsWeakWrites", catchUp, "if hr.mayMissLeaderlessWrites() {", "if false {"),
		inSwitch("a home reads only the bucket's n", "TestSwitchKeepsWeakWrites", "coordinator/internal/read/collector.go",
			"if q.AnyN {", "if false {"),
		inSwitch("a home keeps a small n", "TestFirstHomeSpreadsSmallN", catchUp, "if hr.readsAnyN && !found", "if false && !found"),
		inSwitch("the fence ignores fallback records", "TestSwitchKeepsSloppyWrites", fence,
			"if err := m.CheckMembers(ctx, name); err != nil {", "if err := m.CheckMembers(ctx, name); false {"),
		inSwitch("a fallback node ignores the homes", "TestSwitchFencesFallbackNodes", "node/replica/homes.go",
			"if r.hasHomes(slot.Key.Bucket) {", "if slot.Target == 0 && r.hasHomes(slot.Key.Bucket) {"),
		inSwitch("a node serves without the change", "TestSwitchAwaitsTheChange", core, "if e.AwaitsChange() {", "if false {"),
		inSwitch("a reserved bucket accepts w=1", "TestReservedBucketNeedsNoSwitch", "coordinator/internal/write/request.go",
			"if b.IsReserved(p.Key.Bucket) &&", "if false &&"),
		{
			name: "a retry needs all replicas after the migration", breaks: "a new linearizable bucket survives the failure of a replica",
			pkg: "./chaos/sim", test: "TestNewBucketSurvivesFailure",
			file: "coordinator/internal/home/switch.go",
			old:  " && !hr.hasMigrated())",
			new:  ")",
		},
		{
			name: "a read on full disks needs no proof", breaks: "a read shows only committed values",
			pkg: "./chaos/sim", test: "TestReadFailsOnFullDisks",
			file: "coordinator/internal/read/atomic.go",
			old:  " && (key != key.Log() || res.isCommitted())",
			new:  "",
		},
		{
			name: "a removal forgets the nodes that are already removed", breaks: "only --minority gives up quorum writes",
			pkg: "./internal/rebalance", test: "TestLossOfAMajorityNeedsMinority",
			file: "internal/rebalance/plan_effects.go",
			old:  "if p.plan.Prospect.IsGone(id) {",
			new:  "if p.plan.Prospect.IsGone(id) && !p.Prospect.IsGone(id) {",
		},
		{
			name: "an empty node with seeds bootstraps alone", breaks: "a node with seeds creates no second cluster",
			pkg: "./node/membership", test: "TestBootstrapWithSeedsNeedsExpect",
			file: "node/membership/bootstrap.go",
			old:  "expect > 1 ||",
			new:  "expect > 0 ||",
		},
	}
}
