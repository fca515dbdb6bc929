package main

// releaseBugs lists faults of the gate that holds back new features in a mixed cluster.
func releaseBugs() []plantedBug {
	return []plantedBug{
		{
			name: "the release gate stays open after a rollback", breaks: "an old node meets no new feature",
			pkg: "./chaos/sim", test: "TestOldNodeClosesTheGate",
			file: "node/core/releases.go",
			old:  "r.oldest.Store(nil)",
			new:  "",
		},
		{
			name: "the release gate forgets a member that is down", breaks: "a down member turns off no feature",
			pkg: "./chaos/sim", test: "TestReleaseOfADownMember",
			file: "node/core/releases.go",
			old:  "r.table, err = release.DecodeTable(r.stored)",
			new:  "_, err = release.DecodeTable(r.stored)",
		},
	}
}
