package main

// uniqueBugs lists bugs in unique indexes.
func uniqueBugs() []plantedBug {
	const check, claims = "coordinator/internal/home/unique.go", "internal/index/claims.go"
	const creator, search = "internal/index/unique/creator.go", "internal/index/unique/search.go"
	const oneHolder = "no two keys of a group share a value"
	exhaustive, stale := site{"./coordinator/internal/home", "TestSearchUniqueIndex"}, byScene("TestUniqueIndexAtStaleHome")
	return []plantedBug{
		exhaustive.plant("unique: a write that extends a TTL is not checked", oneHolder, claims,
			"end > before[v] {", "end > 0 && before[v] == 0 {"),
		exhaustive.plant("unique: the keys of one step are not compared", oneHolder, claims,
			"len(c.holders[v]) == 1 &&", "len(c.holders[v]) > 0 &&"),
		byScene("TestUniqueValueHasOneWinner").plant("unique: a claim does not lock its group", oneHolder,
			check, "case !hr.tryLockGroup():", "case false:"),
		stale.plant("unique: only the home's entries count", oneHolder, check, "var entries []list.MergedName",
			"var entries []list.MergedName\nlists = slices.DeleteFunc(lists, func(l list.NodeList) bool { return l.From != hr.sq.pool.Self })"),
		stale.plant("unique: the home does not catch up with a holder", oneHolder, check, "hr.catchUpWith(ctx, key); err", "ctx.Err(); err"),
		byScene("TestUniqueIndexAwaitsAllMembers").plant("unique: a creation does not wait for all members", oneHolder,
			creator, "c.node.InformMembers(ctx, d.Bucket); err", "ctx.Err(); err"),
		byScene("TestUniqueIndexOutranksLostWrite").plant("unique: a creation does not commit the log record", oneHolder,
			search, "Verb: atomicbatch.Check, Key: key, Condition: coordinator.Condition{IfAbsent: true}}", "Verb: atomicbatch.Get, Key: key}"),
		byScene("TestUniqueIndexRefusesMergedRecord").plant("unique: a restore merges records", oneHolder,
			"node/backups/restore.go", "e.HasUniqueIndex() {", "e.HasUniqueIndex() && false {"),
		byScene("TestTakenPatchStaysRefused").plant("unique: a procedure's refusal is not stored", "a refused retry stays refused",
			check, "|| !t.IsRetry(0) {", "|| true {"),
	}
}
