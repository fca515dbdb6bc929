package main

// rebuildBugs lists ways in which a bulk copy loses or revives records.
func rebuildBugs() []plantedBug {
	const guards, switching = "node/core/rebuild.go", "node/storage/bulkswitch.go"
	const sim, store = "./chaos/sim", "./node/storage"
	plant := func(name, pkg, test string, e edit) plantedBug {
		return plantedBug{
			name: "rebuild: " + name, breaks: "a rebuilt node has every key right",
			pkg: pkg, test: test, file: e.file, old: e.old, new: e.new,
		}
	}
	return []plantedBug{
		plant("garbage is collected during the copy", sim, "TestRebuildSurvivesEveryEvent",
			edit{"node/core/adapters.go", "|| p.isCopyingInBulk()", "|| false"}),
		plant("a copy outlives its layout", sim, "TestChangedLayoutDiscardsTheBulkCopy", edit{guards, "digest != b.digest", "digest == 0"}),
		plant("a copy outlives its bucket's n", sim, "TestChangedBucketDiscardsTheBulkCopy",
			edit{guards, "c.findBucketRules(table, name) != rules", "rules.n == 0"}),
		plant("a node pledges during the copy", sim, "TestBulkCopyPreventsPledges",
			edit{"internal/reap/pledge/keeper/update.go", "u.cfg.HasHiddenRecords()", "false"}),
		plant("a member without a pledge is not awaited", sim, "TestRebuiltNodeWaitsOnlyForHolders",
			edit{"node/core/protocols.go", "&& c.hasPledged(id, name, p)", "&& true"}),
		plant("writes behind the scan are not copied", store, "TestBulkLoadEqualsOrdinaryWrites",
			edit{switching, "bytes.Compare(op.Key, m.cursor) < 0", "false"}),
		plant("a hidden record goes unnoticed", store, "TestFailedBulkLoadLeavesTheStore", edit{switching, "sum != 0", "false"}),
		plant("watchers miss the copied records", store, "TestBulkLoadIsReportedToWatchers",
			edit{"node/storage/bulkload.go", "w.load.seq", "kv.Moment(0)"}),
	}
}
