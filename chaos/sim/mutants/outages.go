package main

// outageBugs lists bugs in how garbage collection, listings and watches treat members that are down or distant.
func outageBugs() []plantedBug {
	return []plantedBug{
		{
			name: "only tombstones count as blocked", breaks: "blocked garbage of any kind raises the alert",
			pkg: "./chaos/sim", test: "TestOutageBlocksExpiryVisibly",
			file: "internal/reap/reaper.go",
			old:  "case !all.isBlocked():",
			new:  "case all.Oldest.IsZero():",
		},
		{
			name: "a vote is matched to the shrunken proposal", breaks: "a record is collected only if every member agreed to it",
			pkg: "./internal/reap", test: "TestReapOnlyWhatAllConfirm",
			file: "internal/reap/pass.go",
			old:  "for i, it := range asked {",
			new:  "for i, it := range r.Items {",
		},
		{
			name: "a round calls each member in turn", breaks: "a round does not slow down with more members",
			pkg: "./internal/reap", test: "TestRoundTripsDoNotAddUp",
			file: "internal/reap/batch.go",
			old:  "calls.SetLimit(maxConcurrentCalls)",
			new:  "calls.SetLimit(1)",
		},
		{
			name: "one group is listed from all partitions", breaks: "a single key group needs only its own replicas",
			pkg: "./chaos/sim", test: "TestOutageSparesOneGroup",
			file: "coordinator/internal/list/list.go",
			old:  "bucket.PartitionRange(l.Bucket,",
			new:  "bucket.PartitionRange(\"\",",
		},
		{
			name: "silent replicas are not reported to watchers", breaks: "a watcher learns which partitions it cannot read",
			pkg: "./chaos/sim", test: "TestOutageIsReportedToWatchers",
			file: "internal/watch/unreadable.go",
			old:  "2*silent >= len(owners)",
			new:  "silent > len(owners)",
		},
	}
}
