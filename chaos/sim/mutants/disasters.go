package main

// disasterBugs lists bugs in backups and standbys that random histories have found, each with the seed or test that catches it.
func disasterBugs() []plantedBug {
	const repository, cluster, standby = "internal/backup/repository/", "internal/backup/cluster/", "node/standby/"
	const whole, newest = "after a repair, all later points are whole", "the latest restore point is the newest one"
	const kept = "a record that could not be read never counts as deleted"
	plant := func(name, breaks, seed string, first edit, others ...edit) plantedBug {
		return plantedBug{
			name: "in a disaster, " + name, breaks: breaks, pkg: "./chaos/sim", test: "TestDisasterRegressions/" + seed,
			file: first.file, old: first.old, new: first.new, and: others,
		}
	}
	return []plantedBug{
		plant("a follower ignores a full backup", whole, "1", edit{repository + "pass.go", "generation != f.generation", "generation > 99"}),
		plant("a backup builds on a missing pack", whole, "19", edit{repository + "generation.go", "l != nil && (!found", "false && (!found"}),
		plant("one bucket's gap stops the others", "a gap affects only the records that were not read", "1",
			edit{repository + "capture.go", "d.summary.Unread.HasAllBuckets()", "d.summary.Unread.HasAnyBucket()"}),
		plant("a linearizable bucket without a quorum stops the others", "a gap affects only the records that were not read", "12409",
			edit{"internal/backup/gaps.go", "isConfined := l.NoQuorumN != 0 &&", "isConfined := false &&"}),
		plant("an incomplete backup hides a broken chain", newest, "11254", edit{repository + "history.go", " || end.outranks(p.last)", ""}),
		plant("an incomplete backup hides later points", newest, "28",
			edit{repository + "order.go", "o.isIncompleteBackup && c.isSegment()", "false && c.isSegment()"}),
		plant("the commands' clocks date the points", newest, "9",
			edit{cluster + "clock.go", "if len(offsets) < needed {", "if len(offsets) < needed || true {"},
			edit{repository + "order.go", "return lead > storeTolerance &&", "return false &&"}),
		plant("a standby needs its repository to agree on a point", "a promoted cluster serves all keys of its point", "1",
			edit{standby + "follow.go", "m.findUndoEntry(to) >= 0", "false"},
			edit{standby + "choice.go", "return slices.ContainsFunc(r.Runs,", "return false && slices.ContainsFunc(r.Runs,"}),
		plant("a stopping follower misses a node that has returned", "a planned switch loses no write", "15",
			edit{cluster + "create.go", "s.reportPoints(searching, points)", "_ = searching; s.reportPoints(ctx, points)"},
			edit{cluster + "create.go", "if s.hasUnreachable() {", "if false {"}),
		plant("the last point skips a node that has returned", "a planned switch loses no write", "354",
			edit{cluster + "create.go", "if s.hasUnreachable() {", "if false {"}),
		plant("a backup ignores the unread records in segments", kept, "4",
			edit{repository + "inherit.go", "l.rest = &h", "clear(h.chains); l.rest = &h"}),
		plant("a repair drops the unread records", kept, "50",
			edit{repository + "inherit.go", "return e.Err != nil ||", "return e.Err != nil || e.Generation < b.Generation ||"}),
		plant("a follower continues in an emptied repository", whole, "145",
			edit{repository + "pass.go", "generation != f.generation", "generation > f.generation"}),
		plant("a standby waits for the one node that holds keys with n=1", "a gap affects only the records that were not read", "10698",
			edit{repository + "tail.go", "|| isMinorGap(c.Partial, r.defaultN)", "|| false"}),
		{
			name: "a gap covers only the older n of a linearizable bucket", breaks: "a backup shows each group as it was at one moment",
			pkg: "./node/backups", test: "TestQuorumGapDoesNotSplitBucket", file: "node/backups/snapshots.go",
			old: "widened |= own",
			new: "widened |= own & factors",
		},
		{
			name: "in a disaster, two backups get one ID", breaks: "an ID selects its backup",
			pkg: "./internal/backup/repository", test: "TestConcurrentBackupsGetDifferentIDs", file: repository + "create.go",
			old: "if len(rivals) == 0 {",
			new: "if len(rivals) >= 0 {",
		},
		{
			name: "in a disaster, a stalled follower overlooks the repair", breaks: whole,
			pkg: "./internal/backup/repository", test: "TestStalledFollowerNoticesRepair", file: repository + "pass.go",
			old: "errors.Is(err, errRetired) { // damage",
			new: "errors.Is(err, errRetired) && false { // damage",
		},
		{
			name: "in a disaster, a prune trusts its fast clock", breaks: "a running follower keeps its backup",
			pkg: "./internal/backup/repository", test: "TestPruneWithFastClockKeepsRunningChain", file: repository + "retention.go",
			old: "found && latest.Ended.Before(now)",
			new: "false && found",
		},
	}
}
