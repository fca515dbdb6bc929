package main

// quotaBugs lists mistakes in keeping the sizes of the buckets that have a quota.
func quotaBugs() []plantedBug {
	const exact, held = "a quota applies to a bucket's true size", "a full bucket refuses writes"
	return []plantedBug{
		{
			name: "a count applies changes that it will also read", breaks: exact,
			pkg: "./node/usage/totals", test: "TestTotalsMatchScan",
			file: "node/usage/totals/tracker.go",
			old:  "if b.count.hasPassed(own.Key.Name) {",
			new:  "if b.count != nil {",
		},
		{
			name: "a count misses changes to its last key", breaks: exact,
			pkg: "./node/usage/totals", test: "TestTotalsMatchScan",
			file: "node/usage/totals/count.go",
			old:  "name <= c.last",
			new:  "name < c.last",
		},
		{
			name: "totals ignore expiries", breaks: exact,
			pkg: "./node/usage/totals", test: "TestTotalsMatchScan",
			file: "node/usage/totals/phases.go",
			old:  "next = min(next, at)",
			new:  "next = max(next, at)",
		},
		{
			name: "totals ignore metadata", breaks: exact,
			pkg: "./node/usage/totals", test: "TestTotalsMatchScan",
			file: "node/usage/totals/phases.go",
			old:  "size += int64(len(m.Name) + len(m.Value))",
			new:  "size += int64(len(m.Name))",
		},
		{
			name: "totals include expired items", breaks: exact,
			pkg: "./node/usage/totals", test: "TestTotalsMatchScan",
			file: "node/usage/totals/collections.go",
			old:  "if i.written >= cutoff {",
			new:  "if i.written > 0 {",
		},
		{
			name: "an expiry leaves a collection's bytes in the totals", breaks: exact,
			pkg: "./node/usage/totals", test: "TestTotalsMatchScan",
			file: "node/usage/totals/changelog.go",
			old:  "if !needsBytes {",
			new:  "if !needsBytes || len(phases) > 0 {",
		},
		{
			name: "a collection's cached size misses a change", breaks: exact,
			pkg: "./node/usage/totals", test: "TestTotalsMatchScan",
			file: "node/usage/totals/changelog.go",
			old:  "size.replaceItem(c.oldItem, c.nextItem)",
			new:  "size.replaceItem(item{}, c.nextItem)",
		},
		{
			name: "a collection's cached size outlives missed changes", breaks: exact,
			pkg: "./node/usage/totals", test: "TestTotalsMatchScan",
			file: "node/usage/totals/collections.go",
			old:  "e != nil && e.generation == b.generation",
			new:  "e != nil",
		},
		{
			name: "a full log starts no new count", breaks: exact,
			pkg: "./node/usage/totals", test: "TestTotalsMatchScan",
			file: "node/usage/totals/changelog.go",
			old:  "t.noteMissedChanges(b)",
			new:  "",
		},
		{
			name: "a new conflict policy starts no new count", breaks: exact,
			pkg: "./node/usage/totals", test: "TestPolicyChangeStartsNewCount",
			file: "node/usage/totals/tracker.go",
			old:  "b.isLWW.Swap(lww) != lww || previous[name] == nil",
			new:  "(b.isLWW.Swap(lww) != lww && false) || previous[name] == nil",
		},
		{
			name: "a shortened schedule starts no new count", breaks: exact,
			pkg: "./node/usage/totals", test: "TestScheduleIsBounded",
			file: "node/usage/totals/ledger.go",
			old:  "min(l.renewAt, l.now+(times[0]-l.now)/4*3)",
			new:  "l.renewAt",
		},
		{
			name: "disk damage starts no new count", breaks: exact,
			pkg: "./node/usage/totals", test: "TestDamageStartsNewCount",
			file: "node/usage/totals/tracker.go",
			old:  "n != t.unreported {",
			new:  "n < t.unreported {",
		},
		{
			name: "a full log hides a bucket's growth", breaks: held,
			pkg: "./node/usage/totals", test: "TestFullLogKeepsQuota",
			file: "node/usage/totals/changelog.go",
			old:  "amount{bytes: bytes}",
			new:  "amount{}",
		},
		{
			name: "a partial count is used after a restart", breaks: held,
			pkg: "./node/usage/totals", test: "TestCountYieldsLowerBound",
			file: "node/usage/totals/tracker.go",
			old:  "r.IsStarting = !t.hasStarted",
			new:  "r.IsStarting = false",
		},
		{
			name: "a restart of all nodes lifts a quota", breaks: held,
			pkg: "./node/usage", test: "TestRestoreUncounted",
			file: "node/usage/quotas.go",
			old:  "sizes[name] = previous[name]",
			new:  "continue",
		},
		{
			name: "a quota forgets unreachable partitions", breaks: held,
			pkg: "./node/usage", test: "TestQuotaSumsCarryOverMissingPartitions",
			file: "node/usage/quotas.go",
			old:  "missing[name] = q.missing[name]",
			new:  "",
		},
		{
			name: "a quota adds up reports from different layouts", breaks: exact,
			pkg: "./node/usage", test: "TestQuotaSumsCarryOverMissingPartitions",
			file: "node/usage/quotas.go",
			old:  "r.Layout != l.Hash().String()",
			new:  "r.Layout == \"\"",
		},
	}
}
