package main

// groupLogBugs lists bugs to plant in the replicated log for atomic multi-key writes. Each leaves out one rule of
// coordinator/internal/home/DESIGN.md.
func groupLogBugs() []plantedBug {
	const linearizable, sim, coordinator = "TestLinearizable", "./chaos/sim", "./coordinator"
	return []plantedBug{
		{
			name: "data records are written before the commit", breaks: "data records hold only committed changes",
			pkg: sim, test: linearizable,
			file: "coordinator/internal/write/homeorder.go",
			old:  "if !rep.Request.needsLog() {",
			new:  "if true {",
		},
		{
			name: "the log is trimmed in the round that applies", breaks: "a committed change is on a quorum",
			pkg: coordinator, test: "TestAppliedWritesStayListed",
			file: "coordinator/internal/home/groupround.go",
			old:  "		return replaced\n",
			new:  "		return replaced || true\n",
		},
		{
			name: "a backup reads outside its snapshot", breaks: "a backup shows each group as it was at one moment",
			pkg: sim, test: linearizable,
			file: "node/backups/backup.go",
			old:  "	if want.Snapshot != 0 {",
			new:  "	if false {",
		},
		{
			name: "a backup needs no quorum", breaks: "a snapshot counts only after a merge with a quorum",
			pkg: sim, test: linearizable,
			file: "node/backups/snapshots.go",
			old:  "if 2*len(lacking) > len(replicas) {",
			new:  "if len(lacking) > len(replicas) {",
		},
		{
			name: "a backup reads a node beyond the replicas", breaks: "only a replica's snapshot can have a quorum",
			pkg: "./node", test: "TestSnapshotBeyondReplicasHasNoQuorum",
			file: "node/backups/snapshots.go",
			old:  "if !slices.Contains(owners, b.cfg.Self) {",
			new:  "if false {",
		},
		{
			name: "a takeover drops pending writes", breaks: "the next home finishes a committed change",
			pkg: sim, test: linearizable,
			file: "coordinator/internal/home/takeover.go",
			old:  "return r.HomeNumber() > held[0].HomeNumber() })",
			new:  "return true })",
		},
		{
			name: "a home replies from a foreign log record", breaks: "a home commits an earlier home's log record before it replies",
			pkg: coordinator, test: "TestTakeoverOutranksUncommittedWrites",
			file: "coordinator/internal/home/sequencer.go",
			old:  "} else if hr.isForeign(log) {",
			new:  "} else if hr.isForeign(log) && false {",
		},
		{
			name: "step numbers restart for each record", breaks: "a later step has a higher version, even after garbage collection",
			pkg: sim, test: linearizable,
			file: "kv/home.go",
			old:  "	if h := was.Home; h != nil {\n",
			new:  "	next.Step = 1\n	if h := was.Home; h != nil {\n		if h.Number == number {\n			next.Step = h.Step + 1\n		}\n",
		},
		{
			name: "one comparison of leaves serves all buckets", breaks: "leaves are compared for each bucket and its n",
			pkg: sim, test: linearizable,
			file: "coordinator/internal/home/terms.go",
			old:  "	b, known = t.buckets[name]\n",
			new:  "	for _, b = range t.buckets {\n		known = true\n	}\n",
		},
		{
			name: "plain reads ignore pending writes", breaks: "a read shows all of a step or nothing of it",
			pkg: coordinator, test: "TestPlainReadShowsWholeSteps",
			file: "coordinator/internal/read/atomic.go",
			old:  "if len(log.Pending()) > 0 || r != first",
			new:  "if len(log.Pending()) < 0 || r != first",
		},
		{
			name: "plain reads merge replies that differ", breaks: "a read shows one committed state",
			pkg: coordinator, test: "TestPlainReadDoesNotMergeReplies",
			file: "coordinator/internal/read/atomic.go",
			old:  "if len(log.Pending()) > 0 || r != first",
			new:  "if len(log.Pending()) > 0 || false && r != first",
		},
		{
			name: "a key with a pending write is reaped", breaks: "a committed PERSIST keeps its key",
			pkg: "./internal/reap", test: "TestPendingWritesBlockReaping",
			file: "internal/reap/member.go",
			old:  "!ok || e.hasPending(it.Key) ||",
			new:  "!ok ||",
		},
		{
			name: "a reap round leaves epochs as they are", breaks: "a deposed home starts no log after garbage collection",
			pkg: "./node/core", test: "TestReapingRaisesEpochs",
			file: "node/core/adapters.go",
			old:  "p.epochOf(req.Partition); number != 0 {",
			new:  "p.epochOf(req.Partition); number != 0 && false {",
		},
		{
			name: "readers overtake accepted writes", breaks: "a new home, and a replica that lost its disk, see every accepted write",
			pkg: "./node/replica", test: "TestReadersWaitForAcceptedWrites",
			file: "node/replica/homes.go",
			old:  "	return clientError(<-done)\n",
			new:  "	return nil\n",
		},
		{
			name: "an out-of-sync reply is compared", breaks: "a home that has just restarted catches up with all items",
			pkg: coordinator, test: "TestHomeCatchesUpAfterItsOwnReplyDidNotCount",
			file: "coordinator/internal/read/result.go",
			old:  "r.From == id && r.Err == nil && r.InSync })",
			new:  "r.From == id && r.Err == nil })",
		},
		{
			name: "changes that cancel out store no reply", breaks: "a command is done once, even if another undoes it in the same batch",
			pkg: coordinator, test: "TestProceduresThatCancelOutKeepTheirReplies",
			file: "coordinator/internal/home/txn.go",
			old:  "	copy(kept, t.txn.Replies)\n",
			new:  "",
		},
		{
			name: "a first home ignores receipts", breaks: "an increment that two replicas applied without a home counts once",
			pkg: coordinator, test: "TestHomeCountsRepeatedIncrementOnce",
			file: "coordinator/internal/home/catchup.go",
			old:  "	if mayHaveIncrements(&found) {",
			new:  "	if mayHaveIncrements(&found) && false {",
		},
		{
			name: "a write for a home is coordinated without one", breaks: "an increment counts once while homes are turned on",
			pkg: coordinator, test: "TestWriteForHomeIsNotCoordinatedWithoutOne",
			file: "coordinator/internal/home/write.go",
			old:  "	case !b.HasHomes && req.Retry != nil:",
			new:  "	case false:",
		},
		{
			name: "a home ignores a procedure that ran under a lease", breaks: "a script runs once while homes are turned on",
			pkg: coordinator, test: "TestProcedureRetriedAcrossTurningHomesOn",
			file: "coordinator/internal/home/switch.go",
			old:  "(!q.isRetry || !hr.isNearSwitch(q.ID)) {",
			new:  "true {",
		},
		{
			name: "a large step counts as a disk that hangs", breaks: "no accepted command blocks its group",
			pkg: coordinator, test: "TestLargeStepKeepsItsHomeWhileOthersWait",
			file: "coordinator/internal/fanout/monitor.go",
			old:  "	if stall < message.MaxTimeout && p.LargeSteps.Load() > 0 {",
			new:  "	if false {",
		},
		{
			name: "a new term interrupts a large step", breaks: "no accepted command blocks its group",
			pkg: coordinator, test: "TestLargeStepKeepsItsHomeWhileOthersWait",
			file: "coordinator/internal/home/failover.go",
			old:  "logBytes(log) <= largeStepBytes {",
			new:  "true {",
		},
		{
			name: "a value that is written and removed leaves no tombstone", breaks: "WATCH notices every change",
			pkg: "./node/resp/resptest", test: "TestWatchNoticesChangesThatCancelOut",
			file: "kv/op.go",
			old:  " || op.Force) &&",
			new:  ") &&",
		},
		{
			name: "a home ignores attempts without a home", breaks: "an increment counts once while homes are turned on",
			pkg: coordinator, test: "TestRetryAcrossTurningHomesOn",
			file: "coordinator/internal/write/home.go",
			old:  "	if in.Fresh || in.AtHome.ReplyID.IsZero() {",
			new:  "	if in.Fresh || true {",
		},
	}
}

