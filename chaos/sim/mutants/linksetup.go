package main

import "slices"

// linkSetupBugs lists bugs in the code that adds, pauses and removes links.
func linkSetupBugs() []plantedBug {
	return slices.Concat(linkStepBugs(), linkCheckBugs(), linkRemovalBugs(), linkPauseBugs(), linkPauseSceneBugs())
}

const linkSetupDir = "internal/link/setup/"

func newSetupPlanter(breaks string) func(name, test, file, old, replacement string) plantedBug {
	return func(name, test, file, old, replacement string) plantedBug {
		return plantedBug{
			name: "link setup " + name, breaks: breaks,
			pkg: "./internal/link/setup", test: test, file: linkSetupDir + file, old: old, new: replacement,
		}
	}
}

func linkStepBugs() []plantedBug {
	const numbers, late = "TestOnlyNewLinksRaiseReapNumbers", "TestChangesBehindTheScanAreNoticed"
	plant := newSetupPlanter("nothing from before a link hides or destroys a later write")
	return []plantedBug{
		plant("ignores the peer's clock", "TestJoinerOutwaitsEarlierCuts", "add.go", "behind <= 0 ||", "behind <= kv.MaxAhead ||"),
		plant("accepts delayed records", numbers, "steps.go", "found.ReapNumber + 1", "found.ReapNumber"),
		plant("uses an unreserved reap number", numbers, "steps.go", "{stepReserve, stepFence}", "{stepFence}"),
		plant("ignores records behind the scan", late, "datacheck.go", "c.noteRecord(key, r)", "_ = c"),
		plant("trusts a restarted node", late, "nodes.go", "if c == nil {", "if c == nil { return complete, nil }\nif c == nil {"),
		plant("skips fallback records", "TestExistingDataIsChecked", "datacheck.go", "at.targets[at.done%len(at.targets)]", "0"),
		plant("activates the joiner first", "TestInterruptedAdd", "add.go", "stepActivate, a.peer, a.own", "stepActivate, a.own, a.peer"),
	}
}

func linkCheckBugs() []plantedBug {
	const data, buckets = "TestExistingDataIsChecked", "TestUnsuitableBucketsAreRefused"
	plant := newSetupPlanter(linkDelivers)
	accept := func(what, test, condition string) plantedBug {
		return plant("accepts "+what, test, "rules.go", condition, "false")
	}
	return []plantedBug{
		accept("a key's expiry", data, "used&bucket.KeyExpiry != 0"),
		accept("a cut with data types", data, "r.Notes.Cut != 0"),
		accept("a lock", data, "used&(bucket.Locks|bucket.Homes) != 0"),
		accept("a counter without data types", data, "used&bucket.DataTypes != 0"),
		accept("a TTL with data types", data, "used&bucket.ValueTTL != 0"),
		accept("a smaller n", data, "int(r.NMax) < n"),
		accept("homes", buckets, "e.HasHomes"),
		accept("a default TTL with data types", buckets, "e.TTL != 0"),
		accept("two policies", buckets, "own.Policy != peer.Policy"),
		accept("a changed policy", buckets, "e.Policy() != policy"),
		accept("links with and without data types", buckets, "other.Types != l.Types"),
		accept("a source that is joining", buckets, "other.State == bucket.LinkAdding"),
		accept("an unfinished removal", buckets, "other.State == bucket.LinkRemoving"),
		accept("its own clone", buckets, "own.Cluster == peer.Cluster"),
		accept("a peer with an earlier link", buckets, "theirs.ID != ours.ID"),
		accept("a rolled-back cluster", "TestCloneLeavesPeerAlone", "ours.IsRolledBack"),
		accept("a peer that has lost the link", "TestCloneLeavesPeerAlone", "theirs.State != bucket.LinkActive"),
		plant("probes no address", "TestWrongAddressLeavesLinkWorking", "nodes.go", "m.probePeer(ctx, name, r)", "nil"),
		plant("drops a token too early", "TestInterruptedAdd", "steps.go", "slices.Clip(kept)", "slices.Clip(kept[:0])"),
		plant("misses a new secret", "TestTokenFollowsRotationButNotCopies", "maintain.go", "isCurrent ||", "isCurrent || true ||"),
	}
}

