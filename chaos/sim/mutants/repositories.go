package main

// repositoryBugs lists bugs in what a backup builds on, and in the order of restore points.
func repositoryBugs() []plantedBug {
	const whole, newest = "nothing builds on a lost file", "the latest restore point is the newest one"
	plant := func(name, breaks, test, file, old, replacement string) plantedBug {
		return plantedBug{
			name: "a repository " + name, breaks: breaks, pkg: "./internal/backup/repository", test: test,
			file: "internal/backup/repository/" + file, old: old, new: replacement,
		}
	}
	return []plantedBug{
		plant("continues a chain after a repair", whole, "TestRepairLasts", "pass.go", "generation != f.generation", "generation > f.generation+9"),
		plant("builds on an earlier generation", whole, "TestBackupSkipsFoldOfEarlierGeneration", "create.go",
			"otherCluster != nil || m.Generation >= b.Generation", "true"),
		plant("reuses a missing pack", whole, "TestNothingBuildsOnLostFiles", "generation.go", "l != nil && (!found", "false && (!found"),
		plant("keeps a chain whose pack a backup has missed", whole, "TestNothingBuildsOnLostFiles", "create.go",
			"r.foundLoss.Store(true)", "r.foundLoss.Store(false)"),
		plant("prefers an incomplete backup", newest, "TestBackupHidesNoPointWithLaggingPartition", "order.go",
			"o.isIncompleteBackup && c.isSegment()", "false && c.isSegment()"),
		plant("trusts a fast clock", newest, "TestFastBackupHidesNoLaterPoint", "order.go", "return lead > storeTolerance &&", "return false &&"),
		plant("trusts a slow store", newest, "TestSlowStoreChangesNoOrder", "order.go", " - max(0, c.measureLead())", ""),
		plant("dates a point before a stored one", newest, "TestWritersKeepOrderWhenClusterClockSteps", "order.go",
			"if end.Ended.After(start) &&", "if false &&"),
	}
}
