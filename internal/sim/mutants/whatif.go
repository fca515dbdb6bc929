package main

// estimates are bugs in the estimate of stale reads.
func estimates() []planted {
	return []planted{
		{
			name: "a survey of the owners that the read asks", breaks: "a survey asks all owners, and answers for each r",
			file: "coordinator/internal/read/sampling.go",
			old:  "c.ReadOrder(p, c.Locality(p.View))",
			new:  "c.ReadOrder(p, c.Locality(p.View))[:s.R]",
			pkg:  "./coordinator", test: "TestSurveyAsksAllOwners",
		},
		{
			name: "any difference is a missed write", breaks: "a write counts if w owners hold it",
			file: "internal/whatif/counts.go",
			old:  "if l.holders >= w {",
			new:  "if l.holders >= 1 {",
			pkg:  "./internal/whatif", test: "TestWriteCountsIfWOwnersHoldIt",
		},
		{
			name: "a write under way is missed", breaks: "a write counts once it was acknowledged",
			file: "internal/whatif/estimate.go",
			old:  "acknowledged(acked, age)\n",
			new:  "acknowledged(nil, age)\n",
			pkg:  "./coordinator", test: "TestEstimateMatchesWhatClientsSee",
		},
		{
			name: "replaced writes are not missed", breaks: "an owner that lags behind a busy key misses writes",
			file: "internal/whatif/survey.go",
			old:  "return append(all, c.replaced(other, oldest)...)",
			new:  "return all",
			pkg:  "./internal/whatif", test: "TestReplacedWriteIsMissed",
		},
		{
			name: "a write is timed until its count", breaks: "all owners of a write are timed",
			file: "coordinator/internal/write/sampling.go",
			old:  "len(t.open) == 0 {",
			new:  "len(t.owners)-len(t.open) == t.write.W {",
			pkg:  "./coordinator", test: "TestWritesTimeAllOwners",
		},
		{
			name: "none seen means never", breaks: "none of N means fewer than 3/N",
			file: "internal/whatif/estimate.go",
			old:  "const zz = 3",
			new:  "const zz = 0",
			pkg:  "./internal/whatif", test: "TestNoneOfNMeansUnderThreeInN",
		},
		{
			name: "idle buckets displace busy ones", breaks: "the ten busiest buckets have estimates of their own",
			file: "internal/whatif/ledger.go",
			old:  "	a.score++\n",
			new:  "",
			pkg:  "./internal/whatif", test: "TestBusiestBucketsStayAmongManyIdleOnes",
		},
		{
			name: "an hour that never ends", breaks: "the estimate is of the last hour, or of today",
			file: "internal/whatif/ledger.go",
			old:  "if !s.begins.Before(from) {",
			new:  "if !s.begins.Before(from) || true {",
			pkg:  "./internal/whatif", test: "TestPeriods",
		},
		{
			name: "a survey teaches latencies", breaks: "a survey changes nothing that reads go by",
			file: "coordinator/internal/read/sampling.go",
			old:  "		c.Spawn(func() {",
			new:  "		for _, r := range replies {\n			c.Latencies.Observe(r.From, r.took, r.Err == nil)\n		}\n		c.Spawn(func() {",
			pkg:  "./coordinator", test: "TestSurveyChangesNothing",
		},
		{
			name: "a smaller n asks all owners", breaks: "a smaller n is judged among its first owners",
			file: "internal/whatif/survey.go",
			old:  "a.Failed || a.Place >= n",
			new:  "a.Failed",
			pkg:  "./internal/whatif", test: "TestSmallerNGoesByItsFirstOwners",
		},
	}
}
