package main

// groupLog lists bugs that each leave out one rule of coordinator/DESIGN.md.
func groupLog() []planted {
	const linearizable, sim, coordinator = "TestLinearizable", "./sim", "./coordinator"
	return []planted{
		{
			name: "data records are written before the commit", breaks: "data records hold only committed changes",
			pkg: sim, test: linearizable,
			file: "coordinator/home_edit.go",
			old:  "	if !in.isStep() {\n		return false",
			new:  "	if !in.isStep() || !in.queued {\n		return false",
		},
		{
			name: "the log is trimmed in the round that applies", breaks: "a committed change is on a quorum",
			pkg: coordinator, test: "TestAppliedWritesStayListed",
			file: "coordinator/groupround.go",
			old:  "		return replaced\n",
			new:  "		return replaced || true\n",
		},
		{
			name: "a backup reads outside its snapshot", breaks: "a backup shows each group as it was at one moment",
			pkg: sim, test: linearizable,
			file: "node/backups.go",
			old:  "	if want.Snapshot != 0 {",
			new:  "	if false {",
		},
		{
			name: "a takeover drops pending writes", breaks: "the next home finishes a committed change",
			pkg: sim, test: linearizable,
			file: "coordinator/home_takeover.go",
			old:  "return r.HomeNumber() > held[0].HomeNumber() })",
			new:  "return true })",
		},
		{
			name: "a home replies from a foreign log record", breaks: "a home commits an earlier home's log record before it replies",
			pkg: coordinator, test: "TestTakeoverOutranksUncommittedWrites",
			file: "coordinator/home.go",
			old:  "} else if d.isForeign(log) {",
			new:  "} else if d.isForeign(log) && false {",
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
			file: "coordinator/homes.go",
			old:  "	b, known = t.buckets[name]\n",
			new:  "	for _, b = range t.buckets {\n		known = true\n	}\n",
		},
		{
			name: "plain reads ignore pending writes", breaks: "a read shows all of a step or nothing of it",
			pkg: coordinator, test: "TestPlainReadShowsWholeSteps",
			file: "coordinator/home_read.go",
			old:  "if len(log.Pending()) > 0 || r != first",
			new:  "if len(log.Pending()) < 0 || r != first",
		},
		{
			name: "plain reads merge replies that differ", breaks: "a read shows one committed state",
			pkg: coordinator, test: "TestPlainReadDoesNotMergeReplies",
			file: "coordinator/home_read.go",
			old:  "if len(log.Pending()) > 0 || r != first",
			new:  "if len(log.Pending()) > 0 || false && r != first",
		},
		{
			name: "a key with a pending write is reaped", breaks: "a committed PERSIST keeps its key",
			pkg: "./reap", test: "TestPendingWritesBlockReaping",
			file: "reap/examiner.go",
			old:  "!ok || e.hasPending(it.Key) ||",
			new:  "!ok ||",
		},
		{
			name: "a reap round leaves epochs as they are", breaks: "a deposed home starts no log after garbage collection",
			pkg: "./node", test: "TestReapingRaisesEpochs",
			file: "node/ports.go",
			old:  "p.homes(req.Partition); number != 0 {",
			new:  "p.homes(req.Partition); number != 0 && false {",
		},
		{
			name: "readers overtake accepted writes", breaks: "a new home, and a replica that lost its disk, see every accepted write",
			pkg: "./node/replica", test: "TestReadersWaitForAcceptedWrites",
			file: "node/replica/homes.go",
			old:  "	return told(<-done)\n",
			new:  "	return nil\n",
		},
		{
			name: "a reply that does not count is compared", breaks: "a home that has just restarted catches up with all items",
			pkg: coordinator, test: "TestHomeCatchesUpAfterItsOwnReplyDidNotCount",
			file: "coordinator/home_learn.go",
			old:  "r.from == id && r.err == nil && r.Standing })",
			new:  "r.from == id && r.err == nil })",
		},
		{
			name: "changes that cancel out leave no answer", breaks: "a command is done once, even if another undoes it in the same batch",
			pkg: coordinator, test: "TestProgramsThatCancelOutKeepTheirAnswers",
			file: "coordinator/line.go",
			old:  "	copy(kept, t.Answers)\n",
			new:  "",
		},
		{
			name: "a home ignores attempts without a home", breaks: "an increment counts once while homes are turned on",
			pkg: coordinator, test: "TestRetryAcrossTurningHomesOn",
			file: "coordinator/home_switch.go",
			old:  "	if in.fresh || in.again.IsZero() {",
			new:  "	if in.fresh || true {",
		},
	}
}

