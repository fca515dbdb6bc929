package main

// broadcastBugs lists bugs in the routing of pub/sub messages and checkpoints.
func broadcastBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a failed revocation counts as done", breaks: "a message reaches every acknowledged subscription",
			pkg: "./internal/pubsub", test: "TestNoSubscriberIsSkipped",
			file: "internal/pubsub/subscriptions.go",
			old:  "<-ctx.Done()",
			new:  "cancel()",
		},
		{
			name: "a promise overtakes its revocation", breaks: "a message reaches every acknowledged subscription",
			pkg: "./internal/pubsub", test: "TestNoSubscriberIsSkipped",
			file: "internal/pubsub/routes.go",
			old:  "*p = promise{",
			new:  "r.byNode[node] = &promise{",
		},
		{
			name: "a promise outlives its process", breaks: "a message reaches every acknowledged subscription",
			pkg: "./chaos/sim", test: "TestHandshakeEndsAPromise",
			file: "node/core/releases.go",
			old:  "c.pubsub.routes.Revoke(h.Node)",
			new:  "",
		},
		{
			name: "a relay vouches for members that it missed", breaks: "every member can detect a rollback",
			pkg: "./internal/recovery", test: "TestRelayHidesNoRollback",
			file: "internal/recovery/checkpoints.go",
			old:  "range a.storedBy",
			new:  "range an.ids",
		},
		{
			name: "a relayed checkpoint replaces any position", breaks: "a member keeps the evidence of a rollback",
			pkg: "./internal/recovery", test: "TestRelayedCheckpointErasesNoEvidence",
			file: "internal/recovery/relay.go",
			old:  "!all[i].Position.continues(remembered)",
			new:  "remembered == (Position{})",
		},
	}
}

// trimBugs lists bugs in the removal of finished actors from busy records.
func trimBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a trim ignores copies that differ", breaks: "a replaced value stays replaced",
			pkg: "./internal/reap", test: "TestBusyRecords",
			file: "internal/reap/trim.go",
			old:  "return !t.matches(it.Key, r) || (",
			new:  "return (",
		},
		{
			name: "a trim takes an actor that is in use", breaks: "every increment counts once",
			pkg: "./internal/reap", test: "TestMemberObjectsToTrims",
			file: "internal/reap/trim.go",
			old:  "r.Mine.Session == e.Session()",
			new:  "false",
		},
		{
			name: "a trim ignores receipts", breaks: "every increment counts once",
			pkg: "./internal/reap", test: "TestMemberObjectsToTrims",
			file: "internal/reap/trim.go",
			old:  " || e.mayHaveReceipt(it.Key, t)",
			new:  "",
		},
		{
			name: "a trim is applied after a later round", breaks: "every increment counts once",
			pkg: "./internal/reap", test: "TestLateApplyCombinesNoTotals",
			file: "internal/reap/member.go",
			old:  "number > req.Number && it.combinesTotals()",
			new:  "false",
		},
		{
			name: "a replica keeps released clock entries", breaks: "a busy key stays small",
			pkg: "./chaos/sim", test: "TestBusyKeysStaySmall",
			file: "kv/reap.go",
			old:  "return state.Released && ",
			new:  "return false && ",
		},
	}
}
