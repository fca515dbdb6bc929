package main

// watching are bugs in the events of watchers.
func watching() []planted {
	all := []planted{
		{
			name: "repairs are not told", breaks: "a watcher hears of every change, repairs too",
			file: "node/replica/store.go",
			old:  "	tx.Put(p.slot, c)",
			new:  "	c.Quiet = true\n	tx.Put(p.slot, c)",
		},
		{
			name: "who is away is passed over", breaks: "a member that is away keeps its position, and is asked from there",
			file: "internal/watch/scan.go",
			old:  "			s.c.Until = without(s.c.Until, id)\n",
			new:  "",
			pkg:  "./internal/watch", test: "TestMemberThatFailsKeepsItsPosition",
		},
		{
			name: "a position ahead of what can be read", breaks: "all up to a position was read",
			file: "node/storage/times.go",
			old:  "return kv.Moment(s.times.known.Load())",
			new:  "return kv.Moment(s.times.known.Load()) + 1",
		},
		{
			name: "moments begin anew with each start", breaks: "moments go on over restarts",
			file: "kv/news.go",
			old:  "return Moment(start << (64 - startBits))",
			new:  "return Moment(1 + start*0)",
		},
		{
			name: "an event shows what some quorum holds", breaks: "an event includes what the node holds that reported it",
			file: "internal/watch/event.go",
			old:  "Floor: n.Clock, Monotonic: true,",
			new:  "",
		},
		{
			name: "old events of a log", breaks: "no event takes back what was told through another node",
			file: "internal/watch/reading.go",
			old:  "case e.event == nil || e.began <= max(r.since, r.reread[e.event.Key]):",
			new:  "case e.event == nil:",
			pkg:  "./internal/watch", test: "TestResumedWatcherNeverGoesBack",
		},
		{
			name: "a slow read overtakes a client's own", breaks: "no event is older than what was read for the client before",
			file: "internal/watch/reading.go",
			old:  "max(r.since, r.reread[e.event.Key])",
			new:  "r.since",
			pkg:  "./internal/watch", test: "TestSlowReadOfTheFeedIsNotSent",
		},
		{
			name: "a failed scan keeps its leaf", breaks: "a new scan starts at the first leaf",
			file: "internal/watch/cursor.go",
			old:  "return Cursor{Heard: t.Floor}\n",
			new:  "return Cursor{Heard: t.Floor, Next: Leaf(t.Reap)}\n",
			pkg:  "./internal/watch", test: "TestOldCursorWithALeftoverLeaf",
		},
		{
			name: "a scan waits for a dead member", breaks: "a member that is down does not hold back the events of the others",
			file: "internal/watch/cursor.go",
			old:  "return Cursor{Heard: c.Heard}, errNoReply",
			new:  "return c, errNoReply",
			pkg:  "./internal/watch", test: "TestScanOfADeadMemberIsAbandoned",
		},
		{
			name: "an expiry passes for a known record", breaks: "a record is read again once its event has expired",
			file: "internal/watch/digests.go",
			old:  "!known || o.expires != 0 && o.expires <= now",
			new:  "!known",
			pkg:  "./client", test: "TestWatchReportsExpiry",
		},
		{
			name: "each member's report is read", breaks: "a node reads a change once for all of its watchers",
			file: "internal/watch/digests.go",
			old:  "case len(origins) > 0:",
			new:  "case len(origins) > 0 && false:",
			pkg:  "./internal/watch", test: "TestOneReadForAllWatchers",
		},
		{
			name: "forgotten deletes do not matter", breaks: "a watcher that may have missed a delete begins anew",
			file: "internal/watch/rules.go",
			old:  "case since < m.Forgot[p]:",
			new:  "case since < m.Forgot[p] && false:",
			pkg:  "./internal/watch", test: "TestJudge",
		},
		{
			name: "an emptied node remembers all", breaks: "a disk does not vouch for what was before it",
			file: "internal/watch/rules.go",
			old:  "case since < m.Floor:",
			new:  "case since < m.Floor && false:",
			pkg:  "./internal/watch", test: "TestJudge",
		},
		{
			name: "the first list outlives what is forgotten", breaks: "a watcher that was cut off during its first list may begin anew, too",
			file: "internal/watch/cursor.go",
			old:  "first && c.Next > begins",
			new:  "first && c.Next > max(begins, ends)",
			pkg:  "./internal/watch", test: "TestJudge",
		},
	}
	for i := range all {
		all[i].watched = true
	}
	return all
}
