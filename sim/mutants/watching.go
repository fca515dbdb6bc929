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
			file: "watch/scan.go",
			old:  "			s.c.Until = without(s.c.Until, id)\n",
			new:  "",
			pkg:  "./watch", test: "TestMemberThatFailsKeepsItsPosition",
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
			file: "watch/event.go",
			old:  "Floor: n.Clock, Monotonic: true,",
			new:  "",
		},
		{
			name: "old events of a log", breaks: "no event takes back what was told through another node",
			file: "watch/reading.go",
			old:  "case e.event == nil || len(r.ahead) > 0:",
			new:  "case e.event == nil:",
		},
		{
			name: "an equal clock passes for an old event", breaks: "items change under an equal clock of the key",
			file: "watch/reading.go",
			old:  "shows.Equal(told) || ",
			new:  "",
			pkg:  "./watch", test: "TestItemChangesWhileWatcherCatchesUp",
		},
		{
			name: "each member's report is read", breaks: "a node reads a change once for all of its watchers",
			file: "watch/digests.go",
			old:  "case len(origins) > 0:",
			new:  "case len(origins) > 0 && false:",
			pkg:  "./watch", test: "TestOneReadForAllWatchers",
		},
		{
			name: "forgotten deletes do not matter", breaks: "a watcher that may have missed a delete begins anew",
			file: "watch/rules.go",
			old:  "case since < m.Forgot[p]:",
			new:  "case since < m.Forgot[p] && false:",
			pkg:  "./watch", test: "TestJudge",
		},
		{
			name: "an emptied node remembers all", breaks: "a disk does not vouch for what was before it",
			file: "watch/rules.go",
			old:  "case since < m.Floor:",
			new:  "case since < m.Floor && false:",
			pkg:  "./watch", test: "TestJudge",
		},
		{
			name: "the first list outlives what is forgotten", breaks: "a watcher that was cut off during its first list may begin anew, too",
			file: "watch/cursor.go",
			old:  "first && c.Next > begins",
			new:  "first && c.Next > max(begins, ends)",
			pkg:  "./watch", test: "TestJudge",
		},
	}
	for i := range all {
		all[i].watched = true
	}
	return all
}
