package main

// hedgingBugs lists ways in which a write waits for a slow coordinator, or pays too much for avoiding one.
func hedgingBugs() []plantedBug {
	const hedging, routing = "coordinator/internal/write/hedging.go", "coordinator/internal/write/routing.go"
	const ping, latency = "coordinator/internal/fanout/ping.go", "coordinator/internal/fanout/latency.go"
	const hides, isCheap, isSame = "one slow node does not delay writes", "hedging adds little load", "hedging does not change a write's effect"
	plant := func(name, breaks, test string, e edit) plantedBug {
		return plantedBug{name: "hedging: " + name, breaks: breaks, pkg: "./chaos/sim", test: test, file: e.file, old: e.old, new: e.new}
	}
	plantIn := func(pkg, name, breaks, test string, e edit) plantedBug {
		b := plant(name, breaks, test, e)
		b.pkg = "./coordinator/internal/" + pkg
		return b
	}
	return []plantedBug{
		plant("a write is forwarded without a ping", hides, "TestWriteAvoidsPausedCoordinator", edit{ping, "len(ids) < 2", "true"}),
		plant("a write waits for an overdue store", hides, "TestWriteLeavesStalledStore", edit{hedging, "if !mayMove(p, pl) {", "if true {"}),
		plant("probes leave no budget for a ping", hides, "TestWritesAloneAvoidPausedNodes",
			edit{ping, "if ps.hasNext() {\n\t\t\t\tp.HedgeBudget.Spend(1)", "if ps.hasNext() && p.HedgeBudget.Spend(1) {"}),
		plantIn("fanout", "late pings do not reorder avoided replicas", hides, "TestWritesLeavePausedNodeAmongAvoidedOnes",
			edit{latency, "forWrite && e.avoided", "false"}),
		plant("an increment waits for a stalled store", hides, "TestOrderedWritesLeaveStalledStore",
			edit{hedging, "min(wr.pool.StoreStall(), commitTime)", "0"}),
		plant("slow disks make increments move", isSame, "TestSlowDisksCauseNoMoves",
			edit{hedging, "min(wr.pool.StoreStall(), commitTime)", "commitTime"}),
		plantIn("write", "a sync in the background makes increments move", isSame, "TestQueueLimitOfOrderedWrite",
			edit{hedging, "min(wr.pool.StoreStall(), commitTime)", "wr.pool.StoreStall()"}),
		plantIn("write", "a write that needs all replicas moves", isCheap, "TestQueueLimitOfOrderedWrite",
			edit{hedging, "pl.RepliesNeeded(p.W) < pl.N", "true"}),
		plant("an increment never returns to its first replica", staysWritable, "TestOrderedWritesOutlastStall",
			edit{hedging, "!mayMove(&r.put, pl)", "!mayMove(&r.put, pl) || !isSameAnywhere(&r.put, pl)"}),
		plant("a stalled store refuses the withdrawal of a lost lock", isSame, "TestLostLockIsWithdrawnAfterStall",
			edit{"coordinator/internal/write/exclusive.go", "in.Hedge = message.HedgeOff", "in.Hedge = message.HedgeAuto"}),
		plant("a late write gets a second coordinator", isSame, "TestSlowCoordinatorGetsNoRival",
			edit{routing, "fanout.RescueDelay(ctx, r.wr.pool.LongestRoundTrip(pl))", "fanout.HedgeCap"}),
		plant("a refusal shortens the next coordinator's time", isSame, "TestRefusalRestartsTheWait",
			edit{routing, "if r.tryNext(ctx, pl) { // the new", "if r.tryNext(ctx, pl) && false { // the new"}),
		plant("an increment moves", isSame, "TestOrderedWritesStayInQueue", edit{hedging, "len(p.Ops) == 0", "true"}),
		plant("a conditional write moves", isSame, "TestOrderedWritesStayInQueue", edit{hedging, "p.Condition.IsZero()", "true"}),
		plant("a write below a majority moves", isSame, "TestOrderedWritesStayInQueue", edit{hedging, "p.W.IsMajority(p.N)", "true"}),
		plant("a write never returns to its first replica", staysWritable, "TestMovedWriteReturns",
			edit{hedging, "append(r.candidates, a.From)", "r.candidates"}),
		plant("a write moves again and again", isCheap, "TestWriteMovesOnce", edit{routing, "r.triedFirst != 0", "false"}),
		plant("slow disks make writes move", isCheap, "TestSlowDisksCauseNoMoves", edit{latency, "2 * slowest", "min(2*slowest, HedgeCap)"}),
		plant("a distant replica is pinged", isCheap, "TestDistantReplicasGetNoPings",
			edit{ping, "deadline.IsDistant(p.RoundTrip(ids[0]))", "deadline.IsDistant(0)"}),
	}
}
