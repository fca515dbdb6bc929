package main

const (
	replacesAcknowledged = "an overwrite replaces every acknowledged value"
	leavesValue          = "concurrent overwrites leave a value"
	sparesLater          = "a retry of an acknowledged write spares later values"
	staysWritable        = "a write succeeds if w nodes are reachable"
)

// overwriteBugs lists bugs in the reads that precede an overwrite or delete.
func overwriteBugs() []plantedBug {
	return []plantedBug{
		{
			name: "an overwrite goes on without its read quorum", breaks: replacesAcknowledged,
			pkg: "./chaos/sim", test: "TestOverwriteReplacesMissedWrites",
			file: "coordinator/internal/write/preread.go",
			old:  "q.Suffices = hasHalfInSync",
			new:  "q = q.BestEffort()",
		},
		{
			name: "an overwrite reads first only under last write wins", breaks: replacesAcknowledged,
			pkg: "./chaos/sim", test: "TestOverwriteReplacesMissedWrites",
			file: "coordinator/internal/write/preread.go",
			old:  "	case pre.Overwrite:\n",
			new:  "	case pre.Overwrite && pre.policy.IsLWW():\n",
		},
		{
			name: "an overwrite spares what is newer than its id", breaks: replacesAcknowledged,
			pkg: "./chaos/sim", test: "TestOverwriteWithSlowClientClock",
			file: "coordinator/internal/write/overwrite.go",
			old:  "in.Tombstone || in.policy == bucket.LWW",
			new:  "false && in.policy == bucket.LWW",
		},
		{
			name: "an overwrite keeps the older increments of a busy counter", breaks: replacesAcknowledged,
			pkg: "./chaos/sim", test: "TestOverwriteOfBusyCounter",
			file: "coordinator/internal/write/overwrite.go",
			old:  "base.Merge(a.PreRead.Merged.Replace(func(v kv.Version) bool { return v.Value.Kind != kv.KindEnd || !keepExpiry }))",
			new:  "base.Replace(func(v kv.Version) bool { return a.PreRead.Merged.Holds(v.Dot) })",
		},
		{
			name: "an overwrite of a collection lists it with r=1", breaks: replacesAcknowledged,
			pkg: "./chaos/sim", test: "TestClearFindsMissedItems",
			file: "coordinator/remove.go",
			old:  "!o.R.Overlaps(Quorum, o.N) {",
			new:  "false {",
		},
		{
			name: "an overwrite replaces more than it has read", breaks: sparesLater,
			pkg: "./chaos/sim", test: "TestDelayedOverwriteSparesLaterValue",
			file: "coordinator/internal/write/assign.go",
			old:  "case a.needsMajority():\n\t\t// The overwrite may",
			new:  "case false:\n\t\t// The overwrite may",
		},
		{
			name: "an overwrite trusts replies that differ", breaks: sparesLater,
			pkg: "./coordinator/internal/write", test: "TestOverwritesInAnyOrder",
			file: "coordinator/internal/write/overwrite.go",
			old:  "(r.Same || r.From == self) && ",
			new:  "r.From != self || ",
		},
		{
			name: "an overwrite below a majority replaces what is newer than its id", breaks: sparesLater,
			pkg: "./chaos/sim", test: "TestPutBelowMajoritySparesLaterValue",
			file: "coordinator/internal/write/overwrite.go",
			old:  "pre.isConfirmed = pre.needsMajority() ||",
			new:  "pre.isConfirmed = true ||",
		},
		{
			name: "an overwrite ignores when it was forwarded", breaks: sparesLater,
			pkg: "./chaos/sim", test: "TestForwardedOverwriteSparesLaterValue",
			file: "coordinator/internal/write/request.go",
			old:  "if r.Clock != 0 {",
			new:  "if false {",
		},
		{
			name: "an overwrite skips its write-back", breaks: leavesValue,
			pkg: "./chaos/sim", test: "TestOverwriteWritesBackFirst",
			file: "coordinator/internal/write/overwrite.go",
			old:  "if !back.Record.Absent() {",
			new:  "if false {",
		},
		{
			name: "an overwrite ignores its second read", breaks: leavesValue,
			pkg: "./chaos/sim", test: "TestMajorityRetriesReplaceInOneOrder",
			file: "coordinator/internal/write/overwrite.go",
			old:  "len(again.Merged.Attempts(pre.WriteID)) > 0",
			new:  "false",
		},
		{
			name: "an overwrite and the one that it has replaced are both dropped", breaks: leavesValue,
			pkg: "./chaos/sim", test: "TestRetriesInReverseOrderLeaveValue",
			file: "kv/retry.go",
			old:  "case out.hasData() && !r.losesBothSides(a, b, out),",
			new:  "case true,",
		},
		{
			name: "a merge drops the last of three writes that have replaced each other", breaks: leavesValue,
			pkg: "./kv", test: "TestCycleOfThreeWritesLeavesValue",
			file: "kv/retry.go",
			old:  "case out.hasData() && !r.losesBothSides(a, b, out),",
			new:  "case !r.losesBothSides(a, b, out),",
		},
		{
			name: "an overtaken overwrite trusts a majority of the replicas", breaks: sparesLater,
			pkg: "./chaos/sim", test: "TestOvertakenOverwriteWaitsForAllReplicas",
			file: "coordinator/internal/write/retry.go",
			old:  "|| (pre.mayBeOlderThan(overtakingTime, now) &&",
			new:  "|| (false &&",
		},
	}
}

