package main

// falseExpiryBugs lists faults in which a read judges an old record by the current time.
func falseExpiryBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a session reports an expiry that its replica is not caught up with", breaks: readsMonotonically,
			pkg: "./chaos/sim", test: "TestSessionSeesNoFalseExpiry",
			file: "coordinator/internal/read/session.go",
			old:  "max(g.Session.After, findLastExpiry(found.Merged, found.checkedAt))",
			new:  "g.Session.After",
		},
		{
			name: "a session judges a slow reply by the time of its arrival", breaks: readsMonotonically,
			pkg: "./chaos/sim", test: "TestSlowReplyShowsNoFalseExpiry",
			file: "coordinator/internal/read/monotonic.go",
			old:  "min(now, max(g.begun, found.Merged.LatestStamp()))",
			new:  "now",
		},
	}
}

// remainderBugs lists bugs in how a delete treats the expiry of the data that it leaves.
func remainderBugs() []plantedBug {
	const file = "coordinator/internal/write/remainder.go"
	const notExtended, notInherited = "no removal extends the life of what it leaves", "a key that was deleted whole has no expiry"
	scene := byScene("TestDeleteKeepsExpiryOfItems")
	return []plantedBug{
		bySearch.plant("remainder: a delete ignores the items", notExtended, file, "return in.left.hasItems || !in", "return !in"),
		bySearch.plant("remainder: a delete ignores the increments", notExtended, file, " || next.Shows(0)", ""),
		bySearch.plant("remainder: a delete always keeps the expiry", notInherited, file, "return in.left.hasItems || !in.left.isCertain", "return true || !in.left.isCertain"),
		bySearch.plant("remainder: a value takes its TTL along", notExtended, file,
			"return by.CarryExpiry(old, next)", "return next"),
		scene.plant("remainder: the coordinator trusts its own items", notExtended, file,
			"if !in.hasSoughtItems && in.protectsExpiry(own) && (", "if in.left.isCertain = true; false && ("),
		byScene("TestLoneDeleteKeepsExpiry").plant("remainder: a minority finds the key empty", notExtended, file,
			" || !in.left.isCertain || next", " || next"),
	}
}

// unconfirmedExpiryBugs lists faults with values that were written after an expiry that no write has confirmed.
func unconfirmedExpiryBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a query overlooks a TTL after an unconfirmed expiry", breaks: "expired data stays expired",
			pkg: "./kv", test: "TestValueAfterPassedExpiryKeepsItsTTL",
			file: "kv/expiry.go",
			old:  "return end, max(end, v.Value.Expires)",
			new:  "if end != 0 {\nreturn end, end\n}\nreturn 0, v.Value.Expires",
		},
		{
			name: "a query overlooks an unconfirmed expiry before a TTL", breaks: "expired data stays expired",
			pkg: "./chaos/sim", test: "TestTTLAfterUnconfirmedExpiry",
			file: "kv/expiry.go",
			old:  "max(r.findExplicitOver(explicit, now)",
			new:  "max(r.findExplicitOver(0*explicit, now)",
		},
		{
			name: "a put overlooks a sibling after an unconfirmed expiry", breaks: "concurrent writes are both kept",
			pkg: "./chaos/sim", test: "TestUnconfirmedExpirySparesSiblings",
			file: "coordinator/internal/write/expiry.go",
			old:  ".ConcludeExplicit(stamp), nil",
			new:  ".Conclude(stamp), nil",
		},
		{
			name: "a mutation overlooks a sibling after an unconfirmed expiry", breaks: "concurrent writes are both kept",
			pkg: "./chaos/sim", test: "TestUnconfirmedExpirySparesSiblings",
			file: "coordinator/internal/write/expiry.go",
			old:  "if !own.HasUnrecordedExpiry(m.author.Stamp) ||",
			new:  "if held[0].Told() != 0 ||",
		},
	}
}