// homes are bugs in how one owner decides about a key: a rule left out each.
func homes() []planted {
	const answers, asked = "TestHomesAnswerAsOneServer", "./coordinator"
	return []planted{
		{
			name: "owners heed no numbers", breaks: "an owner refuses earlier homes than it has heard of", scene: "homed",
			file: "node/replica/homes.go",
			old:  "number < at.known {",
			new:  "number < at.known && false {",
		},
		{
			name: "the number of a home in memory alone", breaks: "an owner that starts again refuses earlier homes still",
			pkg: "./node/replica", test: "TestOwnersHeedTheLatestHome",
			file: "node/replica/numbers.go",
			old:  "		n.of[uint16(partition)] = number{known: to, stored: to}\n",
			new:  "		if fact != factHome {\n			n.of[uint16(partition)] = number{known: to, stored: to}\n		}\n",
		},
		{
			name: "a read for a home is no promise", breaks: "who was read from refuses earlier homes",
			pkg: "./node/replica", test: "TestOwnersHeedTheLatestHome",
			file: "node/replica/homes.go",
			old:  "	return number == 0 || r.homes.stored(",
			new:  "	return true || r.homes.stored(",
		},
		{
			name: "a home trusts what it holds", breaks: "a home first learns what a quorum holds", scene: "homed",
			file: "coordinator/home.go",
			old:  "	d.knows = d.homes.learnt(d.term, d.key)\n",
			new:  "	d.knows = true\n",
		},
		{
			name: "a home goes on after a commit that failed", breaks: "others may hold what the home lacks",
			pkg: "./node/replica", test: "TestFailedCommitEndsTheHome",
			file: "node/replica/assign.go",
			old:  "		if a.req.Home != 0 {",
			new:  "		if false {",
		},
		{
			name: "a repeated command is done again", breaks: "a command is done once, whatever owners are asked",
			pkg: asked, test: answers,
			file: "coordinator/home_edit.go",
			old:  "		kept, ok := r.Answered(s.in.again)\n		if !ok {",
			new:  "		kept, ok := r.Answered(s.in.again)\n		if !ok || true {",
			and: []edit{
				{"coordinator/line.go", "	case !ok:\n", "	case !ok || true:\n"},
				// A record with two answers under one id would not decode, and no checker would get to judge.
				{"kv/home.go", "		for ; len(next.Answers) > MaxAnswers;", "		next.Answers = slices.CompactFunc(next.Answers, " +
					"func(a, b Answer) bool { return a.ID == b.ID })\n		for ; len(next.Answers) > MaxAnswers;"},
			},
		},
		{
			name: "only what changes something is remembered", breaks: "who asks again is answered as before, also if nothing changed",
			pkg: asked, test: "TestLateAttemptKeepsItsAnswer",
			file: "coordinator/home_edit.go",
			old:  "	case changed < 0 && in.fresh && in.answers == nil:",
			new:  "	case changed < 0:",
			and:  []edit{{"coordinator/line.go", "t.home != nil && t.programs[i].again", "false"}},
		},
		{
			name: "the first answer counts", breaks: "of a command that was sent again the last attempt tells",
			pkg: asked, test: "TestAnswerThatHolds",
			file: "coordinator/errand.go",
			old:  "		case home && tries[i].state != tryNothing:",
			new:  "		case false:",
		},
		{
			name: "the home alone answers what changes nothing", breaks: "a quorum says that there is no later home",
			pkg: asked, test: answers,
			file: "coordinator/home.go",
			old:  "	_, err := d.ask(ctx, nil)\n	return err\n",
			new:  "	return ctx.Err()\n",
		},
		{
			name: "the earlier home's record merges", breaks: "of two records the later home's holds, whole",
			pkg: "./kv", test: "TestLaterHomeHolds",
			file: "kv/home.go",
			old:  "	r.Clock, r.NMax = r.Clock.Merge(o.Clock), max(r.NMax, o.NMax)\n",
			new:  "	home := r.Home\n	r.Home, o.Home = nil, nil\n	r = r.Merge(o)\n	r.Home = home\n",
		},
		{
			name: "an emptied owner stores for homes at once", breaks: "who may have forgotten a home stores for none",
			pkg: "./node/replica", test: "TestNewcomersStoreForNoHome",
			file: "node/replica/homes.go",
			old:  "	if !r.stands(r.view(), slot) {",
			new:  "	if false {",
		},
		{
			name: "a copied record tells of no home", breaks: "who takes a record from another owner refuses earlier homes than its",
			pkg: "./node/replica", test: "TestRecordsTellOfTheirHome",
			file: "node/replica/merge.go",
			old:  "r.afterNumber(slot, incoming.HomeNumber(),",
			new:  "r.afterNumber(slot, 0*incoming.HomeNumber(),",
		},
		{
			name: "writes without a number beside a home", breaks: "in a bucket with homes all goes through them",
			pkg: "./node/replica", test: "TestWritesBesideAHome",
			file: "node/replica/homes.go",
			old:  "		if r.homed != nil && slot.Target == 0 &&",
			new:  "		if false && r.homed != nil && slot.Target == 0 &&",
		},
		{
			name: "a new home reads all items", breaks: "a queue goes on soon, however long it is",
			pkg: asked, test: "TestHomeOfALargeCollectionReturns",
			file: "coordinator/home_learn.go",
			old:  "if err == nil && !alike {",
			new:  "if err == nil || alike {",
		},
		{
			name: "a deposed home passes to the next owner", breaks: "rival homes come to rest under load",
			pkg: asked, test: "TestRivalHomesComeToRest",
			file: "coordinator/errand.go",
			old:  "			e.yield(pl, a.err)\n",
			new:  "",
		},
		{
			name: "a deposed home takes a new number at once", breaks: "a home gives way to an earlier owner that is alive",
			pkg: asked, test: "TestDeposedHomeGivesWayToEarlierOwner",
			file: "coordinator/homes.go",
			old:  "	return time.Since(t.begun) < homePatience",
			new:  "	return time.Since(t.begun) < 0",
		},
		{
			name: "a new home trusts all that it holds", breaks: "a home knows only what it holds like a quorum",
			pkg: asked, test: "TestGroupsChangeInOneStep",
			file: "coordinator/alike_leaves.go",
			old:  "same = same && other[leaf] == all[0][leaf]",
			new:  "_ = other",
		},
		{
			name: "a dropped answer leaves no trace", breaks: "a late attempt at a command is refused once its answer is dropped",
			pkg: asked, test: "TestVeryLateAttemptIsNotDone",
			file: "coordinator/assign.go",
			old:  ", base.DroppedAnswer(id):",
			new:  ":",
		},
		{
			name: "a repair passes for what the program read", breaks: "a program runs again if a key has changed under it",
			pkg: asked, test: "TestRepairWhileProgramRuns",
			file: "coordinator/group.go",
			old:  "return !g.held.merged.Covers(now.merged) ||",
			new:  "return false &&",
		},
	}
}
