package main

// regionBugs lists bugs that make a timer ignore the distance between nodes.
func regionBugs() []plantedBug {
	const sim = "./chaos/sim"
	return []plantedBug{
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
			file: "node/core/members.go",
			old:  "group.SetLimit(maxConcurrentCalls)",
			new:  "group.SetLimit(1)",
		},
	}
}
