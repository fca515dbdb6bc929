package main

// valueTTLBugs lists bugs in the rules of kv/valuettl.go.
func valueTTLBugs() []plantedBug {
	const rules, remainder, reap = "kv/valuettl.go", "coordinator/internal/write/remainder.go", "internal/reap/rules.go"
	const endsAlone, staysExpired = "a value's TTL ends only that value", "expired data stays expired"
	const keepsExpiry = "a stored key keeps its expiry"
	search, bulk := site{"./coordinator", "TestEveryHistoryOfTTLs"}, site{"./cmd/starling/internal/cli", "TestBulkToolsKeepValueTTL"}
	return []plantedBug{
		search.plant("value TTL: a put follows the rule of release 0.8", endsAlone,
			"coordinator/internal/write/assign.go", "next = next.WithValueTTL(s.Stamp)", ""),
		search.plant("value TTL: a mutation follows the rule of release 0.8", endsAlone,
			"coordinator/internal/write/mutator.go", "author.MarksTTL = rep.Request.isUpgraded", ""),
		search.plant("value TTL: a value is marked beside release 0.8", "all releases read a record alike",
			"coordinator/internal/write/request.go", "), wr.pool.OldestRelease() >= release.V09", "), true"),
		search.plant("value TTL: the values of release 0.8 end alone too", staysExpired,
			rules, "&& r.Clock.Counter(valueTTLs) != 0 && !s.Stamp.Time().After(r.Clock.MarkerTime(valueTTLs))", ""),
		search.plant("value TTL: increments outlive their value", staysExpired, rules, "(i == j || isPart)", "(i == j || isPart && false)"),
		search.plant("value TTL: a later expiry does not override it", "an expiry applies to the whole key",
			rules, "return set <= s.Stamp && (", "return set > 0 || ("),
		search.plant("value TTL: a put removes the expiry of the items", keepsExpiry,
			remainder, "|| (in.isUpgraded && in.setsValueTTL())", ""),
		search.plant("value TTL: only the value postpones the expiry of the items", endsAlone,
			"coordinator/internal/write/remainder.go", "return by.ExtendExpiry(live, next, s.Expires)", "return next"),
		search.plant("value TTL: items beside it get no default TTL", keepsExpiry,
			"kv/op.go", "|| slices.ContainsFunc(ops, writesItem))", "|| false && slices.ContainsFunc(ops, writesItem))"),
		site{"./coordinator", "TestExpiryOverridesTTLOfSameMillisecond"}.plant("value TTL: an expiry gets the timestamp of the value",
			"an expiry applies to the whole key", "coordinator/internal/fanout/pool.go", "stamp != latest {", "true {"),
		bySearch.plant("value TTL: an ended overwrite uncovers the others", staysExpired, rules, "for range hidden {", "for range 0 {"),
		bySearch.plant("value TTL: increments that outlast their value pass it to the key", endsAlone,
			"kv/expiry.go", "explicit, end := old.findExpiries()", "explicit, end := old.ExplicitEnd(), old.ValueEnd()"),
		site{"./client/clienttest", "TestDeletedValueLeavesNoTTL"}.plant("value TTL: increments that outlast their value get no default TTL",
			keepsExpiry, remainder, "by.TTL = in.defaultTTL", "by.TTL = 0"),
		site{"./internal/reap", "TestEndedValueLeavesItsItems"}.plant("value TTL: an ended value waits for the items",
			"expired data leaves the disk", reap, "it.sparesItems = ok &&", "it.sparesItems = false &&"),
		site{"./internal/reap", "TestIncrementsEndWithTheirValue"}.plant("value TTL: a counter is collected in one round", staysExpired,
			reap, "p.Cut = max(p.Cut, keepRecord)", ""),
		bulk.plant("value TTL: a copy writes a TTL without the expiry of the items", keepsExpiry,
			"coordinator/wholekey/compare.go", "case hasTwoExpiries:", "case false:"),
	}
}