// largeValueBugs lists bugs in how a write does without the holder of a large value.
func largeValueBugs() []plantedBug {
	const largeValues = "coordinator/internal/write/largevalues.go"
	return []plantedBug{
		{
			name: "a write fails because the large value that it fetches has been replaced", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestWriteOutlastsValueThatItFetches",
			file: largeValues,
			old:  "read.ErrValueReplaced) && pre.hasRead",
			new:  "read.ErrValueReplaced) && false",
		},
		{
			name: "a write waits for a large value until its deadline", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestWriteOutlivesHolderOfLargeValue",
			file: largeValues,
			old:  "time.Until(deadline)/2",
			new:  "time.Until(deadline)",
		},
		{
			name: "a write gives up a slow large value that it cannot do without", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestWriteAwaitsSlowLargeValue",
			file: largeValues,
			old:  "if found, err := hedger.collectReplies(ctx, q); err",
			new:  "if found, err := (read.Result{}), ctx.Err(); err",
		},
		{
			name: "a write starts over with another holder of a slow large value", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestWriteAwaitsSlowLargeValue",
			file: largeValues,
			old:  "len(found.ListHolders(pre.Key, d)) == 0",
			new:  "len(found.ListHolders(pre.Key, d)) >= 0",
		},
		{
			name: "a mutation leaves out the slow holder of a renewal", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestIncrementAwaitsSlowRenewal",
			file: largeValues,
			old:  "mustConfirmExpiry := len",
			new:  "mustConfirmExpiry := false && len",
		},
		{
			name: "a retry leaves out the slow holder of its id", breaks: sparesLater,
			pkg: "./chaos/sim", test: "TestRetryAwaitsSlowHolderOfItsID",
			file: largeValues,
			old:  " && !pre.isMinorityRetry()",
			new:  "",
		},
		{
			name: "a write fails with the holder of a large value", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestLoneWriteOutlivesCrashOfHolder",
			file: largeValues,
			old:  "holders = slices.DeleteFunc(holders, pre.pool.Replicas.Connected)",
			new:  "holders = holders[:0]",
		},
	}
}

