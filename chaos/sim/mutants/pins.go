package main

// pinBugs lists bugs in the rules that void a stranded attempt once its retry has succeeded.
func pinBugs() []plantedBug {
	const pin, pins, retry = "kv/pin.go", "coordinator/internal/write/pins.go", "coordinator/internal/write/retry.go"
	const noEffect, notLost, keepsTTL = "a stranded attempt has no effect", "an acknowledged write is not lost", "a key with a TTL expires"
	stranded, settling := site{bySearch.pkg, "TestStrandedAttempts"}, site{"./kv", "TestSettledPinsAreNotNeeded"}
	full := byScene("TestFullPinsRefuseRetries")
	return []plantedBug{
		bySearch.plant("pin: a merge ignores pins", noEffect, "kv/retry.go", "r.dropVoided(a, b).dropRetries(", "r.dropRetries("),
		bySearch.plant("pin: a pin voids the retry itself", notLost, pin, "return w.Value.WriteID == s.WriteID || ", "return "),
		stranded.plant("pin: a repeat leaves no pin", noEffect, "coordinator/internal/write/assign.go", "record, err = a.pin(record, 0, now)", "if !repeated {\n\t\trecord, err = a.pin(record, 0, now)\n\t}"),
		stranded.plant("pin: an item gets no pin", noEffect, pins, "i < len(next) && err == nil", "i < 1 && err == nil"),
		stranded.plant("pin: an expiry has no write ID", noEffect, "kv/expiry.go", "mark, by.ExpiryID", "mark, WriteID{}"),
		stranded.plant("pin: a default expiry gets no pin", noEffect, pins, "return m.TTL > 0 || ", "return m.RenewsKey || "),
		site{"./kv", "TestRenewalsThatReplaceEachOtherBesideLaterPut"}.plant("pin: two renewals void each other", keepsTTL, pin,
			"(s.Kind == KindEnd && outlasts(&w.Value, s))", "false"),
		bySearch.plant("pin: a cycle of renewals leaves no expiry", keepsTTL, "kv/lastexpiry.go", "!r.mayHaveCleared(&last.Value) {", "false {"),
		site{"./kv", "TestClearedExpiriesAreNotRestored"}.plant("pin: a cleared expiry is restored", notLost, "kv/lastexpiry.go",
			"!r.mayHaveCleared(&last.Value) {", "true {"),
		stranded.plant("pin: an attempt is stored after its retry has expired", noEffect, retry, "return errOutdatedRead", "return nil"),
		stranded.plant("pin: an expired attempt takes its retry along", notLost, "kv/expiry.go", "w.Value.Stamp >= since && sameWrite(v, w)", "false"),
		stranded.plant("pin: an expired increment takes the place of its retry", notLost, "kv/receipt.go", "if expiry != 0 {", "if false {"),
		bySearch.plant("pin: an expired value hides a later one", notLost, "kv/overwrite.go", "(r.Told() == 0 || ", "(true || "),
		stranded.plant("pin: a context replaces only one attempt at an increment", noEffect, "kv/receipt.go", "r.withTwins(all).", "r."),
		stranded.plant("pin: a context replaces only one attempt at a renewal", noEffect, "kv/context.go", "sameWrite(v, w) || ", "false && "),
		settling.plant("pin: a pin that a replica lacks is settled", noEffect, pin, "firstMissing = min(firstMissing, n)", ""),
		settling.plant("pin: a pin is settled before the stranded attempt is known", noEffect, pin, "return !r.Clock.Dominates(o.Clock.WithoutRetired(nil))", "return false"),
		settling.plant("pin: a new pin gets a settled number", noEffect, pin, "max(r.lastPin()+1, ", "max(0, "),
		site{"./kv", "TestPinsRefuseOnlyTheirOwnFirstAttempts"}.plant("pin: a fold forgets that there were pins", noEffect,
			"kv/reap.go", "out.withSettled(out.lastPin()).foldClock(", "out.foldClock("),
		full.plant("pin: pins are settled without an unreachable replica", noEffect, pins, "return !all.HasReplyFrom(id)", "return false"),
		full.plant("pin: settled pins stay", "a record does not grow without bound", "kv/reap.go", "r = r.withoutSettledPins()", ""),
		byScene("TestOldContextReplacesRetry").plant("pin: a write with an old context misses the retry", noEffect,
			retry, "a.replacesForgottenAttempt(base, now) || ", ""),
		byScene("TestForwardedRetryIsStranded").plant("pin: a first attempt is acknowledged while its retry is in doubt", noEffect,
			"coordinator/internal/write/routing.go", "return a.From.node == r.firstAttemptAt && ", "return false && a.From.node == r.firstAttemptAt && "),
	}
}
