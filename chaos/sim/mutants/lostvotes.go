package main

// lostVoteBugs lists ways to count the reply of a replica that has lost the record since.
func lostVoteBugs() []plantedBug {
	const exchanger, confirm = "antientropy/exchanger.go", "coordinator/internal/write/confirm.go"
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
		plant("a coordinator overlooks its own loss", "TestVoteLostByCoordinator", edit{confirm, "pool.LastLossTime == nil", "true"}),
		plant("a monotonic read is not confirmed", "TestVoteLostDuringMonotonicRead",
			edit{"coordinator/internal/read/monotonic.go", "took < fanout.VoteLifetime", "true"}),
		plant("an early reply is not confirmed", "TestVoteLostDuringMonotonicRead",
			edit{"coordinator/internal/read/monotonic.go", "got.Value.Record.Covers(found.Merged)", "true"}),
	}
}
