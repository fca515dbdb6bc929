package main

// counterBugs lists bugs that let a read count a retried increment twice.
func counterBugs() []plantedBug {
	const once = "a read of a majority counts a retried increment once"
	const reads, checks = "coordinator/internal/read/duplicates.go", "coordinator/internal/read/retrychecks.go"
	const writes = "coordinator/internal/write/increments.go"
	by := func(test string) site { return site{"./coordinator", test} }
	search := by("TestEveryCounterHistory")
	return []plantedBug{
		search.plant("duplicate: a retry is not listed", once, writes, "ids = append(ids, in.WriteID)", "_ = ids"),
		search.plant("duplicate: an increment drops the retries that are not settled", once, writes,
			"return rep.wr.reader.IsRetrySettled(rep.Slots[i].Key, id)", "return true"),
		search.plant("duplicate: an increment returns its sum unchecked", once, writes, "done[at].Number = n", "_ = n"),
		search.plant("duplicate: only the replicas of the read are asked for receipts", once, reads,
			"(!isUp || slices.Contains(silent, id) ||", "(isUp || !isUp || slices.Contains(silent, id) ||"),
		search.plant("duplicate: a check without a replica settles the retry", once, checks, "c.isSettled = c.clears(owners)", "c.isSettled = true"),
		search.plant("duplicate: batches and listings skip the check", once, reads,
			"return slices.ContainsFunc(ri.receipts,", "return false && slices.ContainsFunc(ri.receipts,"),
		search.plant("duplicate: a receipt without its increment makes a retry a repeat", "an acknowledged increment is not lost",
			"coordinator/internal/write/retry.go", "return counter.Clock.Covers(i.Dot) })", "return true })"),
		by("TestFirstAttemptAfterCheckedRetry").plant("duplicate: a replica without the receipt is cleared", once, checks,
			"len(r.Record.Live) > 0 ||", "true ||"),
		by("TestReplicaFailsBeforeReceiptIsRead").plant("duplicate: a read does without a missing receipt", once, reads,
			"return duplicates, errors.Join(message.ErrReadAgain, errReceiptsMissing)", "return duplicates, errors.Join()"),
	}
}
