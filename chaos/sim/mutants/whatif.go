package main

// estimateBugs lists bugs to plant in the code that estimates how often reads are stale.
func estimateBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a survey asks only the replicas of the read", breaks: "a survey asks all replicas, and reports for each r",
			file: "coordinator/internal/read/sampling.go",
			old:  "rd.pool.ReadOrder(p, rd.pool.Locality(p.View))",
			new:  "rd.pool.ReadOrder(p, rd.pool.Locality(p.View))[:s.R]",
			pkg:  "./coordinator", test: "TestSurveyAsksAllOwners",
		},
		{
			name: "any difference counts as a missed write", breaks: "a write counts only if w replicas hold it",
			file: "internal/diagnostics/whatif/counts.go",
			old:  "if l.holders >= w {",
			new:  "if l.holders >= 1 {",
			pkg:  "./internal/diagnostics/whatif", test: "TestWriteCountsIfWOwnersHoldIt",
		},
		{
			name: "a write in flight counts as missed", breaks: "a write counts once it was acknowledged",
			file: "internal/diagnostics/whatif/estimate.go",
			old:  "ackedShare(acked, age)\n",
			new:  "ackedShare(nil, age)\n",
			pkg:  "./coordinator", test: "TestEstimateMatchesWhatClientsSee",
		},
		{
			name: "replaced writes never count as missed", breaks: "a replica that lags behind a busy key misses writes",
			file: "internal/diagnostics/whatif/sample.go",
			old:  "return append(all, c.missedOverwritten(other, oldest)...)",
			new:  "return all",
			pkg:  "./internal/diagnostics/whatif", test: "TestReplacedWriteIsMissed",
		},
		{
			name: "a write is timed only until w", breaks: "all replicas of a write are timed",
			file: "coordinator/internal/write/sampling.go",
			old:  "len(sw.open) == 0 {",
			new:  "len(sw.owners)-len(sw.open) == sw.write.W {",
			pkg:  "./coordinator", test: "TestWritesTimeAllOwners",
		},
		{
			name: "zero stale reads are reported as a rate of zero", breaks: "zero out of N means a rate below 3/N",
			file: "internal/diagnostics/whatif/estimate.go",
			old:  "const zz = 3",
			new:  "const zz = 0",
			pkg:  "./internal/diagnostics/whatif", test: "TestNoneOfNMeansUnderThreeInN",
		},
		{
			name: "idle buckets displace busy ones", breaks: "the ten busiest buckets have estimates of their own",
			file: "internal/diagnostics/whatif/ledger.go",
			old:  "	a.score++\n",
			new:  "",
			pkg:  "./internal/diagnostics/whatif", test: "TestBusiestBucketsStayAmongManyIdleOnes",
		},
		{
			name: "the last hour never expires", breaks: "the estimate covers the last hour, or today",
			file: "internal/diagnostics/whatif/ledger.go",
			old:  "if !s.begins.Before(from) {",
			new:  "if !s.begins.Before(from) || true {",
			pkg:  "./internal/diagnostics/whatif", test: "TestPeriods",
		},
		{
			name: "a survey updates latency estimates", breaks: "a survey does not affect how reads are routed",
			file: "coordinator/internal/read/sampling.go",
			old:  "		rd.pool.Spawn(func() {",
			new:  "		for _, r := range replies {\n			rd.pool.Latencies.Observe(r.From, r.took, r.Err == nil)\n		}\n		rd.pool.Spawn(func() {",
			pkg:  "./coordinator", test: "TestSurveyChangesNothing",
		},
		{
			name: "a smaller n is estimated from all replicas", breaks: "a smaller n uses only its first replicas",
			file: "internal/diagnostics/whatif/sample.go",
			old:  "a.Failed || a.Position >= n",
			new:  "a.Failed",
			pkg:  "./internal/diagnostics/whatif", test: "TestSmallerNUsesFirstReplicas",
		},
	}
}
