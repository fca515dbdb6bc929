package main

// slowReplicaBugs lists ways in which a read or a listing waits for a slow replica, or gives up too much to avoid one.
func slowReplicaBugs() []plantedBug {
	const reads, lists = "coordinator/internal/read/", "coordinator/internal/list/list.go"
	const monotonic, external = reads + "monotonic.go", reads + "external.go"
	const hides, isCheap, staysReadable = "one slow node does not delay reads", "hedging adds little load", "one good copy is enough"
	plant := func(name, breaks, pkg, test string, e edit) plantedBug {
		return plantedBug{name: "slow replica: " + name, breaks: breaks, pkg: pkg, test: test, file: e.file, old: e.old, new: e.new}
	}
	const sim, unit = "./chaos/sim", "./coordinator"
	return []plantedBug{
		plant("a write-back waits for a stalled disk", hides, sim, "TestRoutesAvoidFaultyReplica",
			edit{monotonic, "held.Wants(id) &&", "false &&"}),
		plant("a write-back ignores hedge=off", isCheap, unit, "TestMonotonicAvoidsStalledDisk",
			edit{monotonic, "g.Hedge == message.HedgeOff", "false"}),
		plant("an unread replica counts without the record", readsMonotonically, unit, "TestMonotonicAvoidsStalledDisk",
			edit{monotonic, "!reply.Record.Covers(found.Merged)", "false"}),
		plant("an unread replica counts while it recovers", readsMonotonically, unit, "TestMonotonicCountsNoRecoveringReplica",
			edit{monotonic, "!reply.InSync", "false"}),
		plant("a token omits an unread replica's clock", readsMonotonically, sim, "TestSessionTokenCoversAnUnreadHolder",
			edit{monotonic, "g.Session.Raise(reply.Proof.Clock)", ""}),
		plant("a write-back waits for a silent replica", hides, sim, "TestMonotonicReadOutlastsValueThatItCopies",
			edit{reads + "collector.go", "fanout.RescueDelay(ctx, rd.pool.RoundTrip(id))", "time.Hour"}),
		plant("a session reads its own stalled disk first", hides, sim, "TestSessionAvoidsOwnStalledDisk",
			edit{reads + "session.go", "rd.pool.StoreStall() >= fanout.HedgeCap", "false"}),
		plant("a read waits for a replaced value", hides, unit, "TestValueReplacedBesideSilentReplica",
			edit{external, "!reply.Record.Holds(v.Dot)", "reply.Record.Absent()"}),
		plant("a damaged value counts as replaced", staysReadable, unit, "TestValueFromSlowLastReplica",
			edit{external, "!reply.Record.Holds(v.Dot)", "!reply.Record.Absent()"}),
		plant("a listing does not hedge", hides, sim, "TestRoutesAvoidFaultyReplica", edit{lists, "covered.mayHedge()", "false"}),
		plant("a listing forgets a silent node", hides, unit, "TestListAvoidsSilentNode", edit{lists, "ls.observeUnanswered(silent)", ""}),
		plant("a listing hedges without a budget", isCheap, unit, "TestSlowListingsAreRarelyHedged",
			edit{lists, "ls.hedgeBudget.Spend(1)", "true"}),
		plant("a listing ignores how long other nodes take", isCheap, unit, "TestSlowListingsAreRarelyHedged",
			edit{lists, "roundTrip + time.Since(begun)", "roundTrip"}),
	}
}
