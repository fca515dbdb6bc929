package main

import "slices"

// The guarantees of links.
const (
	linkDelivers     = "linked clusters converge, and lose no write"
	linkKeepsDeleted = "no deleted value returns across a link"
	linkCatchesUp    = "a link catches up on a line that is faster than the writes"
	linkCollects     = "linked clusters collect their garbage"
)

// linkBugs leaves out each rule of links in turn.
func linkBugs() []plantedBug {
	return slices.Concat(linkSenderBugs(), linkReceiverBugs(), linkGarbageBugs(), linkRefusalBugs(),
		heartbeatStorageBugs(), heartbeatCheckBugs(), linkDiskBugs(), linkLineBugs())
}

func omitLinkRule(rule, breaks, scene string, first edit, more ...edit) plantedBug {
	return plantedBug{
		name: "a link lacks the rule " + rule, breaks: breaks, pkg: "./chaos/sim", test: "TestLinkScenes/" + scene,
		file: first.file, old: first.old, new: first.new, and: more,
	}
}

func linkSenderBugs() []plantedBug {
	const follow, delivery = "internal/link/follow.go", "internal/link/delivery.go"
	return []plantedBug{
		omitLinkRule("every-node", linkDelivers, "one_sender", edit{follow, "deferred.keys = append(deferred.keys, key)", ""}),
		omitLinkRule("relay", linkDelivers, "chain", edit{follow, "else if !r.Absent() {", "else if r.Mine.Actor != 0 {"}),
		omitLinkRule("position-first", linkDelivers, "change_during_a_pass",
			edit{follow, "chooseEarlier(f.first.finished, f.deferred.finished)", "position{f.cfg.Store.Sequence(), f.first.finished.at}"}),
		omitLinkRule("majority-read", linkKeepsDeleted, "stale_sender", edit{delivery, "!l.coversRecord(o.Key, r.Record)", "false"}),
		omitLinkRule("in-sync", linkKeepsDeleted, "wiped_witness", edit{"internal/link/member.go", "err == nil && !got.InSync", "false"}),
		omitLinkRule("ticket-first", linkKeepsDeleted, "late_offer",
			edit{delivery, "d.again = nil", "d.again = nil; key := offers[0].Key; early, _ := d.cfg.Store.Get(findSlot(d.cfg.View(), key))"},
			edit{delivery, "d.sendPacked(ctx)", `if len(offers) == 1 && !early.Absent() {
				d.packed, d.request.Parcels = offers, []kv.Parcel{{Key: key, Reap: tickets[0], Record: EncodeRecord(early)}}
			}
			d.sendPacked(ctx)`}),
		omitLinkRule("heartbeat", linkKeepsDeleted, "rollback", edit{"internal/link/heartbeat.go", "!got.issued.covers(got.heard)", "false"}),
		omitLinkRule("heartbeat-nonce", linkKeepsDeleted, "clone_of_one",
			edit{"internal/link/numbers.go", "!slices.Contains(m.nonces, nonce)", "false"}),
		omitLinkRule("keep-quarantined", linkKeepsDeleted, "old_disk",
			edit{"internal/recovery/quarantine/review.go", "q.IsLinked(key.Bucket)", "false"}),
		omitLinkRule("lost-majority", linkKeepsDeleted, "lost_majority",
			edit{"internal/link/member.go", "s.cfg.CheckLoss(req.Key.Bucket) == nil", "true"}),
	}
}

func linkLineBugs() []plantedBug {
	const turns, peer = "internal/link/turns.go", "internal/link/peer.go"
	return []plantedBug{
		omitLinkRule("one-sender", linkCatchesUp, "slow_line", edit{turns, "case !d.turns.isVouching(first):", "case true:"}),
		omitLinkRule("vouch-version", linkDelivers, "only_copy", edit{turns, " && DigestRecord(o.Key, r) == o.Digest", ""}),
		omitLinkRule("vouch-position", linkDelivers, "one_sender", edit{turns, "case stored <= delivered:", "case true:"}),
		omitLinkRule("takeover", linkDelivers, "takeover", edit{turns, "!stalledAt.IsZero() && min(", "false && min("}),
		omitLinkRule("release-stuck", linkDelivers, "one_sender", edit{turns, "s.failures >= maxScanFailures", "false"}),
		omitLinkRule("slow-timeout", linkCatchesUp, "slow_value",
			edit{peer, "l.readPace().findTransferLimit(size)", "findTransferTime(size, fastBytesPerSecond)"}),
		omitLinkRule("stage-ahead", linkCatchesUp, "stale_tickets", edit{"internal/link/delivery.go", "d.staged[id] = true", ""}),
		omitLinkRule("share-addresses", linkDelivers, "replaced_peer",
			edit{peer, "link.Contact, _ = link.Contact.WithReported(reported)", ""}),
	}
}

