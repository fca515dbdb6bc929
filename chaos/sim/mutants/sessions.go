package main

// The guarantees of sessions.
const (
	readsOwnWrites     = "a session reads its own writes"
	readsMonotonically = "a session's reads never go back"
	seesCauses         = "a session sees a value's causes"
)

// sessionTokenBugs lists faults in how requests use and raise a session's token.
func sessionTokenBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a session writes to a minority", breaks: readsOwnWrites,
			pkg: "./chaos/sim", test: "TestSessionReadsAMinorityWrite",
			file: "coordinator/message/put.go",
			old:  "p.Session != nil && !p.W.IsMajority(p.N)",
			new:  "false",
		},
		{
			name: "a session ignores the clocks in acknowledgments", breaks: readsOwnWrites,
			pkg: "./chaos/sim", test: "TestSessionTokenCoversFastClocks",
			file: "node/replica/session.go",
			old:  "s.Raise(now)",
			new:  "_ = now",
		},
		{
			name: "a session ignores the clocks in a quorum read", breaks: readsMonotonically,
			pkg: "./chaos/sim", test: "TestSessionTokenCoversFastClocks",
			file: "coordinator/internal/read/session.go",
			old:  "s.Raise(proof.Clock)",
			new:  "",
		},
		{
			name: "a session stamps a write before its token", breaks: seesCauses,
			pkg: "./chaos/sim", test: "TestValueCarriesItsAuthorsToken",
			file: "coordinator/internal/fanout/session.go",
			old:  "s == nil || p.Clock.Adopt(s.After)",
			new:  "s == nil || s.After < p.Clock.Now()+kv.Instant(60_000)",
		},
		{
			name: "a session ignores a value's timestamp", breaks: seesCauses,
			pkg: "./chaos/sim", test: "TestValueCarriesItsAuthorsToken",
			file: "coordinator/internal/read/session.go",
			old:  "max(r.LatestStamp(), lastExpiry)",
			new:  "lastExpiry",
		},
		{
			name: "a session forgets an expiry", breaks: readsMonotonically,
			pkg: "./chaos/sim", test: "TestExpiredValueStaysExpiredInASession",
			file: "coordinator/internal/read/session.go",
			old:  "max(r.LatestStamp(), lastExpiry)",
			new:  "max(r.LatestStamp(), 0*lastExpiry)",
		},
		{
			name: "a session judges expiries before its token", breaks: readsMonotonically,
			pkg: "./chaos/sim", test: "TestExpiredValueStaysExpiredInASession",
			file: "coordinator/internal/read/session.go",
			old:  "AdoptSession(g.Session)",
			new:  "AdoptSession(nil)",
		},
		{
			name: "a session keeps its latest token", breaks: readsOwnWrites,
			pkg: "./client", test: "TestSessionKeepsTheLargestToken",
			file: "client/session.go",
			old:  "max(s.token, res.header.get(headerSession))",
			new:  "res.header.get(headerSession)",
		},
	}
}

// sessionReadBugs lists faults in the choice between one replica and a quorum.
func sessionReadBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a session writes nothing back", breaks: readsMonotonically,
			pkg: "./chaos/sim", test: "TestSessionReadsAMinorityWrite",
			file: "coordinator/internal/read/session.go",
			old:  "g.Monotonic = true",
			new:  "",
		},
		{
			name: "a session reads a replica that is behind", breaks: readsOwnWrites,
			pkg: "./chaos/sim", test: "TestAnomaliesOfReplicationLag",
			file: "coordinator/internal/read/session.go",
			old:  "r.Proof.CaughtUp > token",
			new:  "r.Proof.CaughtUp > 0",
		},
		{
			name: "a session reads an unsettled record", breaks: readsMonotonically,
			pkg: "./chaos/sim", test: "TestSessionReadsAMinorityWrite",
			file: "coordinator/internal/read/session.go",
			old:  " && found.findSettledTime() != 0",
			new:  "",
		},
		{
			name: "a session takes any report for proof", breaks: readsMonotonically,
			pkg: "./chaos/sim", test: "TestSessionReadsAMinorityWrite",
			file: "internal/session/evidence.go",
			old:  "r.Sequence >= change && ",
			new:  "",
		},
		{
			name: "a session ignores when a record settled", breaks: readsMonotonically,
			pkg: "./chaos/sim", test: "TestSessionTokenCoversALateArrival",
			file: "coordinator/internal/read/session.go",
			old:  "s.Raise(settled)",
			new:  "",
		},
		{
			name: "a session trusts an incomplete merge", breaks: readsOwnWrites,
			pkg: "./chaos/sim", test: "TestSessionDistrustsAReplicaThatLostData",
			file: "node/core/sessions.go",
			old:  "return a.core.repairs.exchanger.MergeRecent(ctx, peer, partitions)",
			new:  "return partitions",
		},
		{
			name: "a session outlives a layout at an absent member", breaks: readsOwnWrites,
			pkg: "./chaos/sim", test: "TestRebalancingOutwaitsMarks",
			file: "node/core/rebalance.go",
			old:  " && !l.sessions.HasLiveMarks()",
			new:  "",
		},
		{
			name: "a session runs beside release 0.4", breaks: "an old node meets no new feature",
			pkg: "./chaos/sim", test: "TestSessionsWaitForTheUpgrade",
			file: "node/core/sessions.go",
			old:  "a.core.checkNoSkippedRelease()",
			new:  "nil",
		},
	}
}

