package main

// matchBugs lists bugs that give wrong results to reads which compare digests.
func matchBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a shared call takes a read after it has left", breaks: "a read shows every acknowledged write",
			pkg: "./chaos/sim", test: "TestBatchThatHasLeftTakesNoRead", file: "coordinator/internal/read/peerqueue.go",
			old: "\tvar full *sharedCall\n",
			new: "\tfor _, c := range qs.byPeer[0] {\n\t\tif c.target == target && c.state.Load() != callEnded {\n" +
				"\t\t\tc.waiters = append(c.waiters, wake)\n\t\t\tqs.mu.Unlock()\n\t\t\treturn c, 0\n\t\t}\n\t}\n\tvar full *sharedCall\n",
			and: []edit{{"coordinator/internal/read/peerqueue.go", "\taddKeys(c)\n", "\taddKeys(c)\n\tqs.byPeer[0] = append(qs.byPeer[0], c)\n"}},
		},
		{
			name: "a shared call confirms any digest", breaks: "a read shows every acknowledged write",
			pkg: "./chaos/sim", test: "TestBatchThatHasLeftTakesNoRead", file: "node/replica/match.go",
			old: "ok && digest == k.Digest",
			new: "ok || digest == k.Digest",
		},
		{
			name: "a shared call confirms a repaired copy", breaks: "a read shows only committed values",
			pkg: "./chaos/sim", test: "TestReadDistrustsRepairedCopy", file: "node/replica/match.go",
			old: "if isUnproven ||",
			new: "if (isUnproven && false) ||",
		},
		{
			name: "a shared call counts a wiped replica", breaks: "a replica counts only while it is in sync",
			pkg: "./chaos/sim", test: "TestBatchIgnoresWipedReplica", file: "node/replica/match.go",
			old: "wasInSync && r.isInSync(*v, own)",
			new: "wasInSync || true",
		},
		{
			name: "a listing trusts an expiry", breaks: "a key that a listing by prefix omits stays expired",
			pkg: "./chaos/sim", test: "TestUnlistedKeyDoesNotReturn", file: "node/replica/list.go",
			old: "l.Record.HasUnrecordedExpiry(now) || ",
			new: "",
		},
		{
			name: "a listing trusts a repaired tombstone", breaks: "a key that a listing by prefix omits stays deleted",
			pkg: "./chaos/sim", test: "TestListingDistrustsRepairedTombstone", file: "node/replica/list.go",
			old: "(shown.IsAbsent() && ",
			new: "(false && ",
		},
		{
			name: "a shared call overlooks items", breaks: "a key with items is not absent",
			pkg: "./chaos/sim", test: "TestBatchLeavesUncertainKeys", file: "node/replica/match.go",
			old: "!n.Known || n.Records > 0",
			new: "!n.Known",
		},
		{
			name: "a shared call asks one replica twice", breaks: "a read needs r different replicas",
			pkg: "./chaos/sim", test: "TestBatchLeavesUncertainKeys", file: "coordinator/internal/read/values.go",
			old: "own.asked&(1<<at) == 0",
			new: "(own.asked&(1<<at) == 0 || own.missing == 1)",
		},
		{
			name: "a shared call overtakes a read of its group", breaks: "a pipeline runs in order within a group",
			pkg: "./chaos/sim", test: "TestBatchLeavesUncertainKeys", file: "coordinator/internal/read/values.go",
			old: "r.Done = false",
			new: "r.Done = true",
		},
		{
			name: "a shared call declares a key expired", breaks: "an expired key does not return",
			pkg: "./chaos/sim", test: "TestBatchLeavesUncertainKeys", file: "coordinator/internal/read/values.go",
			old: " && !own.record.HasUnrecordedExpiry(now)",
			new: "",
			and: []edit{{"coordinator/internal/read/values.go", "entry.Exists || own.digest == 0", "true"}},
		},
	}
}