func linkReceiverBugs() []plantedBug {
	const receiver, member, store = "internal/link/receiver.go", "internal/link/member.go", "attached := indexValues(req.values)"
	return []plantedBug{
		omitLinkRule("majority-store", linkKeepsDeleted, "minority_with_the_tombstone",
			edit{receiver, "if b.isMajority(b.holders)", "if len(b.holders) > 0"}),
		omitLinkRule("majority-skip", linkKeepsDeleted, "minority_with_the_tombstone",
			edit{receiver, "case b.isMajority(b.holders)", "case len(b.holders) > 0"}),
		omitLinkRule("store-tombstones", linkKeepsDeleted, "minority_with_the_value", edit{member, store, store + `
			for i, p := range req.parcels {
				own, _ := s.cfg.Store.Get(findSlot(s.cfg.View(), p.Key))
				if r, _ := kv.DecodeRecord(p.Record); own.Absent() && !r.Shows(0) { req.parcels[i].Record = nil }
			}`}),
		omitLinkRule("ticket", linkKeepsDeleted, "late_merge", edit{member, store, store + `
			for i, p := range req.parcels { req.parcels[i].Reap = s.cfg.Replica.StoredReapNumber(findSlot(s.cfg.View(), p.Key).Partition) }`}),
		omitLinkRule("clock-wait", linkKeepsDeleted, "fast_clock", edit{receiver, "latest.Time().Add(", "0*latest.Time().Add("}),
		omitLinkRule("link-id", linkKeepsDeleted, "earlier_link",
			edit{"internal/link/service.go", "link, _ := e.FindLink(id)", "link, _ := e.FindLink(id); for _, link = range e.Links() {}"},
			edit{"node/core/linktable.go", "case e.HasRemovedLink(id):", "case e.IsLinked():\ncase e.HasRemovedLink(id):"}),
	}
}

func linkGarbageBugs() []plantedBug {
	const holds, rules, positions = "internal/reap/holds.go", "internal/reap/rules.go", "internal/link/positions.go"
	inReap := func(rule, test string, e edit) plantedBug {
		b := omitLinkRule(rule, linkKeepsDeleted, "", e)
		b.pkg, b.test = "./internal/reap", test
		return b
	}
	return []plantedBug{
		omitLinkRule("hold", linkKeepsDeleted, "outage", edit{holds, "if !s.isLinked ||", "if true ||"}),
		omitLinkRule("hold-expired", linkKeepsDeleted, "outage", edit{holds, "if !s.isLinked ||", "if !s.isLinked || s.record.Shows(0) ||"}),
		inReap("same-links", "TestRoundNeedsTheLinksOfItsScan", edit{holds, "view ^ links", "view"}),
		omitLinkRule("round-trip", linkCollects, "slow_offers", edit{positions, "covered.Sub(r.waitingSince) >= releaseMargin", "true"}),
		omitLinkRule("no-totals", "every increment counts once", "idle_totals", edit{rules, "if l.isLinked {", "if false {"}),
		inReap("no-trims", "TestLinkedRecordsGetNoTotalsTrimsOrCuts", edit{"internal/reap/trim.go", "if s.isLinked {", "if false {"}),
		omitLinkRule("no-cut-collect", linkDelivers, "collected_expiry", edit{rules, "l.isOwnRecord && !l.isLinked", "l.isOwnRecord"}),
		omitLinkRule("no-cut-write", linkDelivers, "renewal", edit{"coordinator/internal/write/expiry.go", "case a.isLinked:", "case false:"}),
	}
}

func linkRefusalBugs() []plantedBug {
	const features, rules = "internal/bucket/features.go", "internal/link/setup/rules.go"
	return []plantedBug{
		omitLinkRule("no-key-expiry", linkDelivers, "key_expiry", edit{features, "used&KeyExpiry != 0", "false"}),
		omitLinkRule("no-mixing", linkDelivers, "key_expiry", edit{features, "used&ValueTTL != 0 && m != LinkedWithTTLs", "false"}),
		omitLinkRule("no-restore", linkKeepsDeleted, "old_backup", edit{features, "used&MergingRestore != 0", "false"}),
		omitLinkRule("join-empty", linkKeepsDeleted, "old_value", edit{rules, "case l.IsJoiner:", "case l.IsJoiner && !r.Shows(0):"}),
		omitLinkRule("join-collected", linkDelivers, "old_tombstone", edit{rules, "case l.IsJoiner:", "case l.IsJoiner && r.Shows(0):"}),
		omitLinkRule("no-cycles", linkCollects, "chain", edit{rules, "case l.IsJoiner || ", "case "}),
		omitLinkRule("that an abort spares other attempts", linkDelivers, "late_abort",
			edit{"internal/link/setup/steps.go", "len(l.Contact.Accepted) > 1", "false"}),
	}
}
