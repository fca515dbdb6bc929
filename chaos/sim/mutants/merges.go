package main

// site is a test that catches planted bugs.
type site struct{ pkg, test string }

// The exhaustive search catches most bugs in the rules of kv/DESIGN.md.
var bySearch = site{"./coordinator/internal/write", "TestEveryHistory"}

func byScene(test string) site { return site{"./chaos/sim", test} }

func (s site) plant(name, breaks, file, old, replacement string) plantedBug {
	return plantedBug{name: name, breaks: breaks, pkg: s.pkg, test: s.test, file: file, old: old, new: replacement}
}

// cycleBugs lists bugs with retried writes that replace each other.
func cycleBugs() []plantedBug {
	const merge, retry, overwrite = "kv/retry.go", "coordinator/internal/write/retry.go", "coordinator/internal/write/overwrite.go"
	const neverEmpty, staysWithdrawn = "a key that nobody has deleted is never empty", "a withdrawn lock does not return"
	const noCycle, staysDeleted = "writes with a majority never replace each other", "deleted data stays deleted"
	return []plantedBug{
		bySearch.plant("cycle: a merge restores no value", neverEmpty, merge, "return v, ok && ", "return v, false && ok && "),
		bySearch.plant("cycle: a retry does not allow restoring", neverEmpty, retry, "r = r.WithRestorable(", "_ = r.WithRestorable("),
		bySearch.plant("cycle: a later merge drops what was kept", neverEmpty, merge, "return r.Clock.Counter(keptRetries) != 0 &&", "return false &&"),
		site{"./kv", "TestCycleBesideSharedSibling"}.plant("cycle: a shared sibling counts as a successor", "an acknowledged write is not lost",
			merge, "return losesOwn(a, b) && ", "return false && losesOwn(a, b) && "),
		bySearch.plant("cycle: a withdrawal leaves no tombstone", staysWithdrawn,
			"coordinator/internal/write/mutator.go", "next = m.author.NoteWithdrawal(next)", "_ = next"),
		site{"./kv", "TestExpiryAfterDeleteRestoresNothing"}.plant("cycle: an expiry replaces a tombstone", staysDeleted,
			"kv/expiry.go", "(by.Home && isDelete(&v.Value))", "isDelete(&v.Value)"),
		bySearch.plant("cycle: a read of a minority names no write ID", sparesLater,
			"coordinator/internal/read/result.go", "(isMinority && isLive)", "false"),
		byScene("TestRetrySparesWriteWithItsContext").plant("cycle: the response to a write below a majority names no write ID", sparesLater,
			"coordinator/internal/write/routing.go", "done.Token.Attempts = nameOwnAttempt(&p, &done)", ""),
		bySearch.plant("cycle: a delete skips its write-back", noCycle, overwrite, "	if !pre.needsMajority() {\n		return back", "	if !pre.needsMajority() || pre.Tombstone {\n		return back"),
		bySearch.plant("cycle: a large value is replaced without a notice", noCycle, overwrite, "back.Record = back.Record.WithNotice(id)", ""),
		bySearch.plant("cycle: a retry ignores its notice", noCycle, retry, "&& base.HasNotice(id):", "&& false:"),
		byScene("TestNoticeIsRestorable").plant("cycle: the ID of a notice is not a UUID", "every backup can be restored",
			merge, "1 << 16, 1 << 63,", "1 << 16, 3 << 62,"),
		byScene("TestOverwriteCopiesNoLargeValue").plant("cycle: an overwrite copies the large value that it replaces", staysWritable,
			overwrite, "usesNotices := ", "usesNotices := false && "),
		bySearch.plant("cycle: a mutation replaces values that only a minority has", noCycle, overwrite, "return errUnconfirmedValues", "return nil"),
		bySearch.plant("cycle: a mutation replaces values that have arrived after its read", sparesLater,
			"coordinator/internal/write/removal.go", "m.IsFirstAttempt && (!m.confirmsValues || m.wouldLeaveSiblings())", "m.IsFirstAttempt"),
	}
}

