package main

// linkDiskBugs lists ways to rely on a disk that has lost what it acknowledged.
func linkDiskBugs() []plantedBug {
	const votes, majority, admission = "internal/link/votes.go", "internal/link/majority.go", "node/core/admission.go"
	inScene := func(name, breaks, scene string, e edit) plantedBug {
		b := omitLinkRule("", breaks, scene, e)
		b.name = "disk faults in links: " + name
		return b
	}
	inVotes := func(name, breaks string, e edit) plantedBug {
		b := inScene(name, breaks, "", e)
		b.pkg, b.test = "./internal/link", "TestVotesAreConfirmed"
		return b
	}
	inSetup := func(name, test, file, condition string) plantedBug {
		b := inScene(name, linkKeepsDeleted, "", edit{linkSetupDir + file, condition, "false"})
		b.pkg, b.test = "./internal/link/setup", test
		return b
	}
	return []plantedBug{
		inScene("a wiped replica confirms", linkKeepsDeleted, "disk_wiped_during_a_merge",
			edit{votes, "got.incarnation == c.incarnations[got.from]", "true"}),
		inVotes("merges are not confirmed", linkKeepsDeleted, edit{majority, "p.op == opStore", "false"}),
		inVotes("offers are not confirmed", linkKeepsDeleted, edit{majority, "p.op == opCompare", "false"}),
		inVotes("heartbeats are not confirmed", linkStopsCopies, edit{heartbeatFile, "!t.hasMajority(voters)", "len(voters) == 0"}),
		inVotes("a frozen voter delays a batch", linkDelivers, edit{votes, "len(c.late) > 0", "false"}),
		inScene("a damaged log counts as a power cut", linkKeepsDeleted, "disks_with_damaged_logs",
			edit{admission, "c.ledger.RecordDamage()", "c.ledger.RecordDataLoss(recovery.CauseUnsynced)"}),
		inScene("a power cut counts as damage", linkDelivers, "disks_after_a_power_cut",
			edit{admission, "end == engine.LogGap && !sameBoot", "false"}),
		inScene("damaged records do not count", linkKeepsDeleted, "disks_with_damaged_records",
			edit{"node/core/adapters.go", "d.linkSetup.NoteRepair(context.Background(), partition)", "error(nil)"}),
		plantInHeartbeats("disk faults in links hide a rollback", linkStopsCopies, "wiped_member", edit{heartbeatFile, "t.silent > 0", "false"}),
		inSetup("a repaired partition is trusted unreviewed", "TestDamageCountsByPartition", "losses.go",
			"len(m.loadLossState(name).Repaired) > 0"),
		inSetup("a pause is lost during a review", "TestReviewNoticesLostPause", "pause.go", "result.IsPaused"),
	}
}
