package main

// copyBugs lists faults of the check that keeps copies of disks away from the original cluster.
func copyBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a node at a new address skips the check for copies", breaks: "copies never disturb the originals",
			pkg: "./chaos/sim", test: "TestCopiedClusterSparesTheOriginal",
			file: "node/membership/move.go",
			old:  "m.held.Store(m.isMoving() || g.cfg.KnownCopy)",
			new:  "m.held.Store(g.cfg.KnownCopy)",
		},
		{
			name: "the check for copies ignores copied seeds", breaks: "copies never disturb the originals",
			pkg: "./node/membership", test: "TestCopiesWhileAnOriginalIsDown",
			file: "node/membership/copies.go",
			old:  "companions = append(companions, seed.node)",
			new:  "continue",
		},
		{
			name: "the check for copies ends if no original responds", breaks: "copies never disturb the originals",
			pkg: "./node/membership", test: "TestCopiesBehindAPartition",
			file: "node/membership/move.go",
			old:  "if len(listRunning(s.remembered)) == 0 {",
			new:  "if false {",
		},
	}
}
