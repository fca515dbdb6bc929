package main

// outageBugs lists bugs in how garbage collection, listings and watches treat members that are down or distant.
func outageBugs() []plantedBug {
	return []plantedBug{
		{
			name: "only tombstones count as blocked", breaks: "blocked garbage of any kind raises the alert",
			pkg: "./chaos/sim", test: "TestOutageBlocksExpiryVisibly",
			file: "internal/reap/reaper.go",
			old:  "case !all.isBlocked():",
			new:  "case all.Oldest.IsZero():",
		},
		{
			name: "a vote is matched to the shrunken proposal", breaks: "a record is collected only if every member agreed to it",
			pkg: "./internal/reap", test: "TestReapOnlyWhatAllConfirm",
			file: "internal/reap/pass.go",
			old:  "for i, it := range asked {",
			new:  "for i, it := range r.Items {",
		},
		{
			name: "a round calls each member in turn", breaks: "a round does not slow down with more members",
			pkg: "./internal/reap", test: "TestRoundTripsDoNotAddUp",
			file: "internal/reap/batch.go",
			old:  "calls.SetLimit(maxConcurrentCalls)",
			new:  "calls.SetLimit(1)",
		},
		{
			name: "one group is listed from all partitions", breaks: "a single key group needs only its own replicas",
			pkg: "./chaos/sim", test: "TestOutageSparesOneGroup",
			file: "coordinator/internal/list/list.go",
			old:  "bucket.PartitionRange(l.Bucket,",
			new:  "bucket.PartitionRange(\"\",",
		},
		{
			name: "silent replicas are not reported to watchers", breaks: "a watcher learns which partitions it cannot read",
			pkg: "./chaos/sim", test: "TestOutageIsReportedToWatchers",
			file: "internal/watch/unreadable.go",
			old:  "2*silent >= len(owners)",
			new:  "silent > len(owners)",
		},
		{
			name: "a node without the record notes no collection", breaks: "a watcher is reset after the replicas of a collected delete have left",
			pkg: "./chaos/sim", test: "TestCollectedDeleteOutlivesItsReplicas",
			file: "internal/watch/history.go",
			old:  "case since < m.Gaps[p]:",
			new:  "case since < m.Gaps[p] && false:",
		},
		{
			name: "a withdrawn pledge leaves no gap", breaks: "a node that rounds have left out does not vouch for a cursor",
			pkg: "./chaos/sim", test: "TestCollectedDeleteOutlivesNarrowRound",
			file: "node/core/pledges.go",
			old:  "ReapNumber(p) > 0",
			new:  "ReapNumber(p) > 0 && false",
		},
		{
			name: "a new member denies earlier collections", breaks: "a watcher is reset after a move to new machines",
			pkg: "./chaos/sim", test: "TestCollectedDeleteOutlivesAllMembers",
			file: "node/replica/watch.go",
			old:  "h.Gaps[p] = max(h.Gaps[p], h.Floor)",
			new:  "_ = p",
		},
		{
			name: "an unreachable replica vouches for a cursor", breaks: "a watcher is reset after all disks were replaced",
			pkg: "./chaos/sim", test: "TestCollectedDeleteOutlivesAllDisks",
			file: "internal/watch/history.go",
			old:  "case !asked:",
			new:  "case !asked:\nvouched = true",
		},
		{
			name: "the log covers members that have left", breaks: "a watcher from before the log checks the gaps itself",
			pkg: "./chaos/sim", test: "TestCollectedDeleteBeforeTheLog",
			file: "internal/watch/history.go",
			old:  "!c.Delivered.Dominates(f.departed)",
			new:  "false",
		},
		{
			name: "the log passes a gap unchecked", breaks: "a cursor passes a gap only if a replica vouches for it",
			pkg: "./chaos/sim", test: "TestCollectedDeleteBehindAPartition",
			file: "internal/watch/feed.go",
			old:  "case r.Gap > since:",
			new:  "case false:",
		},
		{
			name: "a collected context needs every node", breaks: "a read does not wait for a node that garbage collection has left out",
			pkg: "./chaos/sim", test: "TestCollectedContextSparesPledgedNodes",
			file: "coordinator/internal/read/get.go",
			old:  "!rd.mayHoldFloor(&g, &found.Plan, id)",
			new:  "false",
		},
		{
			name: "a logged change needs its reporter", breaks: "a watcher needs only a quorum for a collected key",
			pkg: "./chaos/sim", test: "TestCollectedKeyNeedsOnlyAQuorum",
			file: "internal/watch/follower.go",
			old:  "c.holders = nil",
			new:  "",
		},
		{
			name: "a near source loses its turn", breaks: "a topology change does not wait for a distant absent member",
			pkg: "./chaos/sim", test: "TestChangeSparesDistantAbsentMember",
			file: "antientropy/rounds.go",
			old:  "r.mergedEarly[partition] = append(r.mergedEarly[partition], source)",
			new:  "r.pending[partition] = slices.DeleteFunc(r.pending[partition], func(id kv.NodeID) bool { return id == source })",
		},
		{
			name: "a collection overtakes a scan unnoticed", breaks: "a watcher that may have missed a delete is reset",
			pkg: "./internal/watch", test: "TestCollectionDuringAScan",
			file: "internal/watch/scan.go",
			old:  "if s.isOvertaken(replies, upto) {",
			new:  "if false {",
		},
		{
			name: "collected items cause no event", breaks: "a watcher learns that a collection is gone",
			pkg: "./internal/watch", test: "TestCollectedItemsAreReportedAsDeleted",
			file: "internal/watch/event.go",
			old:  "len(n.Clock) > 0 && !hasItems",
			new:  "false && !hasItems",
		},
	}
}