// sessionMarkBugs lists faults of the marks by which a replica proves that it is caught up.
func sessionMarkBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a session overlooks damage during a merge", breaks: readsOwnWrites,
			pkg: "./chaos/sim", test: "TestSessionDistrustsAReplicaThatLostData",
			file: "antientropy/responder.go",
			old:  "isShort || errors.Is(err, kv.ErrDamaged)",
			new:  "isShort && errors.Is(err, kv.ErrDamaged)",
		},
		{
			name: "a session needs only one mark", breaks: readsOwnWrites,
			pkg: "./internal/session", test: "TestEvidenceNeedsAMajority",
			file: "internal/session/evidence.go",
			old:  "len(replicas) / 2",
			new:  "1",
		},
		{
			name: "a session uses a mark from after the merge", breaks: readsOwnWrites,
			pkg: "./internal/session", test: "TestMarkPrecedesTheMerge",
			file: "internal/session/rounds.go",
			old:  "e.marks[peer] =",
			new:  "mark.Time = t.clock.Now(); e.marks[peer] =",
		},
		{
			name: "a session uses a mark of a replica that lost data", breaks: readsOwnWrites,
			pkg: "./internal/session", test: "TestInvalidMarksAreDropped",
			file: "internal/session/tracker.go",
			old:  " && t.node.IsIntact(uint16(p))",
			new:  "",
		},
		{
			name: "a session uses a mark of an earlier epoch", breaks: readsMonotonically,
			pkg: "./internal/session", test: "TestInvalidMarksAreDropped",
			file: "internal/session/tracker.go",
			old:  "t.evidence = newEvidence(t.self, epoch)",
			new:  "t.evidence.epoch = epoch",
		},
		{
			name: "a session uses a mark of an earlier process", breaks: readsOwnWrites,
			pkg: "./internal/session", test: "TestInvalidMarksAreDropped",
			file: "internal/session/tracker.go",
			old:  "delete(t.evidence.marks, peer)",
			new:  "",
		},
		{
			name: "a late attempt restarts a TTL", breaks: "an expired value stays expired",
			pkg: "./kv", test: "TestAttemptsExpireTogether",
			file: "kv/view.go",
			old:  "other.Expires < own.Expires",
			new:  "other.Expires < 0",
		},
		{
			name: "a session uses an expired mark", breaks: readsOwnWrites,
			pkg: "./internal/session", test: "TestInvalidMarksAreDropped",
			file: "internal/session/evidence.go",
			old:  "now.Before(held.expires) && ",
			new:  "",
		},
		{
			name: "a session follows a clock that stepped backward", breaks: readsOwnWrites,
			pkg: "./internal/session", test: "TestClockStaysAboveLiveMarks",
			file: "internal/session/tracker.go",
			old:  "max(t.clock.Now(), t.currentFloor())",
			new:  "t.clock.Now()",
		},
		{
			name: "a session trusts the clock of a restarted node", breaks: readsOwnWrites,
			pkg: "./internal/session", test: "TestClockStaysAboveLiveMarks",
			file: "internal/session/tracker.go",
			old:  "if t.hasForgottenMarks() {",
			new:  "if false {",
		},
	}
}
