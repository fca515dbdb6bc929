package main

// renewalBugs lists final decisions that rest on a read that can miss acknowledged writes.
func renewalBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a mutation does not search for a renewal", breaks: "a removed expiry removes nothing",
			pkg: "./chaos/sim", test: "TestIncrementMissesRenewal",
			file: "coordinator/internal/write/expiry.go",
			old:  "!m.discardsExpired(held, next) {",
			new:  "true {",
		},
		{
			name: "an item's increment does not search for a renewal", breaks: "a removed expiry removes nothing",
			pkg: "./chaos/sim", test: "TestIncrementMissesRenewal",
			file: "coordinator/internal/write/expiry.go",
			old:  "if !isBlind && ",
			new:  "if false && !isBlind && ",
		},
		{
			name: "the search for a renewal ignores the bucket's w", breaks: "a removed expiry removes nothing",
			pkg: "./chaos/sim", test: "TestIncrementMissesRenewal",
			file: "coordinator/internal/write/expiry.go",
			old:  "defaults.W.ReadQuorum(pre.N)",
			new:  "defaults.R",
		},
		{
			name: "the search for a renewal ends at the quorum", breaks: "a removed expiry removes nothing",
			pkg: "./coordinator", test: "TestRenewalOnSlowReplica",
			file: "coordinator/internal/write/expiry.go",
			old:  "q.Linger /= 4",
			new:  "q.Linger = 0",
		},
		{
			name: "a sloppy write rules out a renewal", breaks: "a removed expiry removes nothing",
			pkg: "./chaos/sim", test: "TestPutMissesRenewal",
			file: "coordinator/internal/write/expiry.go",
			old:  " || a.Sloppy: //",
			new:  ": //",
		},
		{
			name: "a value's TTL hides its renewal by a newer value", breaks: "concurrent writes are both kept",
			pkg: "./chaos/sim", test: "TestMutationMissesNewerValue",
			file: "coordinator/internal/write/expiry.go",
			old:  "if !own.HasUnrecordedExpiry(m.author.Stamp) || m.PreRead.MayHaveItems() {",
			new:  "if true {",
		},
		{
			name: "one replica decides that a key is empty", breaks: "a key keeps its expiry while it has items",
			pkg: "./coordinator", test: "TestRemovalWithLowRKeepsExpiry",
			file: "coordinator/remove.go",
			old:  "!o.R.Overlaps(o.W, o.N) {",
			new:  "true { lookup.R = e.R } else {",
		},
		{
			name: "two zones each grant a lock", breaks: "an exclusive write has one holder",
			pkg: "./chaos/sim", test: "TestLockInTwoZones",
			file: "coordinator/message/put.go",
			old:  "p.W.IsLocal() && p.N > 1",
			new:  "false",
		},
		{
			name: "If-None-Match is checked against an earlier read", breaks: "an exclusive write has one holder",
			pkg: "./chaos/sim", test: "TestCreationHasOneWinner",
			file: "node/api/data/conditions.go",
			old:  "c.ifNoneMatch.any && ",
			new:  "false && ",
		},
		{
			name: "any bucket accepts a compare-and-swap", breaks: "a condition has one winner",
			pkg: "./chaos/sim", test: "TestCompareAndSwapHasOneWinnerOrIsRefused",
			file: "node/api/data/conditions.go",
			old:  "if !b.HasHomes {",
			new:  "if !b.HasHomes && false {",
		},
		{
			name: "a retry succeeds although its lock is gone", breaks: "an exclusive write has one holder",
			pkg: "./chaos/sim", test: "TestRetryOfLostLockFails",
			file: "node/api/data/conditions.go",
			old:  "if err == nil && done.ETag == 0 {",
			new:  "if false {",
		},
	}
}