// hidingBugs lists bugs in how one of several concurrent overwrites hides the others.
func hidingBugs() []plantedBug {
	const flags, overwrite = "kv/overwrite.go", "coordinator/internal/write/overwrite.go"
	const oneValue, keepsSiblings = "concurrent majority overwrites show one value", "other concurrent writes keep their siblings"
	const notLost, staysHidden = "an acknowledged write is not lost", "a hidden value does not appear by itself"
	scene, unit := byScene("TestConcurrentOverwritesShowOneValue"), site{bySearch.pkg, "TestOverwritesThatKeepSiblings"}
	return []plantedBug{
		bySearch.plant("hiding: an overwrite gets no flag", oneValue, "coordinator/internal/write/assign.go", "if a.mayHideRivals() {", "if false {"),
		bySearch.plant("hiding: the latest timestamp wins", "a duplicate changes nothing", flags, "if s.WriteID.IsZero() {", "if true {"),
		bySearch.plant("hiding: an overwrite below a majority competes", notLost, overwrite,
			"isBlind := (in.isMajorityOverwrite() ||", "isBlind := (in.Overwrite ||"),
		bySearch.plant("hiding: a write whose ID is forgotten wins", notLost, flags, "isRemembered := ", "isRemembered := true || "),
		bySearch.plant("hiding: the set of a counter gets no flag", oneValue, "coordinator/internal/write/mutator.go", "case m.mayHideRivals():", "case false:"),
		site{"./kv", "TestExpiredOverwriteHidesNoLaterValue"}.plant("hiding: a value that has expired hides a later one", notLost,
			flags, "return w.Value.Expires != 0 && ", "return false && "),
		site{"./kv", "TestRunOfFlagsEndsAtPlainValue"}.plant("hiding: a run of flags includes a plain value", keepsSiblings,
			flags, "length = min(length, d.Counter-v.Dot.Counter)", ""),
		scene.plant("hiding: an overwrite with a context competes", keepsSiblings, overwrite, "len(in.Token.Seen) == 0 && ", ""),
		scene.plant("hiding: a conditional overwrite competes", keepsSiblings, overwrite, " && in.Condition.IsZero()\n", "\n"),
		scene.plant("hiding: an overwrite with its own n competes", keepsSiblings, overwrite, "in.hasBucketN && ", ""),
		unit.plant("hiding: an overwrite in a linked bucket competes", keepsSiblings, overwrite, " && !in.isLinked", ""),
		bySearch.plant("hiding: forgetting an ID uncovers a value", staysHidden, "kv/record.go", "len(hidden) > len(out.ListHidden())", "len(hidden) < 0"),
		site{"./internal/reap", "TestCollectionUncoversNoValue"}.plant("hiding: garbage collection takes the winner first", staysHidden,
			"internal/reap/rules.go", "ok && len(hidden) > 0", "ok && len(hidden) < 0"),
		site{"./kv", "TestBackupHidesNoValue"}.plant("hiding: a restored value competes", "a restore removes nothing",
			flags, "func(vclock.Actor) bool { return true }", "func(vclock.Actor) bool { return false }"),
	}
}

