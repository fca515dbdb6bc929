package main

// queryBugs lists bugs in secondary indexes and their queries.
func queryBugs() []plantedBug {
	const query, merge, replica = "coordinator/internal/list/query.go", "coordinator/internal/list/merge.go", "node/replica/query.go"
	const entries, build = "node/storage/secondary.go", "node/storage/secondarybuild.go"
	const live = "node/storage/internal/liveindex/liveindex.go"
	const complete, confirmed = "a query has every visible value", "a read would confirm every row"
	differing := byScene("TestQueryMergesReplicas")
	return []plantedBug{
		differing.plant("query: one replica proposes the keys", complete,
			query, "candidates, more, err := ls.fetchMerged(", "l.R = quorum.One\ncandidates, more, err := ls.fetchMerged("),
		differing.plant("query: only keys that all replicas propose count", complete,
			merge, "names = append(names, m.mergeName(name, counts))", "lacks := false\nmerged := m.mergeName(name, "+
				"func(from kv.NodeID, name string) bool { lacks = lacks || counts(from, name); return lacks })\n"+
				"if !lacks { names = append(names, merged) }"),
		differing.plant("query: a proposed key is not checked", confirmed, query, "if m.Agreed && (", "if (m.Agreed || m.IsShown) && ("),
		differing.plant("query: a key that all replicas propose is not checked", confirmed,
			replica, "if s.Name = position; exists {", "if s.Name, s.Digest = position, 0; exists {"),
		differing.plant("query: only the latest sibling is indexed", complete,
			entries, "case v.Value.External:", "case v.Value.Stamp < r.LatestStamp():\ncase v.Value.External:"),
		byScene("TestQueryFollowsExpiry").plant("query: an expired value is not indexed", complete,
			entries, "case v.Value.Kind != kv.KindValue:", "case v.Value.Kind != kv.KindValue, v.Value.Expired(r.LatestStamp().Time().Add(2e9)):"),
		differing.plant("query: a page ends after the earliest truncated reply", complete,
			merge, "(more && m.precedes(end, name))", "(false && m.precedes(end, name))"),
		byScene("TestQueryAwaitsBuild").plant("query: a replica without the index counts", complete,
			replica, "return &kv.Error{", "err = nil\n_ = &kv.Error{"),
		byScene("TestQueryShowsPendingWrites").plant("query: the writes in a group's log are left out", complete,
			query, "if err != nil || len(keys.Names) == 0 {", "if keys.Names = nil; true {"),
		site{"./node/storage", "TestSecondaryIndexSurvivesCrashes"}.plant("query: entries that a crash has lost stay lost", complete,
			entries, "if r.s.secondary.isEmpty() {", "if true {"),
		site{"./node/storage", "TestSecondaryBuildRacesWithWrite"}.plant("query: a build ignores the writes during a step",
			"deleted data leaves the disk", build, "if changed[slot.Key.Name] {", "if changed[slot.Key.Name] && false {"),
		site{"./node/storage", "TestLiveEntriesRaceWithWrite"}.plant("query: a live index ignores the writes during its build", complete,
			live, "for _, c := range x.backlog {", "for _, c := range x.backlog[:0] {"),
		site{"./node/storage", "TestLiveEntriesAwaitCommit"}.plant("query: a live index is older than the records", complete,
			live, "committed != nil {", "committed != nil && false {"),
		site{"./node/storage", "TestBulkLoadRenewsLiveEntries"}.plant("query: a live index outlasts a bulk load", complete,
			"node/storage/leaf.go", "r.s.live.Reset()", ""),
		site{"./node", "TestLimitedTokenQueriesOwnKeys"}.plant("query: other users' keys count toward a page", "other users' data stays hidden",
			entries, "case !strings.HasPrefix(e.Slot.Key.Name, r.Prefix):",
			"case !strings.HasPrefix(e.Slot.Key.Name, r.Prefix) && len(found) < limit:"),
	}
}
