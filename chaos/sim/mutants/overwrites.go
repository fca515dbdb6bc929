package main

const (
	replacesAcknowledged = "an overwrite replaces every acknowledged value"
	leavesValue          = "concurrent overwrites leave a value"
)

// overwriteBugs lists bugs in the reads that precede an overwrite or delete.
func overwriteBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a strict overwrite goes on without its read quorum", breaks: replacesAcknowledged,
			pkg: "./chaos/sim", test: "TestOverwriteReplacesMissedWrites",
			file: "coordinator/internal/write/overwrite.go",
			old:  "q.Hedge = message.HedgeAll",
			new:  "q = q.BestEffort()",
		},
		{
			name: "a strict overwrite reads first only under last write wins", breaks: replacesAcknowledged,
			pkg: "./chaos/sim", test: "TestOverwriteReplacesMissedWrites",
			file: "coordinator/internal/write/coordinate.go",
			old:  "case in.isStrict, ",
			new:  "case false, ",
		},
		{
			name: "a strict overwrite trusts the timestamps of one read", breaks: replacesAcknowledged,
			pkg: "./chaos/sim", test: "TestOverwriteWithSlowNodeClock",
			file: "coordinator/internal/write/overwrite.go",
			old:  "!in.needsSecondRead() {",
			new:  "true {",
		},
		{
			name: "a strict overwrite keeps the older increments of a busy counter", breaks: replacesAcknowledged,
			pkg: "./chaos/sim", test: "TestOverwriteOfBusyCounter",
			file: "coordinator/internal/write/overwrite.go",
			old:  "if in.firstRead == nil ||",
			new:  "if true ||",
		},
		{
			name: "a strict overwrite succeeds although its id spares data", breaks: replacesAcknowledged,
			pkg: "./chaos/sim", test: "TestOverwriteWithForgottenID",
			file: "coordinator/internal/write/overwrite.go",
			old:  "if mustGo && ",
			new:  "if false && mustGo && ",
		},
		{
			name: "a strict overwrite of a collection lists it with r=1", breaks: replacesAcknowledged,
			pkg: "./chaos/sim", test: "TestClearFindsMissedItems",
			file: "coordinator/remove.go",
			old:  "!o.R.Overlaps(Quorum, o.N) {",
			new:  "false {",
		},
	}
}

// leftoverBugs lists bugs in how a put removes the versions that it has missed.
func leftoverBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a replica hides unseen versions from a strict overwrite", breaks: replacesAcknowledged,
			pkg: "./chaos/sim", test: "TestOverwriteReplacesMissedWrites",
			file: "node/replica/write.go",
			old:  "!p.incoming.Clock.Dominates(merged.Clock)",
			new:  "merged.Absent()",
		},
		{
			name: "a wiped replica confirms a strict overwrite", breaks: replacesAcknowledged,
			pkg: "./chaos/sim", test: "TestOverwriteBesideWipedReplica",
			file: "node/replica/write.go",
			old:  "!s.isInSync(v, p.slot)",
			new:  "v.Newest() == nil",
		},
		{
			name: "a strict overwrite ignores that its clock was behind", breaks: replacesAcknowledged,
			pkg: "./chaos/sim", test: "TestOverwriteWithSlowNodeClock",
			file: "coordinator/internal/write/leftovers.go",
			old:  "return hasUnseen &&",
			new:  "return false && hasUnseen &&",
		},
		{
			name: "a strict overwrite removes newer versions too", breaks: leavesValue,
			pkg: "./chaos/sim", test: "TestConcurrentOverwritesLeaveValue",
			file: "coordinator/internal/write/leftovers.go",
			old:  "return v.Value.Stamp < limit ||",
			new:  "return v.Dot != l.dot ||",
		},
		{
			name: "a strict overwrite goes beyond its id without all replicas", breaks: leavesValue,
			pkg: "./coordinator/internal/write", test: "TestOverwritesInAnyOrder",
			file: "coordinator/internal/write/leftovers.go",
			old:  "if hasAllAttempts {",
			new:  "if true {",
		},
	}
}

// markerBugs lists bugs in how a record remembers the time of its latest retry.
func markerBugs() []plantedBug {
	const once, test = "a retried write is applied once", "TestForgottenRetryIsNotRepeated"
	return []plantedBug{
		{
			name: "a retry marker is missing after a put", breaks: once,
			pkg: "./chaos/sim", test: test,
			file: "coordinator/internal/write/assign.go",
			old:  "in.markRetry(in.replaceRetries(next))",
			new:  "in.replaceRetries(next)",
		},
		{
			name: "a retry marker is missing after a mutation", breaks: once,
			pkg: "./chaos/sim", test: test,
			file: "coordinator/internal/write/mutator.go",
			old:  "n.record = m.markRetry(n.record)",
			new:  "continue",
		},
		{
			name: "a home repeats a leaderless deletion of collections", breaks: once,
			pkg: "./chaos/sim", test: "TestFirstAttemptAfterHomesAreTurnedOn",
			file: "coordinator/internal/home/switch.go",
			old:  "hr.key == log ||",
			new:  "hr.key != log ||",
		},
		{
			name: "a retry marker on the other replicas is not read", breaks: once,
			pkg: "./chaos/sim", test: test,
			file: "coordinator/internal/write/assign.go",
			old:  " in.isLongDelayed(now) ||",
			new:  "",
		},
	}
}
