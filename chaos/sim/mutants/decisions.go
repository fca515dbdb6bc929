package main

// decisionBugs lists ways to lose a decision that changes no data, or the origin of an expiry.
func decisionBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a home forgets a removal that found nothing", breaks: "a retry spares newer data",
			pkg: "./chaos/sim", test: "TestRetryOfRemovalThatFoundNothing",
			file: "coordinator/internal/write/home.go",
			old:  " && !in.hasClientID():",
			new:  ":",
		},
		{
			name: "a replica forgets a removal that found nothing", breaks: "a retry spares newer data",
			pkg: "./chaos/sim", test: "TestRetryOfRemovalThatFoundNothing",
			file: "coordinator/internal/write/mutator.go",
			old:  "= (m.FirstAttempt ||",
			new:  "= (false ||",
		},
		{
			name: "a retry forgets when its collection was deleted", breaks: "a retry spares newer data",
			pkg: "./chaos/sim", test: "TestRetryOfRemovalThatFoundNothing",
			file: "coordinator/internal/write/removal.go",
			old:  "return m.clearedAt != 0 &&",
			new:  "return false &&",
			and:  []edit{{"coordinator/internal/write/removal.go", "return m.findAttemptTime(held)", "return m.issuedAt()"}},
		},
		{
			name: "a deletion forgets that it is a first attempt", breaks: "a delete removes acknowledged items",
			pkg: "./chaos/sim", test: "TestLargeDeletionWithSlowClientClock",
			file: "coordinator/internal/write/mutator.go",
			old:  " && !m.isClearBatch(),",
			new:  ",",
			and:  []edit{{"coordinator/internal/write/removal.go", "return m.findAttemptTime(held)", "return m.issuedAt()"}},
		},
		{
			name: "a home forgets which ids its sender issues", breaks: "a Redis command that changes nothing writes nothing",
			pkg: "./chaos/sim", test: "TestRemovalWithoutClientIDStoresNothing",
			file: "coordinator/internal/write/removal.go",
			old:  " && !in.ReplyID.SameMaker(in.Since)",
			new:  "",
		},
		{
			name: "an idle group forgets that a key was read as expired", breaks: "an expired key stays expired",
			pkg: "./chaos/sim", test: "TestExpiryInIdleGroupIsFinal",
			file: "coordinator/internal/home/expiry.go",
			old:  "\treturn errNoCommit\n",
			new:  "\treturn nil\n",
		},
		{
			name: "a script forgets the expiries that it has read", breaks: "an expired key stays expired",
			pkg: "./chaos/sim", test: "TestExpiryInIdleGroupIsFinal",
			file: "coordinator/internal/home/txn.go",
			old:  "\thr.noteExpiry(own)\n",
			new:  "",
		},
		{
			name: "a script forgets that disks may be full", breaks: "reads work on full disks",
			pkg: "./chaos/sim", test: "TestExpiryInIdleGroupOnFullDisks",
			file: "coordinator/internal/home/txn.go",
			old:  "hr.expiry.isProcedure = true",
			new:  "hr.expiry.isProcedure = false",
		},
		{
			name: "WATCH forgets garbage-collected changes", breaks: "EXEC fails if a watched key has changed",
			pkg: "./chaos/sim", test: "TestWatchSeesCollectedChanges",
			file: "coordinator/internal/procedure/watch.go",
			old:  "s.reap != old.reap &&",
			new:  "false &&",
		},
		{
			name: "a forwarded write forgets its deadline", breaks: "an expired key stays expired",
			pkg: "./chaos/sim", test: "TestForwardedAttemptsExpireTogether",
			file: "coordinator/internal/write/routing.go",
			old:  "p.Expires = wr.pool.Clock.EndAfter(p.TTL)",
			new:  "p.Expires = 0",
		},
		{
			name: "a late write forgets to search for its other attempts", breaks: "an expired key stays expired",
			pkg: "./chaos/sim", test: "TestLateAttemptDoesNotRestartTTL",
			file: "coordinator/internal/write/retry.go",
			old:  "return a.TTL > 0 &&",
			new:  "return false &&",
		},
		{
			name: "an expiry forgets that it is only a default", breaks: "a value lasts for its TTL",
			pkg: "./chaos/sim", test: "TestDefaultTTLYieldsToMissedValue",
			file: "kv/op.go",
			old:  "if by.Home && !r.hasMarked() { // a home misses",
			new:  "if true { // a home misses",
		},
	}
}
