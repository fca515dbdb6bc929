package main

// undoBugs lists bugs in the commands that fold, rewind and prune backups.
func undoBugs() []plantedBug {
	const cli, equal = "./cmd/starling/internal/cli", "rewound keys equal the backup"
	return []plantedBug{
		{
			name: "starling backup follow drops removals in a fold", breaks: "every stored point can be restored",
			pkg: cli, test: "TestRestoreRandomHistories/0", file: "internal/backup/repository/fold.go",
			old: "return f.spool.addRecord(",
			new: "if r.Digest == 0 { return nil }; return f.spool.addRecord(",
		},
		{
			name: "starling backup restore --rewind keeps newer keys", breaks: equal,
			pkg: cli, test: "TestRewindEveryType", file: "internal/backup/rewind/plan.go",
			old: "case from.Digest() == to.Digest():",
			new: "case from.Digest() == to.Digest(), !to.Exists():",
		},
		{
			name: "starling backup restore --rewind applies a default TTL", breaks: equal,
			pkg: cli, test: "TestRewindEveryType", file: "coordinator/wholekey/compare.go",
			old: " || (expiry == 0 && c.hasTTL)",
			new: "",
		},
		{
			name: "starling backup restore --rewind ignores a changed group", breaks: "a rewind replaces only data that its undo point has",
			pkg: cli, test: "TestRewindUnderWriters", file: "coordinator/wholekey/runner.go",
			old: "err != nil || !diff.checkGuard(now, out)",
			new: "err != nil",
		},
		{
			name: "starling backup restore --rewind misses keys written after its undo point", breaks: equal,
			pkg: cli, test: "TestRewindCoversLateWrites", file: "coordinator/wholekey/runner.go",
			old: "step.coverWrites(written)",
			new: "step.coverWrites(written[:0])",
		},
		{
			name: "starling backup prune drops the last complete backup", breaks: "the newest complete backup stays",
			pkg: cli, test: "TestBackupReportsGaps", file: "internal/backup/repository/prune.go",
			old: "keep[s.File], ids = true,",
			new: "keep[s.File], ids = false,",
		},
		{
			name: "starling backup prune trusts a backup of an earlier generation", breaks: "the newest intact backup stays",
			pkg: cli, test: "TestPruneKeepsLastIntactBackup", file: "internal/backup/repository/prune.go",
			old: "err != nil || m.Generation < generation {",
			new: "err != nil || m.Generation > generation {",
		},
	}
}
