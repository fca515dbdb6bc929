package main

// smallNBugs lists bugs in the record of the buckets that hold keys with a smaller n.
func smallNBugs() []plantedBug {
	const (
		omitsNothing = "an export omits no key with a smaller n"
		isAvailable  = "other buckets are listed with a quorum"
		hidesNothing = "a request's own n hides no key"
		settings     = "coordinator/internal/fanout/settings.go"
	)
	return []plantedBug{
		{
			name: "a write with a smaller n is not announced", breaks: hidesNothing,
			pkg: "./chaos/sim", test: "TestUnannouncedSmallNNeedsTheQuorum",
			file: "internal/bucket/smalln/tracker/tracker.go",
			old:  "isStored = r.Err == nil && ",
			new:  "isStored = ",
		},
		{
			name: "a larger n skips the bucket's quorum", breaks: hidesNothing,
			pkg: "./coordinator/internal/fanout", test: "TestMajoritiesOverlapWithAnyFactors",
			file: settings,
			old:  "b.Factors | bucket.FactorsOf(n)",
			new:  "b.Factors",
		},
		{
			name: "a request ignores a smaller n", breaks: hidesNothing,
			pkg: "./chaos/sim", test: "TestSmallNIsReadAtOnce",
			file: settings,
			old:  "smallest > 0 {",
			new:  "smallest > kv.MaxN {",
		},
		{
			name: "a read of one replica skips an even n", breaks: hidesNothing,
			pkg: "./coordinator/internal/fanout", test: "TestNoFactorHidesAKey",
			file: "internal/bucket/smalln/table.go",
			old:  "usesMajorities && n%2 == 0",
			new:  "n%2 == 0",
		},
		{
			name: "a report is withdrawn during a write", breaks: hidesNothing,
			pkg: "./internal/bucket/smalln", test: "TestNoWriteOutrunsItsReport",
			file: "internal/bucket/smalln/holdings.go",
			old:  "held.writes > 0",
			new:  "false",
		},
		{
			name: "a report is withdrawn before a repair", breaks: hidesNothing,
			pkg: "./chaos/sim", test: "TestSmallNEndsOnlyAfterARepair",
			file: "internal/bucket/smalln/tracker/tracker.go",
			old:  "range s.listUnconfirmed() {",
			new:  "range []string{} {",
		},
		{
			name: "a new node does not fetch the reports", breaks: hidesNothing,
			pkg: "./chaos/sim", test: "TestNewNodeKnowsSmallN",
			file: "node/core/admission.go",
			old:  " a.core.fetchSmallN,",
			new:  "",
		},
		{
			name: "a start skips the search for a smaller n", breaks: omitsNothing,
			pkg: "./chaos/sim", test: "TestSmallNIsFoundAfterAStart",
			file: "internal/bucket/smalln/tracker/tracker.go",
			old:  "isComplete: isComplete}",
			new:  "isComplete: isComplete || true}",
		},
		{
			name: "a report of a smaller n is never withdrawn", breaks: isAvailable,
			pkg: "./chaos/sim", test: "TestSmallNEndsWithItsKeys",
			file: "internal/bucket/smalln/tracker/tracker.go",
			old:  "s.holdings.DropUnconfirmed(s.cfg.Now())",
			new:  "s.holdings.ListUnconfirmed()",
		},
		{
			name: "every bucket counts as having a smaller n", breaks: isAvailable,
			pkg: "./chaos/sim", test: "TestSweepDoesWithoutOneNode",
			file: "internal/bucket/smalln/tracker/tracker.go",
			old:  "FindSmallestN(name) == 0 {\n\t\treturn 0",
			new:  "FindSmallestN(name) == 0 {\n\t\treturn 1",
		},
		{
			name: "a scan trusts a record on which the replicas differ", breaks: "a scan returns what a read returns",
			pkg: "./chaos/sim", test: "TestScanEqualsReads",
			file: "coordinator/internal/list/list.go",
			old:  `!m.Agreed || m.Record == ""`,
			new:  `m.Record == ""`,
		},
		{
			name: "homes hide keys with a smaller n", breaks: omitsNothing,
			pkg: "./chaos/sim", test: "TestSmallNAwaitsTheMigrationToHomes",
			file: "coordinator/internal/list/sweep.go",
			old:  "return l.HasSmallN",
			new:  "return false",
		},
		{
			name: "a drop skips a partly deleted key", breaks: "a successful drop leaves no key",
			pkg: "./chaos/sim", test: "TestDropFinishesAFailedDelete",
			file: "coordinator/internal/list/list.go",
			old:  "l.PartlyRemoved && isDisputed",
			new:  "false",
		},
		{
			name: "a drop skips a partly deleted collection", breaks: "a successful drop leaves no key",
			pkg: "./chaos/sim", test: "TestDropFinishesAFailedDelete",
			file: "coordinator/wholekey/delete.go",
			old:  "t.IsInDoubt && !b.HasHomes",
			new:  "false",
		},
	}
}