// loneWriteBugs lists bugs in writes that reach no majority.
func loneWriteBugs() []plantedBug {
	const counter, expiry = "kv/counter.go", "kv/expiry.go"
	const keepsValue, staysExpired = "an increment keeps a counter's value", "expired data stays expired"
	const isPrompt = "an overwrite below a majority waits for no silent replica"
	prompt := byScene("TestOverwriteBelowMajorityLeavesSilentReplicas")
	return []plantedBug{
		bySearch.plant("alone: an increment begins its own counter", keepsValue, counter, "case by.Reach == ReachMinority:", "case false:"),
		byScene("TestLoneIncrementKeepsCounterValue").plant("alone: a zone takes itself for a majority", keepsValue,
			"coordinator/internal/write/mutator.go", "return kv.ReachZone", "return kv.ReachMajority"),
		byScene("TestCounterWithLocalQuorum").plant("alone: a zone adds to a later put", "a put stays a sibling of a counter",
			counter, "Counter: uint64(by.Stamp)}", "Counter: math.MaxInt64}"),
		byScene("TestLoneIncrementKeepsSibling").plant("alone: an increment adds a sibling to its counter", keepsValue,
			counter, "last = max(last, HLC(root.Counter))", "replaced = true"),
		bySearch.plant("alone: an increment continues an old sum", staysExpired, counter, "out.Mine.Actor = mine.ListActors()[1]", ""),
		site{"./kv", "TestFoldOfSecondActorClearsMine"}.plant("alone: the second actor is reused after a fold", "no dot is issued twice",
			"kv/reap.go", "out.Clock.Counter(second) < r.Clock.Counter(second)", "second == 0"),
		site{"./internal/reap", "TestSecondSumIsInUse"}.plant("alone: the second sum is combined while it is in use", "an increment counts once",
			"internal/reap/member.go", "range held.Mine.ListActors()", "range []vclock.Actor{held.Mine.Actor}"),
		site{"./internal/reap", "TestSecondSumIsInUse"}.plant("alone: the second sum is trimmed while it is in use", "an increment counts once",
			"internal/reap/trim.go", "slices.Contains(own[:], t.Actor)", "own[0] == t.Actor"),
		bySearch.plant("alone: a default TTL extends an expiry", staysExpired, expiry, " || (o.Kind == KindEnd && !isMinorityDefault(o))", ""),
		bySearch.plant("alone: a default TTL extends that of a value", staysExpired, expiry, "(o.Stamp < s.Stamp || r.isFlagged(v.Dot))", "(o.Stamp < s.Stamp)"),
		bySearch.plant("alone: the default TTL of a counter's value extends an expiry", staysExpired, "kv/op.go", " && by.Reach != ReachMinority {", " {"),
		bySearch.plant("alone: a late renewal extends an expiry", staysExpired, expiry, "return r.hasExpiredUnrenewed(s.Stamp)", "return false"),
		bySearch.plant("alone: a second renewal counts as late", "a renewal in time keeps the key", expiry, "first = min(first, cmp.Or(findMinorityRenewal(&r.Live[i].Value), first))", "_ = cmp.Or(i)"),
		bySearch.plant("alone: a renewal replaces that of a majority", "a renewal in time keeps the key", expiry, "if isMinorityRenewal && ", "if false && isMinorityRenewal && "),
		byScene("TestPutKeepsDefaultExpiryOfZone").plant("alone: a later put shortens the default TTL", "no data expires early",
			expiry, "(o.Stamp < s.Stamp || r.isFlagged(v.Dot))", "true"),
		site{bySearch.pkg, "TestLoneSetInLinkedBucket"}.plant("alone: a value in a linked bucket gets no TTL", "data expires with its bucket's TTL",
			"coordinator/internal/write/mutator.go", "case m.isLinked && m.TTL > 0:", "case false:"),
		byScene("TestDefaultTTLOfLoneReplica").plant("alone: new data loses its default TTL", "data expires with its bucket's TTL",
			expiry, "r.findOverruledEnd(explicit)", "0"),
		byScene("TestLoneRemovalKeepsExpiry").plant("alone: a removal clears the expiry", "data expires with its key",
			"coordinator/remove.go", "if isCutOff { //", "if isCutOff && false { //"),
		byScene("TestLoneRemovalKeepsExpiry").plant("alone: a removal with local_quorum clears the expiry", "data expires with its key",
			"coordinator/remove.go", " && !c.mayHaveDataInOtherZones(ctx, e)", ""),
		byScene("TestOverwriteBelowMajorityReadsReplicas").plant("alone: an overwrite reads no other replica", replacesAcknowledged,
			"coordinator/internal/write/preread.go", "	case pre.Overwrite:\n", "	case pre.isMajorityOverwrite():\n"),
		prompt.plant("alone: an overwrite waits as long as a retry", isPrompt,
			"coordinator/internal/read/collector.go", "delay+2*roundTrip", "10*delay"),
		prompt.plant("alone: each overwrite waits for the same silent replica", isPrompt,
			"coordinator/internal/fanout/latency.go", "e.missedAt = time.Now()", ""),
	}
}
