package main

// lostVoteBugs lists ways to count the reply of a replica that has lost the record since.
func lostVoteBugs() []plantedBug {
	const exchanger, confirm = "antientropy/exchanger.go", "coordinator/internal/write/confirm.go"
	const reads, votes = "coordinator/internal/read", "coordinator/internal/read/votes.go"
	plant := func(name, test string, e edit) plantedBug {
		return plantedBug{
			name: "lost votes: " + name, breaks: "a quorum survives one replica's data loss",
			pkg: "./chaos/sim", test: test, file: e.file, old: e.old, new: e.new,
		}
	}
	return []plantedBug{
		plant("a catch-up overtakes queued writes", "TestVoteLostDuringStalledCommit", edit{exchanger, "len(pending) > 0", "false"}),
		plant("a leaf's repair overtakes queued writes", "TestVoteLostDuringStalledCommit", edit{exchanger, "len(o.suspects) > 0", "false"}),
		plant("a catch-up begins immediately", "TestVotesExpireBeforeCatchUp", edit{"node/core/adapters.go", "left > 0", "false"}),
		plant("a failed commit needs no second round", "TestVoteLostAfterFailedCommit", edit{confirm, "err == nil", "err == nil || ended"}),
		plant("a pending commit needs no second round", "TestVoteLostBeforeFailedCommit", edit{confirm, "rep.awaitCommit(ctx) == nil", "true"}),
		plant("a coordinator overlooks its own loss", "TestVoteLostByCoordinator",
			edit{confirm, "!pool.HasLostDataSince(rep.timing.begun)", "true"}),
		plant("a monotonic read is not confirmed", "TestVoteLostDuringMonotonicRead", edit{reads + "/monotonic.go", "!found.isSlow()", "true"}),
		plant("an early reply is not confirmed", "TestVoteLostDuringMonotonicRead", edit{votes, "reply.Record.Covers(*record)", "true"}),
		plant("a plain read is not confirmed", "TestVoteLostDuringPlainRead", edit{reads + "/atomic.go", "!found.isSlow()", "true"}),
		plant("a batched read is not confirmed", "TestDistantReadConfirmsNearbyVote",
			edit{"coordinator/batch.go", "b.queries.IsSlow && r.Query.Atomic", "false"}),
		plant("a read overlooks its node's loss", "TestDistantReadConfirmsNearbyVote",
			edit{votes, "rd.pool.HasLostDataSince(v.AskedAt)", "false"}),
		plant("a shared read overlooks its node's loss", "TestVoteLostDuringSharedRead",
			edit{reads + "/values.go", "rd.pool.HasLostDataSince(begun)", "begun.IsZero()"}),
		{
			name: "lost votes: any copy confirms a commit", breaks: "a read shows only committed values",
			pkg: "./" + reads, test: "TestSecondReplyProvesCommit", file: votes, old: "isProof || !v.needsProof", new: "isProof || true",
		},
	}
}
