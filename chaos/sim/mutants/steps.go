package main

// stepBugs lists bugs that make a command take several steps, or read the clock twice.
func stepBugs() []plantedBug {
	const sim, mutator = "./chaos/sim", "coordinator/internal/write/mutator.go"
	return []plantedBug{
		{
			name: "an atomic batch ignores earlier writes in its commit", breaks: "a condition sees all earlier writes",
			pkg: sim, test: "TestAtomicBatchesLoseNoUpdate",
			file: "coordinator/atomicbatch/runner.go",
			old:  "!slices.ContainsFunc(requests, isChanged)",
			new:  "!slices.ContainsFunc(requests[:0], isChanged)",
		},
		{
			name: "an atomic batch stores no reply", breaks: "a retried batch gets its first result",
			pkg: sim, test: "TestAtomicBatchesLoseNoUpdate",
			file: "coordinator/atomicbatch/runner.go",
			old:  "stored = reply",
			new:  "stored = nil",
		},
		{
			name: "an atomic batch writes despite a false condition", breaks: "a batch stores all writes or none",
			pkg: sim, test: "TestRefusedAtomicBatchStaysRefused",
			file: "coordinator/atomicbatch/runner.go",
			old:  "if len(v.failed) == 0 {",
			new:  "if true {",
		},
		{
			name: "a command's sweep removes later writes", breaks: "later steps free only invisible storage",
			pkg: sim, test: "TestDeleteOfLongListSparesLaterPushes",
			file: mutator,
			old:  "if old.Shows(0) && !live.Shows(0) {",
			new:  "if old.Shows(0) {",
			and:  []edit{{"coordinator/internal/home/remove.go", "r.Shows(0) && !r.Shows(cut) {", "r.Shows(0) {"}},
		},
		{
			name: "a sweep goes on under WATCH", breaks: "freeing storage aborts no transaction",
			pkg: sim, test: "TestSweepAbortsNoTransaction",
			file: "coordinator/internal/home/remove.go",
			old:  "t.sq.homes.swept.Delete(t.txn.Key)",
			new:  "_ = t",
		},
		{
			name: "a new home counts only the keys that it has", breaks: "DBSIZE sees every acknowledged write",
			pkg: sim, test: "TestKeyCountIncludesWritesThatHomeMissed",
			file: "coordinator/internal/home/keycount.go",
			old:  "!state.hasAllKeys() {",
			new:  "!state.hasAllKeys() && false {",
		},
		{
			name: "a batch of writes erases the trace of a retry", breaks: "a delayed first attempt is not applied after its retry",
			pkg: "./coordinator", test: "TestFirstAttemptAfterForgottenRetry",
			file: "coordinator/internal/write/retry.go",
			old:  " base.MayHaveForgottenRetry(id, now.Add(-in.ClockOffset)),",
			new:  "",
		},
		{
			name: "a command's empty list keeps its chunks", breaks: "a key ends with its last element",
			pkg: sim, test: "TestEmptiedLongListLosesItsExpiry",
			file: "internal/redis/queues/storage.go",
			old:  "r.Len() == 0 && r.HasDeadChunks() {",
			new:  "false {",
		},
		{
			name: "a command's second step clears the expiry", breaks: "the step that empties a key removes its expiry",
			pkg: sim, test: "TestNewSetDoesNotInheritExpiry",
			file: mutator,
			old:  "if m.emptiesKey {",
			new:  "if false {",
			and:  []edit{{"coordinator/internal/write/homewrite.go", "if slices.ContainsFunc(m.Ops,", "if false && slices.ContainsFunc(m.Ops,"}},
		},
		{
			name: "a repeated change renews the key again", breaks: "all attempts at a change set one expiry",
			pkg: "./coordinator", test: "TestRetryDoesNotRenewAgain",
			file: "coordinator/internal/write/expiry.go",
			old:  "if hasRepeat(next) && !m.lacksRenewal(held) {",
			new:  "if false {",
		},
		{
			name: "a repeated change trusts that the key was renewed", breaks: "a change and its expiry are acknowledged together",
			pkg: "./coordinator", test: "TestRetryCompletesRenewal",
			file: "coordinator/internal/write/expiry.go",
			old:  "if hasRepeat(next) && !m.lacksRenewal(held) {",
			new:  "if hasRepeat(next) {",
		},
		{
			name: "an emptied key loses a concurrent write's expiry", breaks: "an item that is added with a TTL expires",
			pkg: "./coordinator", test: "TestRemovalSparesConcurrentExpiry",
			file: "coordinator/internal/write/remainder.go",
			old:  "if len(m.Token.Seen) > 0 {",
			new:  "if false {",
		},
		{
			name: "a command's data is stamped when it is stored", breaks: "a step reads the clock once",
			pkg: "./coordinator", test: "TestSlowProcedureKeepsItsExpiry",
			file: mutator,
			old:  "Stamp: cmp.Or(rep.Request.At, now)}",
			new:  "Stamp: now}",
			and:  []edit{{mutator, "m.postponePassedExpiry(op), old)", "op, old)"}},
		},
	}
}

// commandOrderBugs lists bugs that let a client see a state that never existed, or its commands in another order.
func commandOrderBugs() []plantedBug {
	const sim = "./chaos/sim"
	return []plantedBug{
		{
			name: "a command's reads are not compared", breaks: "a command reads one committed version",
			pkg: sim, test: "TestReadOfSeveralPagesSeesOneVersion",
			file: "coordinator/message/snapshot.go",
			old:  "if itemsDiffer || v.Own",
			new:  "if (itemsDiffer && false) || v.Own",
		},
		{
			name: "a batch trusts its copy of a watched key", breaks: "EXEC fails if a watched key has changed",
			pkg: sim, test: "TestWatchNoticesWriteThatHomeMissed",
			file: "coordinator/internal/home/txn.go",
			old:  "t.verifyKeys(ctx); err != nil { // a transaction",
			new:  "ctx.Err(); err != nil { // a transaction",
		},
		{
			name: "a batch shares one request's refusal", breaks: "a transaction is atomic, and runs once",
			pkg: sim, test: "TestRefusalReachesOnlyItsOwnRequest",
			file: "coordinator/internal/home/procedure.go",
			old:  "if len(all) > 1 && blamesRequest(err) {",
			new:  "if false {",
		},
		{
			name: "a batch runs again whenever a key expires", breaks: "a step judges expiries at its own time",
			pkg: sim, test: "TestStepFinishesWhileItsKeysExpire",
			file: "coordinator/internal/write/mutator.go",
			old:  "		return m.now\n	}\n	return m.author.Stamp\n",
			new:  "		return m.now\n	}\n	return m.now\n",
		},
		{
			name: "a transaction across groups runs command by command", breaks: "a transaction is atomic, or refused",
			pkg: "./internal/redis/resptest", test: "TestSlotDatabaseRefusesSeveralGroups",
			file: "internal/redis/transactions.go",
			old:  "c.countDataCommands(calls) <= 1:",
			new:  "c.countDataCommands(calls) <= 2:",
		},
		{
			name: "a command's place in a pipeline is kept only per key", breaks: "a pipeline runs in order within a group",
			pkg: sim, test: "TestPipelinedReadsOfGroupRunInOrder",
			file: "internal/redis/pipeline.go",
			old:  "Name: string(names[0])}.Log()",
			new:  "Name: string(names[0])}",
		},
	}
}