func linkRemovalBugs() []plantedBug {
	plant := newSetupPlanter(linkDelivers)
	return []plantedBug{
		plant("ends a removal early", "TestRemovalWaitsForAllNodes", "remove.go", "len(unreached) > 0", "false"),
		plant("lets a clone remove the link", "TestCloneLeavesPeerAlone", "remove.go", "!mayAnnounce", "!mayAnnounce && false"),
		plant("drains one direction", "TestDrainWaitsForBothDirections", "status.go", " && isDone(s.Incoming)", ""),
		plant("drains before a refill", "TestDrainWaitsForRefill", "status.go", "m.mayNeedRefill(s.Bucket)", "false"),
	}
}

func linkPauseBugs() []plantedBug {
	const pause, loss = "pause.go", "TestReviewOfLossWaits"
	plant, needless := newSetupPlanter(linkKeepsDeleted), newSetupPlanter("only a lost majority pauses a link")
	return []plantedBug{
		plant("trusts an unreviewed disk", loss, "losses.go", "case m.hasLostDisk(name):", "case false:"),
		plant("reviews a loss before catching up", loss, "losses.go", "!m.cfg.Losses.HasCaughtUp()", "false"),
		plant("trusts silent nodes", loss, pause, "c.mayHaveLostMajority() &&", "false &&"),
		plant("reviews a change before merging", "TestReviewOfChangeWaits", pause, "!m.cfg.Cluster.HasMerged(pendingView)", "false"),
		plant("misses another node's pause", "TestReviewLearnsOfEarlierPause", pause, ":= m.cfg.Cluster.SyncTable(ctx)", ":= []string{}"),
		plant("does not renew a pause", "TestMissedResyncDoesNotEndLaterPause", pause, "l.Paused.Next(m.cfg.Now())", "l.Resumed + 1"),
		plant("ignores the loss of all replicas", "TestCensus", pause, "2*count > len(owners)", "2*count > len(owners) && count < len(owners)"),
		plant("reviews only one n", "TestCensus", pause, "(c.factors,", "(c.factors[:1],"),
		plant("forgets a loss in an update", "TestOnlyLossesAfterTheLinkCount", "nodes.go",
			"return complete, nil", "return complete, m.dismissLosses(ctx, name)"),
		needless("counts joining nodes", "TestCensus", pause, "c.view.Roots()", "c.view.Active()"),
		needless("reviews an outdated view", "TestOutdatedViewPausesNothing", pause, "result.View != c.view.Digest()", "false"),
	}
}

func linkPauseSceneBugs() []plantedBug {
	plant := func(name, breaks, scene string, e edit) plantedBug {
		b := omitLinkRule("", breaks, scene, e)
		b.name = "link setup " + name
		return b
	}
	return []plantedBug{
		plant("ignores removed replicas", linkKeepsDeleted, "lost_both_ways", edit{linkSetupDir + "pause.go", "m.cfg.Cluster.ListGone()", "nil"}),
		plant("lets a layout retire unreviewed", linkKeepsDeleted, "lost_during_a_slow_review",
			edit{"node/core/rebalance.go", "l.linkSetup.HasReviewedChange(ahead)", "true"}),
		plant("lets n change unreviewed", linkKeepsDeleted, "lost_while_n_rises",
			edit{"internal/bucket/migration/migration.go", "m.cfg.ReviewReplicas(ctx, name)", "error(nil)"}),
		plant("waits for absent members", "a change goes on without absent members", "lost_while_absent",
			edit{linkSetupDir + "pause.go", "c.view.Newest().IsAbsent(id)", "false"}),
		plant("requests no refill", linkDelivers, "old_disk", edit{linkSetupDir + "losses.go", "s.NeedsRefill || m.isPaused(name)", "false"}),
	}
}
