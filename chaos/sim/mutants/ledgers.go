package main

// ledgerBugs lists bugs in how a home recognizes the attempts of one node.
func ledgerBugs() []plantedBug {
	const (
		home, search, coordinator = "./coordinator/internal/home", "TestSearchAttemptsAtHome", "./coordinator"
		once, accepted            = "a request runs once", "a failover fails no first attempt"
	)
	return []plantedBug{
		{
			name: "ledger: an ended request runs again", breaks: once,
			pkg: home, test: search,
			file: "kv/ledger.go",
			old:  "!found && sequence <= l.removed:",
			new:  "!found && sequence < l.removed:",
		},
		{
			name: "ledger: an overtaken request counts as ended", breaks: accepted,
			pkg: home, test: search,
			file: "kv/ledger.go",
			old:  "if before < sequence && sequence < l.removed {",
			new:  "if before < sequence && false {",
		},
		{
			name: "ledger: a discarded one leaves no trace", breaks: once,
			pkg: home, test: search,
			file: "kv/ledger.go",
			old:  "if r.DroppedAnswer(markLedger(id)) || ",
			new:  "if ",
		},
		{
			name: "ledger: a rollback loses it", breaks: once,
			pkg: home, test: search,
			file: "coordinator/internal/write/homereply.go",
			old:  "return pool.OldestRelease() < release.V09 ||",
			new:  "return pool.OldestRelease() < release.V08 ||",
		},
		{
			name: "ledger: newer replies displace it", breaks: accepted,
			pkg: home, test: search,
			file: "kv/home.go",
			old:  "a.IsLedger() == (ledgers > maxLedgers)",
			new:  "ledgers >= 0",
		},
		{
			name: "ledger: a client's retry relies on it", breaks: once,
			pkg: home, test: search,
			file: "coordinator/internal/home/ids.go",
			old:  "isFirstAttempt || clientID.IsZero()",
			new:  "true",
		},
		{
			name: "ledger: a put ignores it", breaks: once,
			pkg: coordinator, test: "TestFirstAttemptsSurviveFailover",
			file: "coordinator/internal/write/homereply.go",
			old:  "\tif reply == nil {\n\t\treturn applyPut",
			new:  "\tif reply == nil || true {\n\t\treturn applyPut",
		},
		{
			name: "ledger: release 0.8 is sent a ticket", breaks: "a rolling upgrade works",
			pkg: coordinator, test: "TestRefusedConditionIsNotApplied",
			file: "coordinator/internal/home/ids.go",
			old:  "OldestRelease() >= release.V09",
			new:  "OldestRelease() >= release.V08",
		},
		{
			name: "ledger: a stored refusal is in doubt", breaks: "a refused condition is not applied",
			pkg: coordinator, test: "TestRefusedConditionIsNotApplied",
			file: "coordinator/internal/home/call.go",
			old:  " || kvErr.Final",
			new:  "",
		},
		{
			name: "ledger: a refusal is final but not stored", breaks: "a refused write has no effect",
			pkg: coordinator, test: "TestRefusedConditionIsNotApplied",
			file: "coordinator/internal/home/write.go",
			old:  "\tif _, failed := hr.applyWrite(ctx, in); failed != nil {",
			new:  "\tif failed := ctx.Err(); failed != nil {",
		},
	}
}

// erasureBugs lists bugs that leave copies of deleted data on disk, or remove too much.
func erasureBugs() []plantedBug {
	const reap, search, erased = "./internal/reap", "TestSearchErasureOfReplies", "deleted data leaves the disk"
	return []plantedBug{
		{
			name: "erasure: a reply is removed too early", breaks: "a retry gets the same reply",
			pkg: reap, test: search,
			file: "internal/reap/rules.go",
			old:  "it.Forget, it.Due = u.planForget",
			new:  "it.Forget, _ = u.planForget",
		},
		{
			name: "erasure: a reply waits for the items", breaks: erased,
			pkg: reap, test: search,
			file: "internal/reap/message.go",
			old:  " && !it.OnlyForgets && ",
			new:  " && ",
		},
		{
			name: "erasure: a repair restores a reply", breaks: erased,
			pkg: reap, test: search,
			file: "kv/erasure.go",
			old:  "\tr.IDs, r.IDFloor = mergeIDs(",
			new:  "\tr.IDs, _ = mergeIDs(",
		},
		{
			name: "erasure: an empty record is removed", breaks: "deleted items stay hidden",
			pkg: reap, test: search,
			file: "kv/reap.go",
			old:  "\tif p.OnlyForgets {",
			new:  "\tif p.OnlyForgets && len(r.Live) > 0 {",
		},
		{
			name: "erasure: a new reply is not scheduled", breaks: erased,
			pkg: reap, test: "TestNewReplyIsScheduled",
			file: "internal/reap/changes.go",
			old:  "\tif hasReplies {",
			new:  "\tif false {",
		},
		{
			name: "erasure: pending writes stay", breaks: erased,
			pkg: reap, test: "TestPendingWritesAreFinished",
			file: "internal/reap/changes.go",
			old:  " || len(record.Pending()) > 0",
			new:  "",
		},
		{
			name: "erasure: a write keeps expired replies", breaks: erased,
			pkg: "./coordinator", test: "TestWriteDiscardsExpiredReplies",
			file: "coordinator/internal/write/home.go",
			old:  "a.ID.Sequence() < in.expiredBefore || ",
			new:  "",
		},
	}
}