// switchBugs lists bugs to plant in the code that makes an existing bucket linearizable.
func switchBugs() []plantedBug {
	const coordinator = "./coordinator"
	return []plantedBug{
		{
			name: "a first home reads the receipts of a quorum", breaks: "an increment counts once while homes are turned on",
			pkg: coordinator, test: "TestHomeCountsRepeatedIncrementOnce",
			file: "coordinator/internal/home/switch.go",
			old:  "hr.readsAll = true",
			new:  "hr.readsAll = false",
		},
		{
			name: "equal leaves hide a receipt", breaks: "an increment counts once while homes are turned on",
			pkg: coordinator, test: "TestHomeCountsRepeatedIncrementOnce",
			file: "coordinator/internal/home/terms.go",
			old:  " && !hr.needsAllReceipts(key) {",
			new:  " {",
		},
		{
			name: "a home relies on old bucket properties", breaks: "an increment counts once while homes are turned on",
			pkg: coordinator, test: "TestHomeWithOldPropertiesReadsAllReceipts",
			file: "coordinator/internal/home/switch.go",
			old:  "learned.After(begun) {",
			new:  "learned.After(begun) && false {",
		},
		{
			name: "a first home reads one page of receipts", breaks: "an increment counts once while homes are turned on",
			pkg: coordinator, test: "TestBusyCounterWithManyReceipts",
			file: "coordinator/internal/home/catchup.go",
			old:  "\\x00\", truncated",
			new:  "\\x00\", false",
		},
		{
			name: "a replica without homes ignores a home's reply", breaks: "an increment counts once while homes are turned on",
			pkg: coordinator, test: "TestRetryAtReplicaWithoutHomes",
			file: "coordinator/internal/write/mutator.go",
			old:  "Answered(in.WriteID); answered {",
			new:  "Answered(in.WriteID); answered && false {",
		},
		{
			name: "a first home stops waiting for a replica", breaks: "an increment counts once while homes are turned on",
			pkg: coordinator, test: "TestFirstHomeWaitsForAllReceipts",
			file: "coordinator/internal/home/switch.go",
			old:  "	if len(names) == 0 {",
			new:  "	if len(names) == 0 || hr.sq.pool.Clock.Time().After(hr.switchEnd()) {",
		},
		{
			name: "a replaced home's reply is forgotten", breaks: "not_applied means that nothing was applied",
			pkg: "./coordinator", test: "TestReplyOfReplacedHomeLeavesDoubt",
			file: "coordinator/internal/home/call.go",
			old:  "attemptReplied && !message.IsRefusal(a.Err)",
			new:  "attemptReplied && false",
		},
		{
			name: "a late receipt lowers a home's counter", breaks: "no number is given twice",
			pkg: "./kv", test: "TestLateAttemptLeavesHomesCounter",
			file: "kv/receipt.go",
			old:  " || r.Home != nil {",
			new:  " {",
			and:  []edit{{"kv/notes.go", "n); r.Home != nil {", "n); false {"}},
		},
		{
			name: "a home asks a quorum about a run under a lease", breaks: "a script runs once while homes are turned on",
			pkg: coordinator, test: "TestProcedureUnderLeaseIsNotRepeatedAtHome",
			file: "coordinator/internal/home/switch.go",
			old:  "q.mode != message.RunAtHome)",
			new:  "false)",
		},
		{
			name: "a procedure for a home runs under a lease", breaks: "a script runs once while homes are turned on",
			pkg: coordinator, test: "TestDelayedProcedureRunsOnce",
			file: "coordinator/internal/home/procedure.go",
			old:  "if req.Mode == message.RunAtHome {",
			new:  "if false {",
		},
		{
			name: "a merge of equal versions drops the version", breaks: "the higher version wins as a whole",
			pkg: "./kv", test: "TestCopiesOfOneVersionKeepIt",
			file: "kv/record.go",
			old:  ", Home: r.Home}",
			new:  "}",
		},
	}
}

