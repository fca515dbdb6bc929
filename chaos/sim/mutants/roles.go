package main

// formerRoleBugs lists faults in which a node serves sessions after a removal or a switch to homes.
func formerRoleBugs() []plantedBug {
	return []plantedBug{
		{
			name: "an unaware node serves sessions after its removal", breaks: readsOwnWrites,
			pkg: "./chaos/sim", test: "TestRemovalOutwaitsMarks",
			file: "node/core/rebalance.go",
			old:  " && !l.hasMarkAtRemovedNode()",
			new:  "",
		},
		{
			name: "an unaware node gets marks after a switch to homes", breaks: readsOwnWrites,
			pkg: "./chaos/sim", test: "TestReplicaUnawareOfHomesGetsNoMarks",
			file: "node/core/sessions.go",
			old:  " ^ a.core.bucketTable.Current().Digest()",
			new:  "",
		},
		{
			name: "an unaware node accepts the token of a write at a home", breaks: readsOwnWrites,
			pkg: "./chaos/sim", test: "TestWriteAtAHomePassesEarlierMarks",
			file: "coordinator/put.go",
			old:  "RaiseToClock(req.Put.Session)",
			new:  "RaiseToClock(nil)",
		},
		{
			name: "an unaware node accepts the token of a read at a home", breaks: readsMonotonically,
			pkg: "./chaos/sim", test: "TestReadAtAHomePassesEarlierMarks",
			file: "coordinator/internal/read/session.go",
			old:  "RaiseToClock(g.Session)",
			new:  "RaiseToClock(nil)",
		},
		{
			name: "an unaware node serves sessions in a reserved bucket", breaks: readsOwnWrites,
			pkg: "./chaos/sim", test: "TestSwitchToHomesNeedsNoClocks",
			file: "node/core/sessions.go",
			old:  " || b.IsReserved(name)",
			new:  "",
		},
		{
			name: "an unaware node bypasses the home in a session", breaks: readsMonotonically,
			pkg: "./chaos/sim", test: "TestNodeUnawareOfHomesReadsAtTheHome",
			file: "node/replica/session.go",
			old:  "n == 0 && r.homeBuckets",
			new:  "n < 0 && r.homeBuckets",
		},
	}
}

// recoveringRoleBugs lists faults in which a node takes a role that it cannot serve until it has caught up.
func recoveringRoleBugs() []plantedBug {
	const keepsServing = "a healthy majority keeps serving"
	return []plantedBug{
		{
			name: "a recovering node begins a term", breaks: keepsServing,
			pkg: "./chaos/sim", test: "TestRecoveringHomeLeavesItsSuccessorAlone",
			file: "coordinator/internal/home/sequencer.go",
			old:  "hr.sq.checkInSync(hr.pl, hr.key)",
			new:  "error(nil)",
		},
		{
			name: "a recovering node makes a sender skip its successor", breaks: keepsServing,
			pkg: "./chaos/sim", test: "TestRecoveringHomeLeavesItsSuccessorAlone",
			file: "coordinator/internal/home/failover.go",
			old:  "!isNotReady(reply.Err)",
			new:  "true",
		},
		{
			name: "a recovering node compares all recent items", breaks: keepsServing,
			pkg: "./chaos/sim", test: "TestReturningHomeComparesFewItems",
			file: "coordinator/internal/home/catchup.go",
			old:  "limit := minRecentItems",
			new:  "limit := message.MaxItems",
		},
		{
			name: "a recovering node copies a large collection while writes wait", breaks: keepsServing,
			pkg: "./chaos/sim", test: "TestLaggingHomeStepsAside",
			file: "coordinator/internal/home/lag.go",
			old:  "if lag == 0 {",
			new:  "if lag > 0 {",
		},
	}
}