// availabilityBugs lists bugs that refuse a write although w nodes are reachable.
func availabilityBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a write is refused because a mutation needs a read quorum", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestIncrementOnOneReplica",
			file: "coordinator/internal/write/preread.go",
			old:  "in.ReadSet == nil && in.AllowsMinority()",
			new:  "false",
		},
		{
			name: "a write is refused after a stall of its only replica", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestWriteOutlastsStallOfOnlyReplica",
			file: "coordinator/internal/write/routing.go",
			old:  "len(r.busy) > 0",
			new:  "false",
		},
		{
			name: "a write is refused because a fallback node is silent", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestSilentFallbackIsReplaced",
			file: "coordinator/internal/write/send.go",
			old:  "vote, _ := rep.tally.VoteOf(id); !vote.Yes",
			new:  "!rep.tally.HasReplied(id)",
		},
		{
			name: "a read is refused because a fallback node is silent", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestSilentFallbackIsReplaced",
			file: "coordinator/internal/read/quorumread.go",
			old:  "vote, _ := r.Tally.VoteOf(id); !vote.Yes",
			new:  "!r.Tally.HasReplied(id)",
		},
		{
			name: "a fallback node's failure ends a write that a replica still coordinates", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestFailedFallbackAwaitsSlowReplica",
			file: "coordinator/internal/write/routing.go",
			old:  "if r.mayOutliveFallback(a) ||",
			new:  "if false ||",
		},
		{
			name: "a coordinator's broken disk ends a write that other replicas could store", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestDeviceRegressionSeeds",
			file: "coordinator/internal/write/routing.go",
			old:  "|| r.hasFailedItself(pl, a) {",
			new:  "|| false {",
		},
		{
			name: "a fast clock hides that an overwrite was overtaken", breaks: sparesLater,
			pkg: "./chaos/sim", test: "TestOvertakenRemovalWaitsForAllReplicas",
			file: "coordinator/internal/write/retry.go",
			old:  "(pre.hasEarlyID(now) || isOld)",
			new:  "isOld",
		},
		{
			name: "a delay that a fast clock makes up for goes unnoticed", breaks: sparesLater,
			pkg: "./chaos/sim", test: "TestOvertakenOverwriteWaitsForAllReplicas",
			file: "coordinator/internal/write/retry.go",
			old:  "return gap > 0 &&",
			new:  "return false &&",
		},
		{
			name: "a write fails because a large sibling has been replaced", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestWriteOutlastsLargeSibling",
			file: "coordinator/internal/write/resend.go",
			old:  "return nil, read.ErrValueReplaced",
			new:  "return nil, err",
		},
		{
			name: "a refused write-back waits for a silent replica until its deadline", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestWriteBackOutlastsCollectionRound",
			file: "coordinator/internal/fanout/calls.go",
			old:  " || FindStaleReap(t) != nil",
			new:  "",
		},
		{
			name: "a round of garbage collection ends an overwrite's write-back", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestWriteBackOutlastsCollectionRound",
			file: "coordinator/internal/read/monotonic.go",
			old:  "stale != nil {\n\t\treturn stale",
			new:  "false {\n\t\treturn stale",
		},
		{
			name: "an overtaken change of an item trusts a majority of the replicas", breaks: sparesLater,
			pkg: "./chaos/sim", test: "TestOvertakenRemovalWaitsForAllReplicas",
			file: "coordinator/internal/write/preread.go",
			old:  "q.Need != quorum.All && pre.isOvertakenMutation(",
			new:  "false && pre.isOvertakenMutation(",
		},
		{
			name: "a change below a majority needs a quorum to check the key's type", breaks: staysWritable,
			pkg: "./coordinator", test: "TestTypeCheckBelowMajorityNeedsNoQuorum",
			file: "coordinator/internal/write/preread.go",
			old:  "if err != nil && pre.mayMutateAlone() && o.R != quorum.One {",
			new:  "if false {",
		},
		{
			name: "a sloppy overwrite forgets that a fallback node may have acknowledged it", breaks: sparesLater,
			pkg: "./chaos/sim", test: "TestSloppyForwardSparesLaterValue",
			file: "coordinator/internal/write/overwrite.go",
			old:  "(!pre.Sloppy || !isOvertaken)",
			new:  "(true || !isOvertaken)",
		},
		{
			name: "a write is refused before its last candidate is tried", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestFallbackGetsItsTurn",
			file: "coordinator/internal/write/routing.go",
			old:  "time.Duration(len(r.candidates)+1)",
			new:  "1",
		},
		{
			name: "a write is refused by a replica that is catching up", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestWritesOnReplicaThatIsCatchingUp",
			file: "coordinator/internal/write/mutator.go",
			old:  "!at.InSync && !in.mayMutateAlone()",
			new:  "!at.InSync",
		},
		{
			name: "a write is refused because a fallback node replaces the live replica", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestFallbackReplacesDeadReplica",
			file: "coordinator/internal/write/routing.go",
			old:  "slices.DeleteFunc(pl.Owners(pl.N), isReachable)",
			new:  "slices.DeleteFunc(pl.Owners(pl.N), func(id kv.NodeID) bool { return !isReachable(id) })",
		},
		{
			name: "a write is refused because of another client's fast clock", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestFastClockLeavesKeyWritable",
			file: "kv/retry.go",
			old:  "countsEarly := ",
			new:  "countsEarly := true || ",
		},
		{
			name: "a write is refused when garbage collection outdates its record again", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestWriteOutlastsCollectionRounds",
			file: "coordinator/internal/write/resend.go",
			old:  "records := rep.Changes\n\tfor {",
			new:  "records := rep.Changes\n\tfor tries := 1; ; tries++ {\n\t\tif tries == 3 {\n\t\t\treturn err\n\t\t}",
		},
		{
			name: "a write is refused when garbage collection outdates its read again", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestWriteOutlastsCollectionRounds",
			file: "coordinator/internal/write/preread.go",
			old:  "stale.Number > plan.query.Reap",
			new:  "plan.query.Reap == 0",
		},
		{
			name: "a write is refused because concurrent overwrites have left siblings", breaks: staysWritable,
			pkg: "./chaos/sim", test: "TestConcurrentOverwritesIgnoreSiblingLimit",
			file: "coordinator/internal/write/assign.go",
			old:  "if a.isMajorityOverwrite() {",
			new:  "if false {",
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
			old:  "return a.markRetry(a.replaceRetries(",
			new:  "return (a.replaceRetries(",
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
			file: "coordinator/internal/write/retry.go",
			old:  " a.isLongDelayed(now) ||",
			new:  "",
		},
	}
}
