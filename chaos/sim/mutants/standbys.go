package main

// standbyBugs lists bugs in following a backup and in promotion.
func standbyBugs() []plantedBug {
	plant := func(name, file, old, replacement string) plantedBug {
		return plantedBug{
			name: "a standby " + name, breaks: "a promoted standby equals one restore point, and loses no later write",
			pkg: "./chaos/sim", test: "TestStandbyHistories", file: "node/standby/" + file, old: old, new: replacement,
		}
	}
	inScene := func(test string, b plantedBug) plantedBug {
		b.test = test
		return b
	}
	return []plantedBug{
		plant("lets repair copy the records of another point", "promote.go", "= part.Reap + 1", "= part.Reap"),
		plant("collects garbage by itself", "mirror.go", "m.onWrite()", "if !r.Record.Shows(0) { r.Record = kv.Record{} }"),
		plant("loads an inconsistent point", "follow.go", "err = cmp.Or(err, errGaps)", "err = nil"),
		plant("merges records", "writer.go", "if err == nil && (", "if !r.Record.Absent() { r.Record = old.Merge(r.Record) }; if err == nil && ("),
		plant("keeps removed records", "writer.go", "(!old.Absent() || !r.Record.Absent())", "(!old.Absent() && false || !r.Record.Absent())"),
		plant("promotes each node's own point", "standby.go", "s.finishPromotion(ctx, before.vote.Point)", "s.finishPromotion(ctx, cmp.Or(before.point, before.vote.Point))"),
		plant("starts without finishing its point", "promote.go", "err = s.loader.reachPoint(ctx, p.Position)", "err = nil"),
		plant("does not raise its epochs", "mirror.go", "uint16(partition), epoch)", "uint16(partition), 0)"),
		inScene("TestStandbyNeverGoesBack",
			plant("goes back to the backup of another chain", "follow.go", "return m.at, nil", "return r.Base, nil")),
		inScene("TestStandbyNoticesSlowFollower",
			plant("does not wait for a follower's next point", "promote.go", "time.Until(first.activity.Overdue)", "0")),
		inScene("TestStandbyCatchesUpBeforeForcedPromotion",
			plant("is promoted while it catches up", "promote.go", " && !st.hasBacklog()", "")),
		inScene("TestStandbyPromotesWithoutRepository",
			plant("cannot go back without its repository", "follow.go", "m.findUndoEntry(to) >= 0", "false")),
		inScene("TestStandbyPromotesWithoutRepository",
			plant("forgets the records that a step adds", "undo.go", "step.VisitKeys(save)", "step.VisitKeys(func(kv.Key) error { return nil })")),
		inScene("TestStandbyPromotesWithoutRepository",
			plant("forgets the leaves that a step empties", "undo.go", "range c.Replaced", "range c.Replaced[:0]")),
		inScene("TestStandbyUndoesUnfinishedStep",
			plant("leaves a step unfinished", "standby.go", "!m.isExact && len(m.undo) > 0", "!m.isExact && false")),
		inScene("TestStandbyGoesBackOnlyForAReason",
			plant("drops the points of a node that is down", "choice.go", "== len(all) {", "== all.count(report.isReachable) {")),
		inScene("TestStandbyGoesBackOnlyForAReason",
			plant("chooses a point without a read quorum", "choice.go", "return !replicas.hasMajority(willReach) && !canCopy", "return canCopy && false")),
		inScene("TestStandbyGoesBackOnlyForAReason",
			plant("gives up many writes for one node", "choice.go", " && latest.Oldest.Sub(p.Oldest) <= maxRollback", " && latest != nil")),
		inScene("TestStandbyGoesBackOnlyForAReason",
			plant("quarantines a node that is one point behind", "choice.go", "nodes > mostNodes", "nodes > mostNodes+1")),
		inScene("TestStandbyDoesNotCountOnHangingRepository",
			plant("counts on a repository that hangs", "promote.go", "isResponsive && reference", "(isResponsive || true) && reference")),
		inScene("TestStandbyReportsUnservedData",
			plant("counts a node that is catching up", "choice.go", "syncedN >= n", "syncedN >= 0")),
		inScene("TestStandbyGoesBackOnlyForAReason",
			plant("gives up writes for an empty bucket", "vote.go", "factors[slices.Index(factors, defaultN):]", "factors[0:]")),
		inScene("TestStandbyReportsUnservedData",
			plant("overlooks the keys that a replica lacks", "mirror.go", "if part.IsSubset && m.view", "if false && part.IsSubset && m.view")),
		inScene("TestStandbyGoesBackOnlyForAReason",
			plant("overlooks the keys from before n was lowered", "mirror.go", "{ return errHasRecord }", "{ return nil }")),
		inScene("TestStandbyGoesBackOnlyForAReason",
			plant("overlooks the n of a request", "vote.go", "return all.addSmallN(factors)", "return factors")),
		inScene("TestStandbyReportsRemovedReplica",
			plant("takes the successor of a removed node for its copy", "vote.go", "partition < len(ranks) {", "partition < len(ranks) && false {")),
		inScene("TestStandbyTrimsUndoLog",
			plant("drops a point during a vote", "undo.go", ".since) < minUndoAge", ".since) < 0")),
		inScene("TestStandbyDiscardsOutdatedUndoLog",
			plant("trusts an outdated undo log", "undo.go", "|| m.at.Link == last.To", "|| true")),
		inScene("TestStandbyVerifiesUndoneStep",
			plant("does not verify an undone step", "undo.go", "err = errUndoMismatch", "err = nil")),
	}
}
