package main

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
			old:  "	d.knows = d.homes.learnt(d.pl.partition, d.key, d.number)\n",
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
			old:  "	case changed < 0 && in.fresh:",
			new:  "	case changed < 0:",
			and:  []edit{{"coordinator/line.go", "if t.programs[i].again {", "if t.programs[i].again && false {"}},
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
			name: "what was due comes back", breaks: "a change that no quorum has had ends with the first change by a later home",
			pkg: asked, test: "TestLateChangeOfSeveralFields",
			file: "coordinator/home_due.go",
			old:  "if !late {",
			new:  "if !late || true {",
		},
		{
			name: "what was due is dropped", breaks: "a change that a quorum has had due is brought by the next home",
			pkg: asked, test: "TestChangeThatWasDueAtAQuorumIsBrought",
			file: "coordinator/home_due.go",
			old:  "if !late {",
			new:  "if !late && false {",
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
			name: "the chunks of a list are written at once", breaks: "the head of a list and its chunks change together", scene: "listed",
			file: "coordinator/home_due.go",
			old:  "	if len(due) < least || size > maxDue {",
			new:  "	if len(due) < least || size > 0 {",
		},
		{
			name: "keys of a group are changed one by one", breaks: "a change of several keys is stored whole or not at all",
			pkg: asked, test: "TestLateChangeOfGroup",
			file: "coordinator/home_edit.go",
			old:  "several := changes(base, next) > 1 || in.answersApart(changed)",
			new:  "several := false",
		},
		{
			name: "an item is written beside its answer", breaks: "a program is done once, whichever record a repair copies first",
			pkg: asked, test: "TestAnswerAndItemAreNotTorn",
			file: "coordinator/home_edit.go",
			old:  "changed > 0 && in.answers != nil",
			new:  "false",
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
