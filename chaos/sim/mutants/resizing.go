package main

// resizeBugs lists bugs in how homes treat idle keys whose replicas have changed.
func resizeBugs() []plantedBug {
	// A home catches up again under a new n, unless it runs release 0.8. That would hide two of the bugs.
	const terms = "coordinator/internal/home/terms.go"
	keepCatchUps := []edit{{terms, " + uint64(hr.pl.N)", ""}, {terms, "b.n == hr.pl.N && ", ""}}
	return []plantedBug{
		{
			name: "a home does not copy records of another n", breaks: "a linearizable bucket's n can change at any time",
			pkg: "./chaos/sim", test: "TestNewReplicaAsHome",
			file: "coordinator/internal/home/catchup.go",
			old:  "return !isKeptHere || ",
			new:  "return false && !isKeptHere || ",
		},
		{
			name: "a home's copy keeps another n", breaks: "a linearizable bucket's n can change at any time",
			pkg: "./chaos/sim", test: "TestNewReplicaAsHome",
			file: "coordinator/internal/write/mutator.go",
			old:  "if !n.record.Absent() {",
			new:  "if false {",
		},
		{
			name: "a request that names n skips the quorum of another n", breaks: "a linearizable bucket's n can change at any time",
			pkg: "./chaos/sim", test: "TestRequestNamesTheNewN",
			file: "coordinator/internal/fanout/settings.go",
			old:  "o.N = cmp.Or(o.N, n)",
			new:  "if o.N != 0 {\n\t\treturn o\n\t}\n\to.N = n",
		},
		{
			name: "a home's leaves omit records of another n", breaks: "a home has every committed change",
			pkg: "./chaos/sim", test: "TestHomeBeyondTheRecordsN",
			file: "coordinator/internal/home/catchup.go",
			old:  "minN := 1",
			new:  "minN := hr.pl.N",
		},
		{
			name: "a pending write keeps another n", breaks: "a linearizable bucket's n can change at any time",
			pkg: "./chaos/sim", test: "TestPendingWriteOutlivesItsN",
			file: "coordinator/internal/home/takeover.go",
			old:  "uint8(max(hr.pl.N, hr.pl.MaxN))",
			new:  "0",
		},
		{
			name: "epochs stay with the quorum of another n", breaks: "a deposed home commits nothing",
			pkg: "./chaos/sim", test: "TestDeposedHomeAfterNewN",
			file: "internal/bucket/migration/migration.go",
			old:  "if e.HasHomes {",
			new:  "if false {",
			and:  keepCatchUps,
		},
		{
			name: "a catch-up counts for another n", breaks: "a linearizable bucket's n can change at any time",
			pkg: "./chaos/sim", test: "TestHomeReadsTheNewMajority",
			file: "coordinator/internal/home/terms.go",
			old:  " + uint64(hr.pl.N)",
			new:  "",
		},
		{
			name: "equal leaves count for another n", breaks: "a linearizable bucket's n can change at any time",
			pkg: "./chaos/sim", test: "TestHomeReadsTheNewMajority",
			file: "coordinator/internal/home/terms.go",
			old:  "b.n == hr.pl.N && ",
			new:  "",
		},
		{
			name: "a term outlasts the move of its data to another node", breaks: "a home has every committed change",
			pkg: "./chaos/sim", test: "TestFormerHomeReturnsEmpty",
			file: "coordinator/internal/home/terms.go",
			old:  "case t.view.Digest() == view.Digest():",
			new:  "case true:",
			and:  keepCatchUps,
		},
	}
}
