package main

// falseExpiryBugs lists faults in which a read judges an old record by the current time.
func falseExpiryBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a session reports an expiry that its replica is not caught up with", breaks: readsMonotonically,
			pkg: "./chaos/sim", test: "TestSessionSeesNoFalseExpiry",
			file: "coordinator/internal/read/session.go",
			old:  "max(g.Session.After, findLastExpiry(found.Merged, found.checkedAt))",
			new:  "g.Session.After",
		},
		{
			name: "a session judges a slow reply by the time of its arrival", breaks: readsMonotonically,
			pkg: "./chaos/sim", test: "TestSlowReplyShowsNoFalseExpiry",
			file: "coordinator/internal/read/monotonic.go",
			old:  "min(now, max(g.begun, found.Merged.LatestStamp()))",
			new:  "now",
		},
	}
}
