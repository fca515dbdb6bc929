package main

// collectionRaceBugs lists faults of reads and rollbacks that overlap a round of garbage collection.
func collectionRaceBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a context overlooks a garbage collection in progress", breaks: "a healthy majority makes progress",
			pkg: "./chaos/sim", test: "TestMixedRegressionSeeds",
			file: "coordinator/internal/read/get.go",
			old:  "got.Token.Reap--",
			new:  "_ = got",
		},
		{
			name: "a read overlooks a garbage collection between its replies", breaks: "a replaced value is gone",
			pkg: "./coordinator", test: "TestGetAcrossCollection",
			file: "coordinator/internal/read/get.go",
			old:  "found.straddlesCollection()",
			new:  "false",
		},
		{
			name: "a node that only drops records takes no checkpoint", breaks: "a replaced value is gone",
			pkg: "./chaos/sim", test: "TestRollbackOfIdleNodeIsDetected",
			file: "node/storage/step.go",
			old:  "r.s.recordWrites.Add(1)",
			new:  "if !x.change.Record.Absent() {\nr.s.recordWrites.Add(1)\n}",
		},
	}
}

// scheduleBugs lists faults that make garbage collection overlook garbage.
func scheduleBugs() []plantedBug {
	return []plantedBug{
		{
			name: "commits do not schedule garbage collection", breaks: "all garbage is collected",
			pkg: "./chaos/sim", test: "TestAllGarbageIsFound",
			file: "node/storage/reports.go",
			old:  "x.slot.Target == 0 &&",
			new:  "x.slot.Target != 0 &&",
		},
		{
			name: "every replica of a counter waits for every receipt", breaks: "all garbage is collected",
			pkg: "./chaos/sim", test: "TestReceiptsWithASmallerN",
			file: "internal/reap/member.go",
			old:  " && len(it.Drop) > 1",
			new:  "",
		},
		{
			name: "a receipt has fewer replicas than its counter", breaks: "all garbage is collected",
			pkg: "./chaos/sim", test: "TestReceiptsWithASmallerN",
			file: "coordinator/internal/write/mutator.go",
			old:  "receipt.record.NMax = max(receipt.record.NMax, next.NMax)",
			new:  "",
		},
		{
			name: "a key's expiry does not schedule its items", breaks: "all garbage is collected",
			pkg: "./internal/reap", test: "TestItemArrivesAfterItsKeyWasCut",
			file: "internal/reap/changes.go",
			old:  "cut > old.Over(0)",
			new:  "cut < old.Over(0)",
		},
		{
			name: "the last item does not schedule its key", breaks: "all garbage is collected",
			pkg: "./chaos/sim", test: "TestAllGarbageIsFound",
			file: "internal/reap/changes.go",
			old:  "if key.Kind != 0 {",
			new:  "if false {",
		},
		{
			name: "garbage is forgotten after a failed round", breaks: "all garbage is collected",
			pkg: "./chaos/sim", test: "TestAllGarbageIsFound",
			file: "internal/reap/pass.go",
			old:  "err != nil || !r.Absent()",
			new:  "err != nil && !r.Absent()",
		},
	}
}
