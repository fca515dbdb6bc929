package main

// The guarantees of heartbeats.
const (
	linkSparesHealthy = "only a rollback stops a link"
	linkStopsCopies   = "a rolled-back or cloned cluster cannot use its link"
)

const heartbeatFile = "internal/link/heartbeat.go"

func plantInLinkScene(name, breaks, scene string, e edit, more ...edit) plantedBug {
	b := omitLinkRule("", breaks, scene, e, more...)
	b.name = "rollback detection of links: " + name
	return b
}

func plantInHeartbeats(name, breaks, test string, e edit, more ...edit) plantedBug {
	b := plantInLinkScene(name, breaks, "", e, more...)
	b.pkg, b.test = "./internal/link", "TestHeartbeats/"+test
	return b
}

// heartbeatStorageBugs lists ways to lose a heartbeat number with a node or a disk.
func heartbeatStorageBugs() []plantedBug {
	const store, copied = "internal/link/numberstore.go", "got.link, got.numbers)"
	return []plantedBug{
		plantInLinkScene("a new node copies no numbers", linkSparesHealthy, "move_between_heartbeats", edit{store, "len(links) == 0", "true"}),
		plantInLinkScene("a wiped node copies only the peer's number", linkSparesHealthy, "wipes_between_heartbeats",
			edit{store, copied, "got.link, numbers{heard: got.numbers.heard})"}),
		plantInLinkScene("a wiped node copies only its cluster's number", linkStopsCopies, "peer_with_new_disks",
			edit{store, copied, "got.link, numbers{issued: got.numbers.issued})"}),
		plantInHeartbeats("the oldest layout's majority suffices", linkSparesHealthy, "two_layouts",
			edit{heartbeatFile, "range view.Active()", "range view.Active()[len(view.Active())-1:]"}),
		plantInHeartbeats("members without partitions count", linkSparesHealthy, "no_weight",
			edit{heartbeatFile, "m.Weight > 0", "m.Weight >= 0"}),
		plantInHeartbeats("the fence is checked only before the write", linkSparesHealthy, "layout_change",
			edit{heartbeatFile, "view.Digest() != req.Fence.Digest", "false"},
			edit{"internal/link/member.go", "view.Digest() != req.Fence.Digest", "view.Digest() != req.Fence.Digest && req.op != opConfirm"}),
		plantInHeartbeats("a reply has a minority's number", linkStopsCopies, "minority",
			edit{heartbeatFile, "known.heard.number > n.heard.number", "false"}),
	}
}

// heartbeatCheckBugs lists bugs in the detection of rollbacks and clones, and in the reaction to them.
func heartbeatCheckBugs() []plantedBug {
	plant := func(name, test, old, replacement string) plantedBug {
		return plantInHeartbeats(name, linkStopsCopies, test, edit{heartbeatFile, old, replacement})
	}
	return []plantedBug{
		plant("a stored number connects after a start", "start", "l.confirmed <= l.inherited", "false"),
		plant("a stored number connects after an outage", "outage", "l.inherited = 0", ""),
		plant("the nonce depends only on memory", "memory_clone", " ^ uint64(time.Now().UnixNano())", ""),
		plant("an unverified number advances", "rollback", "h := Heartbeat{", "l.confirmed = l.next.number; h := Heartbeat{"),
		plant("the last heartbeat stays valid", "rollback", "mustPause = err != nil", ""),
		plant("the peer is not notified", "rollback", "findObstacle(l.checkHeartbeat()) == ObstacleRolledBack", "false"),
		plant("the peer's alarm is ignored", "stopped_peer", "case got.IsRolledBack:", "case false:"),
		plantInHeartbeats("a stopped cluster accepts records", linkStopsCopies, "rollback",
			edit{"internal/link/receiver.go", "l.checkHeartbeat(); err != nil", "l.checkHeartbeat(); false"}),
		plantInHeartbeats("the alarm does not wait for all members", linkSparesHealthy, "member_down",
			edit{heartbeatFile, "case silent > 0:", "case silent < 0:"}),
		plantInHeartbeats("a late clone replaces the nonce", linkSparesHealthy, "late_clone",
			edit{"internal/link/numbers.go", "o.heard.number > n.heard.number", "o.heard.number >= n.heard.number"}),
		plantInLinkScene("a clone at other addresses advances", linkStopsCopies, "clone_elsewhere",
			edit{heartbeatFile, "time.Since(l.lastHeard) >= heartbeatLifetime", "false"}),
		plantInLinkScene("a removal releases the quarantine", linkKeepsDeleted, "unlinked_quarantine",
			edit{"node/core/repairs.go", " || e.LastUnlinking().At != 0", ""}),
	}
}
