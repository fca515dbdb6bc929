package main

// collectionRaceBugs lists faults of reads that overlap a round of garbage collection.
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
			pkg: "./chaos/sim", test: "TestWatchedRegressionSeeds",
			file: "coordinator/internal/read/atomic.go",
			old:  "found.straddlesCollection()",
			new:  "false",
		},
	}
}
