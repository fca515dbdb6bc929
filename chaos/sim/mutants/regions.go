package main

// regionBugs lists bugs that mishandle the distance between nodes.
func regionBugs() []plantedBug {
	const sim = "./chaos/sim"
	return []plantedBug{
		{
			name: "waiting for the network counts as work", breaks: "a long link barely slows a copy",
			pkg: "./antientropy", test: "TestLongLinkBarelySlowsAThrottledCopy",
			file: "antientropy/transfer.go",
			old:  "if !deadline.IsDistant(roundTrip) {",
			new:  "if true {",
		},
		{
			name: "a near source replaces the first one", breaks: "a new replica has the data before its layout is adopted",
			pkg: "./antientropy", test: "TestJoinBeginsWithTheNearestReplica",
			file: "antientropy/rounds.go",
			old:  "r.proposed && slices.Contains(r.promoted[partition], source)",
			new:  "false",
		},
		{
			name: "sources are merged in owner order at any distance", breaks: "data that a region has does not cross a long link",
			pkg: "./antientropy", test: "TestCatchUpBeginsWithTheNearestReplica",
			file: "antientropy/distance.go",
			old:  "d.lookUp(id) < d.lookUp(sources[0])/2",
			new:  "false",
		},
		{
			name: "a merge ignores the pulls in flight", breaks: "a finished merge has all of the source's records",
			pkg: "./antientropy", test: "TestFailedPullInFlightIsRepeated",
			file: "antientropy/exchange.go",
			old:  "\te.pulls.awaitAll()\n\tfor len(e.listed)",
			new:  "\tfor len(e.listed)",
		},
		{
			name: "a distant home counts as silent", breaks: "a healthy home stays, at any distance",
			pkg: sim, test: "TestRegionsKeepTheirHome",
			file: "coordinator/internal/fanout/monitor.go",
			old:  "deadline.AddDistance(limit, l.roundTrip)",
			new:  "limit",
		},
		{
			name: "each distant member is called in turn", breaks: "a join does not slow down with more members",
			pkg: sim, test: "TestRegionsLetNodesRestartAndJoin",
			file: "internal/base/broadcast/broadcast.go",
			old:  "group.SetLimit(maxConcurrentCalls)",
			new:  "group.SetLimit(1)",
		},
	}
}
