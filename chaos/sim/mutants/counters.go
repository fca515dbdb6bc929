package main

// counterBugs lists bugs that let a read count a retried increment twice.
func counterBugs() []plantedBug {
	const once = "a read of a majority counts a retried increment once"
	const reads, checks = "coordinator/internal/read/duplicates.go", "coordinator/internal/read/retrychecks.go"
	const writes, lists = "coordinator/internal/write/increments.go", "kv/retriedincrement.go"
	by := func(test string) site { return site{"./coordinator", test} }
	search := by("TestEveryCounterHistory")
	return []plantedBug{
		search.plant("duplicate: only retries are listed", once, writes, "return in.isUpgraded &&", "return !in.IsFirstAttempt && in.isUpgraded &&"),
		by("TestStrandedRetryAfterDelete").plant("duplicate: a retry is not listed", once, writes,
			"return in.isUpgraded &&", "return in.IsFirstAttempt && in.isUpgraded &&"),
		by("TestListOfIncrementsStaysShort").plant("duplicate: an increment drops a stranded one from the list", once, writes,
			"wr.unconfirmed.add(keyedWrite{in.WriteID, keyHash})", "_ = keyHash"),
		search.plant("duplicate: only the reply that lists an item's increment is searched for the marker", once, reads,
			"r, lastRetries[item])", "r, kv.FindLastRetry(r))"),
		by("TestLateFirstAttemptStaysListed").plant("duplicate: a majority ends the listing of a retried increment", once, writes,
			"return kv.ListingOptional", "return kv.ListingEnded"),
		by("TestStrandedIncrementInFullList").plant("duplicate: a full list keeps its optional entries", once, lists,
			"case optional >= 0:", "case false && optional >= 0:"),
		by("TestStrandedIncrementInFullList").plant("duplicate: a stranded increment gives way in a full list", once, writes,
			"return kv.ListingRequired", "return kv.ListingOptional"),
		by("TestListOfIncrementsStaysShort").plant("duplicate: acknowledged increments fill the list", once, writes,
			"unconfirmed.remove(write)", "_ = write"),
		by("TestListOfIncrementsStaysShort").plant("duplicate: failed increments fill the list", once, writes,
			"id.Issued().After(tooOldToRetry)", "!tooOldToRetry.IsZero()"),
		search.plant("duplicate: an increment returns its sum unchecked", once, writes, "done[at].Number = n", "_ = n"),
		search.plant("duplicate: only the replicas of the read are asked for receipts", once, reads,
			"(!isUp || slices.Contains(silent, id) ||", "(isUp || !isUp || slices.Contains(silent, id) ||"),
		search.plant("duplicate: a check without a replica settles the retry", once, checks, "c.isSettled = c.clears(owners)", "c.isSettled = true"),
		search.plant("duplicate: batches and listings skip the check", once, reads,
			"if !rd.retries.lookUp(receipt).isSettled {", "if false && !rd.retries.lookUp(receipt).isSettled {"),
		search.plant("duplicate: a read counts an attempt whose receipt is unreachable", once, reads,
			"refusal = errAttemptUnconfirmed", "_ = errAttemptUnconfirmed"),
		by("TestAttemptArrivesWithoutReceipt").plant("duplicate: an earlier check covers an attempt that arrives without its receipt", once, checks,
			"(!c.isSettled && lacksAttempt(", "(false && lacksAttempt("),
		search.plant("duplicate: a receipt without its increment makes a retry a repeat", "an acknowledged increment is not lost",
			"coordinator/internal/write/retry.go", "return counter.Clock.Covers(i.Dot) })", "return true })"),
		by("TestFirstAttemptAfterCheckedRetry").plant("duplicate: a replica without the receipt is cleared", once, checks,
			"len(r.Record.Live) > 0 ||", "true ||"),
		by("TestReplicaFailsBeforeReceiptIsRead").plant("duplicate: a read does without a missing receipt", once, reads,
			"return duplicates, errors.Join(message.ErrReadAgain, errReceiptsMissing)", "return duplicates, errors.Join()"),
	}
}
