package main

// watchBugs lists bugs in the change feed.
func watchBugs() []plantedBug {
	all := []plantedBug{
		{
			name: "repairs produce no events", breaks: "a watcher is notified of every change, including repairs",
			file: "node/replica/write.go",
			old:  "	tx.Put(p.slot, c)",
			new:  "	c.Quiet = true\n	tx.Put(p.slot, c)",
		},
		{
			name: "a repair of damage counts as a duplicate", breaks: "a watcher is notified of a change that damage hid",
			file: "node/storage/changelog.go",
			old:  "x.damaged || x.change.AfterDamage",
			new:  "false",
			pkg:  "./node/storage", test: "TestRepairOfDamageIsReportedAsNewVersion",
		},
		{
			name: "a cursor ahead of a member is trusted", breaks: "a watcher is notified of every change",
			file: "internal/watch/follower.go",
			old:  "if m.latestPoll > p.polls &&",
			new:  "if false && m.latestPoll > p.polls &&",
			pkg:  "./internal/watch", test: "TestCursorAheadOfTheMembersIsReset",
		},
		{
			name: "only the regular polls check a cursor", breaks: "a watcher is notified of every change",
			file: "internal/watch/follower.go",
			old:  "	f.pollMembersBehind(ctx, follower.resumed.positions)\n",
			new:  "",
			pkg:  "./internal/watch", test: "TestShortPollWithACursorAheadIsReset",
		},
		{
			name: "a non-member trusts that no record has moved", breaks: "a watcher is notified of every change",
			file: "node/core/watch.go",
			old:  "!member ||",
			new:  "(!member && false) ||",
			pkg:  "./chaos/sim", test: "TestWatchAtNonMemberThatMissedARebalancing",
		},
		{
			name: "a cursor vouches for a change that a restart lost", breaks: "a watcher is notified of every change",
			file: "internal/watch/follower.go",
			old:  "return restarted ||",
			new:  "return restarted && false ||",
			pkg:  "./internal/watch", test: "TestChangeThatItsFirstReporterDropped",
		},
		{
			name: "a cursor vouches for a record that was handed off", breaks: "a watcher is notified of every change",
			file: "internal/watch/follower.go",
			old:  "|| rebalanced ||",
			new:  "|| rebalanced || false &&",
			pkg:  "./internal/watch", test: "TestChangeThatItsFirstReporterDropped",
		},
		{
			name: "a cursor vouches for a replica that left and returned", breaks: "a watcher is notified of every change",
			file: "internal/watch/follower.go",
			old:  "|| rebalanced ||",
			new:  "|| rebalanced && false ||",
			pkg:  "./internal/watch", test: "TestChangeThatItsFirstReporterDropped",
		},
		{
			name: "a new disk's first records get old numbers", breaks: "sequence numbers grow when a disk is replaced",
			file: "node/storage/starts.go",
			old:  "r.raiseFloor(r.nextSeq())",
			new:  "r.raiseFloor(r.s.changes.assigned + 1)",
			pkg:  "./node/storage", test: "TestFirstWatchAfterDiskReplacement",
		},
		{
			name: "an unreachable member's position advances", breaks: "an unreachable member keeps its position in the cursor",
			file: "internal/watch/scan.go",
			old:  "			s.c.Until = withoutNode(s.c.Until, id)\n",
			new:  "",
			pkg:  "./internal/watch", test: "TestMemberThatFailsKeepsItsPosition",
		},
		{
			name: "a position runs ahead of readable data", breaks: "all changes up to a position were read",
			file: "node/storage/changelog.go",
			old:  "return kv.Moment(s.changes.committed.Load())",
			new:  "return kv.Moment(s.changes.committed.Load()) + 1",
		},
		{
			name: "sequence numbers restart with the node", breaks: "sequence numbers grow across restarts",
			file: "kv/watch.go",
			old:  "return Moment(start << (64 - startBits))",
			new:  "return Moment(1 + start*0)",
		},
		{
			name: "an event is read from any quorum", breaks: "an event includes the record of the node that reported it",
			file: "internal/watch/event.go",
			old:  "Floor: n.Clock, Monotonic: true,",
			new:  "",
		},
		{
			name: "a resumed watcher gets old events", breaks: "no event is older than one that another node delivered",
			file: "internal/watch/follower.go",
			old:  "case e.event == nil || e.began <= max(r.since, r.reread[e.event.Key]):",
			new:  "case e.event == nil:",
			pkg:  "./internal/watch", test: "TestResumedWatcherNeverGoesBack",
		},
		{
			name: "a slow shared read follows a client's own read", breaks: "no event is older than an earlier one for the same client",
			file: "internal/watch/follower.go",
			old:  "max(r.since, r.reread[e.event.Key])",
			new:  "r.since",
			pkg:  "./internal/watch", test: "TestSlowReadOfTheFeedIsNotSent",
		},
		{
			name: "a failed scan keeps its leaf", breaks: "a new scan starts at the first leaf",
			file: "internal/watch/cursor.go",
			old:  "return Cursor{Delivered: t.Floor}\n",
			new:  "return Cursor{Delivered: t.Floor, Next: Leaf(t.Reap)}\n",
			pkg:  "./internal/watch", test: "TestOldCursorWithALeftoverLeaf",
		},
		{
			name: "a scan waits for a dead member", breaks: "a member that is down does not hold back the events of the others",
			file: "internal/watch/cursor.go",
			old:  "return Cursor{Delivered: c.Delivered}, errNoReply",
			new:  "return c, errNoReply",
			pkg:  "./internal/watch", test: "TestScanOfADeadMemberIsAbandoned",
		},
		{
			name: "an expired record counts as unchanged", breaks: "a record is read again once its event has expired",
			file: "internal/watch/feed.go",
			old:  "!known || o.expires != 0 && o.expires <= now",
			new:  "!known",
			pkg:  "./client", test: "TestWatchReportsExpiry",
		},
		{
			name: "each member's report is read", breaks: "a node reads a change once for all of its watchers",
			file: "internal/watch/feed.go",
			old:  "case len(origins) > 0:",
			new:  "case len(origins) > 0 && false:",
			pkg:  "./internal/watch", test: "TestOneReadForAllWatchers",
		},
		{
			name: "garbage-collected deletes are ignored", breaks: "a watcher that may have missed a delete is reset",
			file: "internal/watch/scan.go",
			old:  "case since < m.Reaped[p]:",
			new:  "case since < m.Reaped[p] && false:",
			pkg:  "./internal/watch", test: "TestCheckResume",
		},
		{
			name: "a wiped node claims its whole history", breaks: "a new disk does not vouch for earlier changes",
			file: "internal/watch/scan.go",
			old:  "case since < m.Floor:",
			new:  "case since < m.Floor && false:",
			pkg:  "./internal/watch", test: "TestCheckResume",
		},
		{
			name: "the first scan is never reset", breaks: "a watcher that was interrupted during its first scan is reset too",
			file: "internal/watch/cursor.go",
			old:  "first && c.Next > begins",
			new:  "first && c.Next > max(begins, ends)",
			pkg:  "./internal/watch", test: "TestCheckResume",
		},
	}
	for i := range all {
		all[i].watched = true
	}
	return all
}