// groupedGetBugs lists bugs of the reads that arrive together on a shared connection.
func groupedGetBugs() []plantedBug {
	const round, getAll, asGet = "coordinator/internal/read/round.go", "coordinator/internal/read/getall.go", "a grouped read returns what Get would"
	same, leaves := site{"./coordinator", "TestGetAllAgreesWithGet"}, site{"./coordinator", "TestGetAllLeavesUncertainReads"}
	return []plantedBug{
		same.plant("grouped gets: a read gets the reply of another", asGet, round, "fetched[f.first+i]", "fetched[i]"),
		same.plant("grouped gets: different replies count as equal", asGet, getAll, "found.isUnanimous = !differ", "found.isUnanimous = !differ || true"),
		leaves.plant("grouped gets: a replica that is catching up counts", asGet, round, "got.InSync && ", ""),
		leaves.plant("grouped gets: a monotonic read writes nothing back", asGet, getAll,
			"!g.Monotonic && ", "func() bool { g.Monotonic = false; return true }() && "),
		leaves.plant("grouped gets: an uncommitted record is shown", "a read shows only committed values", round, "!atomic || ", "true || "),
	}
}

// logProofBugs lists bugs of reads that compare digests in a bucket that is one group.
func logProofBugs() []plantedBug {
	const values, fresh = "coordinator/internal/read/values.go", "a read shows every acknowledged write"
	return []plantedBug{
		{
			name: "a standalone GET overlooks a pending write", breaks: fresh,
			pkg: "./chaos/sim", test: "TestStandaloneGetSeesUnappliedWrite", file: values,
			old: "return !vr.log.record.HasPendingFor(key)",
			new: "return true",
		},
		{
			name: "a standalone GET ignores the other log records", breaks: fresh,
			pkg: "./chaos/sim", test: "TestStandaloneGetSeesUnappliedWrite", file: values,
			old: "m.logAfter == 0 ||",
			new: "m.logAfter >= 0 ||",
		},
		{
			name: "a standalone GET ignores garbage collection", breaks: fresh,
			pkg: "./chaos/sim", test: "TestStandaloneGetNoticesCollection", file: "coordinator/internal/read/logproof.go",
			old: "reap != vr.log.reap",
			new: "reap < vr.log.reap",
		},
	}
}

// batchBugs lists bugs in the sending of calls that several keys share.
func batchBugs() []plantedBug {
	const outcomes, stores = "TestBatchedStoresKeepTheirOutcomes", "node/peer/storebatch.go"
	return []plantedBug{
		{
			name: "a shared call is never hedged", breaks: "a frozen replica does not delay reads",
			pkg: "./chaos/sim", test: "TestBatchesPassAFrozenNode", file: "coordinator/internal/read/peerqueue.go",
			old: "c.state.Store(callHedged)",
			new: "",
		},
		{
			name: "a shared call crosses regions", breaks: "batching adds no long round trip",
			pkg: "./chaos/sim", test: "TestBatchSkipsDistantReplicas", file: "coordinator/internal/read/values.go",
			old: "deadline.IsDistant(pool.RoundTrip(id))",
			new: "deadline.IsDistant(0)",
		},
		{
			name: "a shared call has one outcome", breaks: "each write keeps its own outcome",
			pkg: "./node/peer", test: outcomes, file: stores,
			old: "o.errs[i] = err;",
			new: "o.errs[0] = err;",
		},
		{
			name: "a shared call is acknowledged after its first write", breaks: "w nodes hold an acknowledged write",
			pkg: "./node/peer", test: outcomes, file: stores,
			old: "outcomes.open.Store(int64(len(elements)))",
			new: "outcomes.open.Store(1)",
		},
		{
			name: "a shared call ends at its first deadline", breaks: "each write keeps its own outcome",
			pkg: "./node/peer", test: outcomes, file: stores,
			old: "end.After(b.deadline)",
			new: "b.deadline.IsZero()",
		},
		{
			name: "a shared call waits for its slowest write", breaks: "each write keeps its own outcome",
			pkg: "./node/peer", test: "TestForwardedWritesKeepTheirOutcomes", file: "node/peer/forwardbatch.go",
			old: "time.Until(end)/2",
			new: "time.Until(end)*2",
		},
		{
			name: "a shared call's running write counts as not applied", breaks: "a command is done once",
			pkg: "./node/peer", test: "TestForwardedWritesKeepTheirOutcomes", file: "node/peer/forwardbatch.go",
			old: "Outcome: kv.Unknown",
			new: "Outcome: kv.NotApplied",
		},
		{
			name: "a shared call's late write counts as done", breaks: "a late write fails over",
			pkg: "./chaos/sim", test: "TestBatchesPassAFrozenNode", file: "coordinator/internal/home/writebatch.go",
			old: "!w.hasEnded || w.err != nil",
			new: "w.owners == nil || w.err != nil",
		},
	}
}