// homeBugs lists bugs to plant in linearizable buckets. Each leaves out one rule by which a key's home
// replica orders its writes.
func homeBugs() []plantedBug {
	const answers, coordinator = "TestHomesAreLinearizable", "./coordinator"
	return []plantedBug{
		{
			name: "replicas ignore epochs", breaks: "a replica refuses a home with an older epoch", scene: "homed",
			file: "node/replica/homes.go",
			old:  "epoch < at.known {",
			new:  "epoch < at.known && false {",
		},
		{
			name: "epochs are not stored", breaks: "a restarted replica still refuses older epochs",
			pkg: "./node/replica", test: "TestOlderHomesAreRejected",
			file: "node/replica/reap.go",
			old:  "		n.byPartition[uint16(partition)] = partitionNumber{known: to, stored: to}\n",
			new:  "		if prefix != homePrefix {\n			n.byPartition[uint16(partition)] = partitionNumber{known: to, stored: to}\n		}\n",
		},
		{
			name: "a home's read does not raise the epoch", breaks: "a replica that a home has read refuses older epochs",
			pkg: "./node/replica", test: "TestOlderHomesAreRejected",
			file: "node/replica/homes.go",
			old:  "	return epoch == 0 || r.homeEpochs.getStored(",
			new:  "	return true || r.homeEpochs.getStored(",
		},
		{
			name: "a home skips its catch-up", breaks: "a new home first merges from a quorum", scene: "homed",
			file: "coordinator/internal/home/sequencer.go",
			old:  "	hr.caughtUp = hr.isCaughtUp(hr.key)\n",
			new:  "	hr.caughtUp = true\n",
		},
		{
			name: "a home continues after a failed commit", breaks: "a home whose own commit fails begins a new term",
			pkg: "./node/replica", test: "TestFailedCommitEndsTheHome",
			file: "node/replica/write.go",
			old:  "		if a.req.Epoch != 0 {",
			new:  "		if false {",
		},
		{
			name: "a retried command runs again", breaks: "a command runs once, on whichever replica it is retried",
			pkg: coordinator, test: answers,
			file: "coordinator/internal/write/home.go",
			old:  "		kept, ok := r.Answered(rep.Request.AtHome.ReplyID)\n		if !ok {",
			new:  "		kept, ok := r.Answered(rep.Request.AtHome.ReplyID)\n		if !ok || true {",
			and: []edit{
				{"coordinator/internal/home/procedure.go", "	case !ok:\n", "	case !ok || true:\n"},
				// The two edits above make a retry run again, so a record would cache two replies for one
				// request ID. Such a record fails to decode, which would end the run before a checker could
				// catch the bug. This third edit therefore drops the duplicate reply.
				{"kv/home.go", "		for ; len(next.Answers) > MaxAnswers;", "		next.Answers = slices.CompactFunc(next.Answers, " +
					"func(a, b Answer) bool { return a.ID == b.ID })\n		for ; len(next.Answers) > MaxAnswers;"},
			},
		},
		{
			name: "replies without a change are not stored", breaks: "a retry gets the same reply, even if the command changed nothing",
			pkg: coordinator, test: "TestLateAttemptKeepsItsReply",
			file: "coordinator/internal/write/home.go",
			old:  "	case changed < 0 && in.Fresh && in.AtHome.Replies == nil:",
			new:  "	case changed < 0:",
			and:  []edit{{"coordinator/internal/home/txn.go", "t.procedures[i].isRetry", "false"}},
		},
		{
			name: "the first attempt's reply counts", breaks: "only the last attempt at a command gives its reply",
			pkg: "./coordinator/internal/home", test: "TestFindFinalReply",
			file: "coordinator/internal/home/call.go",
			old:  "		case homed && attempts[i].state != attemptNotRun:",
			new:  "		case false:",
		},
		{
			name: "a home replies without confirming its epoch", breaks: "a quorum confirms that there is no later home",
			pkg: coordinator, test: answers,
			file: "coordinator/internal/home/sequencer.go",
			old:  "	_, err := hr.readQuorum(ctx, nil)\n	return err\n",
			new:  "	return ctx.Err()\n",
		},
		{
			name: "records of two homes are merged", breaks: "the later home's record wins as a whole",
			pkg: "./kv", test: "TestLaterHomeWins",
			file: "kv/home.go",
			old:  "	r.Clock, r.NMax = r.Clock.Merge(o.Clock), max(r.NMax, o.NMax)\n",
			new:  "	home := r.Home\n	r.Home, o.Home = nil, nil\n	r = r.Merge(o)\n	r.Home = home\n",
		},
		{
			name: "a wiped replica accepts homes immediately", breaks: "a replica that may have forgotten an epoch refuses all homes",
			pkg: "./node/replica", test: "TestStaleReplicaRejectsHomeWrites",
			file: "node/replica/homes.go",
			old:  "	if !r.isInSync(r.view(), slot) {",
			new:  "	if false {",
		},
		{
			name: "a repaired record does not raise the epoch", breaks: "a replica that stores a record refuses older epochs than the record's",
			pkg: "./node/replica", test: "TestMergedRecordRaisesHomeEpoch",
			file: "node/replica/repair.go",
			old:  "r.submitAfterEpoch(slot, incoming.HomeNumber(),",
			new:  "r.submitAfterEpoch(slot, 0*incoming.HomeNumber(),",
		},
		{
			name: "writes bypass the home", breaks: "all writes to a bucket with homes go through a home",
			pkg: "./node/replica", test: "TestWritesWithoutHomeAreRejected",
			file: "node/replica/homes.go",
			old:  "		if r.homeBuckets != nil && slot.Target == 0 &&",
			new:  "		if false && r.homeBuckets != nil && slot.Target == 0 &&",
		},
		{
			name: "a new home reads all items", breaks: "a queue of any length fails over quickly",
			pkg: coordinator, test: "TestHomeOfALargeCollectionReturns",
			file: "coordinator/internal/home/catchup.go",
			old:  "; err != nil || matches {",
			new:  "; err != nil || matches && false {",
		},
		{
			name: "a deposed home's request goes to the next replica", breaks: "rival homes settle under load",
			pkg: coordinator, test: "TestRivalHomesComeToRest",
			file: "coordinator/internal/home/call.go",
			old:  "	c.yieldToRival(pl, a.Err)\n",
			new:  "",
		},
		{
			name: "a deposed home begins a new term immediately", breaks: "a home defers to an earlier replica that is alive",
			pkg: coordinator, test: "TestDeposedHomeGivesWayToEarlierOwner",
			file: "coordinator/internal/home/terms.go",
			old:  "	return time.Since(t.begun) < deadline.AddDistance(",
			new:  "	return time.Since(t.begun) < 0*deadline.AddDistance(",
		},
		{
			name: "a late home is replaced", breaks: "a home is replaced only if it serves nobody",
			pkg: coordinator, test: "TestBusyHomeIsKept",
			file: "coordinator/internal/fanout/monitor.go",
			old:  "	l.probing = false\n",
			new:  "	l.probing, err = false, context.DeadlineExceeded\n",
		},
		{
			name: "a long queue counts as a disk that hangs", breaks: "a home gives up only if its store completes nothing",
			pkg: coordinator, test: "TestBusyHomeIsKept",
			file: "coordinator/internal/fanout/monitor.go",
			old:  "	if storeWorks {",
			new:  "	if storeWorks && false {",
		},
		{
			name: "a refusal for overload moves the home", breaks: "a request that a busy home refuses goes to no other replica",
			pkg: coordinator, test: "TestOverloadedHomeIsKept",
			file: "coordinator/internal/home/call.go",
			old:  "c.homed && isBusyHome(a.Err) {\n",
			new:  "isBusyHome(a.Err) && false {\n",
		},
		{
			name: "a home that replies to probes is always kept", breaks: "a home that completes nothing is replaced",
			pkg: coordinator, test: "TestHomeWithoutProgressIsReplaced",
			file: "coordinator/internal/fanout/monitor.go",
			old:  "	case err == nil && progress != l.progress:",
			new:  "	case err == nil:",
		},
		{
			name: "a catch-up ends with its request", breaks: "a new home catches up with a collection of any size",
			pkg: coordinator, test: "TestCatchUpOutlivesItsRequests",
			file: "coordinator/internal/home/catchup.go",
			old:  "own.copyKey(own.sq.pool.Lifetime, kinds,",
			new:  "own.copyKey(ctx, kinds,",
		},
		{
			name: "a new home trusts every leaf", breaks: "a home skips its catch-up only where it matches a quorum",
			pkg: coordinator, test: "TestGroupsChangeInOneStep",
			file: "coordinator/internal/home/catchup.go",
			old:  "same = same && other[leaf] == all[0][leaf]",
			new:  "_ = other",
		},
		{
			name: "a dropped reply leaves no trace", breaks: "a late attempt at a command is refused once its reply is dropped",
			pkg: coordinator, test: "TestVeryLateAttemptIsNotDone",
			file: "coordinator/internal/write/assign.go",
			old:  ", base.DroppedAnswer(id):",
			new:  ":",
		},
		{
			name: "a repair hides a procedure's stale read", breaks: "a procedure runs again if a key that it read has changed",
			pkg: coordinator, test: "TestRepairWhileProcedureRuns",
			file: "coordinator/internal/home/txn.go",
			old:  "return !k.held.Merged.Covers(now.Merged) ||",
			new:  "return false &&",
		},
	}
}
