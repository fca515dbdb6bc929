package main

// absenceBugs lists bugs in topology changes that go on without members that are down.
func absenceBugs() []plantedBug {
	const sim = "./chaos/sim"
	return []plantedBug{
		{
			name: "a placeholder moves up beside an absent member", breaks: "every record keeps its replicas",
			pkg: "./ring", test: "TestPlaceholderDisplacesNoReplica",
			file: "ring/absence.go",
			old:  ", max(o.N, o.MaxN))",
			new:  ", 0)",
		},
		{
			name: "an adoption waits for a record without replicas", breaks: "every topology change finishes",
			pkg: sim, test: "TestLeaverHoldsWriteOfRemovedReplica",
			file: "internal/rebalance/step.go",
			old:  " && (step == Retire || !s.restoresReplicas())",
			new:  "",
		},
		{
			name: "an absent member moves down a list", breaks: "an absent member stays a replica of its writes",
			pkg: sim, test: "TestAbsentMemberKeepsItsWrites",
			file: "ring/absence.go",
			old:  "\treturn pinned\n",
			new:  "\treturn pinned[:0]\n",
		},
		{
			name: "an absent member is pinned only for the default n", breaks: "an absent member stays a replica for every n",
			pkg: sim, test: "TestAbsentMemberKeepsItsWrites",
			file: "ring/absence.go",
			old:  "\treturn pinned\n",
			new:  "\tif before.findPosition(pinned[0]) >= o.N {\n\t\treturn nil\n\t}\n\treturn pinned\n",
		},
		{
			name: "an absent member moves up a list", breaks: "an absent member counts for no record that it lacks",
			pkg: sim, test: "TestAbsentMemberGainsNoRecords",
			file: "ring/absence.go",
			old:  "is < was && o.isInUse(is+1)",
			new:  "is < was && is < 0",
		},
		{
			name: "a larger n does not recall an absent member", breaks: "an absent member counts for no record that it lacks",
			pkg: sim, test: "TestAbsentMemberGainsNoRecords",
			file: "internal/rebalance/absence.go",
			old:  "max(outage.MaxN, int(status.MaxN))",
			new:  "0",
		},
		{
			name: "a removed node is replaced beside an absent one", breaks: "a read quorum sees every quorum write",
			pkg: sim, test: "TestAbsentBesideARemovedNode",
			file: "ring/absence.go",
			old:  "append(pinned, m.ID)",
			new:  "o.Absent",
		},
		{
			name: "a wiped source speaks for an absent member", breaks: "a read quorum sees every quorum write",
			pkg: sim, test: "TestAbsentBesideALostDisk",
			file: "antientropy/absence.go",
			old:  "slices.ContainsFunc(unmerged, ownership.isAbsent)",
			new:  "len(unmerged) < 0",
		},
		{
			name: "a new node knows nothing of an absent disk", breaks: "deleted data does not return with an old disk",
			pkg: sim, test: "TestAbsentMemberReturnsWithAnOldDisk",
			file: "node/core/admission.go",
			old:  "storeSightings(r.Value.Sightings)",
			new:  "storeSightings(nil)",
		},
		{
			name: "an absent member excuses all from sending reap numbers", breaks: "a new node rejects records from before a round",
			pkg: sim, test: "TestAbsentMemberReturnsWithAnOldDisk",
			file: "node/core/admission.go",
			old:  "proposed.IsAbsent(m.ID)",
			new:  "len(proposed.Absent()) > 0",
		},
		{
			name: "an absent member's start leaves with its witness", breaks: "every start quorum detects a rollback",
			pkg: sim, test: "TestAbsentMembersStartIsNotForgotten",
			file: "internal/rebalance/absence.go",
			old:  "2*know <= others",
			new:  "know > others",
		},
		{
			name: "nearly half of the members can be absent", breaks: "no node restarts under a retired layout",
			pkg: sim, test: "TestAbsentMembersAreAClearMinority",
			file: "ring/absence.go",
			old:  "2*(len(o.Absent)+1) <= len(members)",
			new:  "2*len(o.Absent) < len(members)",
		},
		{
			name: "an absent member's withdrawal counts", breaks: "no member returns to a retired layout",
			pkg: sim, test: "TestAbsentMemberWithdrawsNothing",
			file: "ring/withdrawal.go",
			old:  "l.IsAbsent(from)",
			new:  "l.IsAbsent(0)",
		},
		{
			name: "an absent member cancels the change", breaks: "a cancel that succeeds takes effect",
			pkg: sim, test: "TestAbsentMemberWithdrawsNothing",
			file: "node/core/absence.go",
			old:  "proposed.IsAbsent(c.id)",
			new:  "proposed.IsAbsent(0)",
		},
		{
			name: "an absent member is never balanced", breaks: "loads are even once all members are up",
			pkg: sim, test: "TestAbsentMemberKeepsItsWrites",
			file: "ring/placement.go",
			old:  "len(prev.absent) == 0",
			new:  "len(prev.absent) >= 0",
		},
		{
			name: "an absent member's zone outvotes it", breaks: "two local quorums of a zone overlap",
			pkg: "./ring", test: "TestOutageKeepsZoneMajorities",
			file: "ring/absence.go",
			old:  "matchZone(zone), slack)",
			new:  "matchAny, slack)",
		},
		{
			name: "an absent member's zone grows twice", breaks: "two local quorums of a zone overlap",
			pkg: "./ring", test: "TestZoneOfAnAbsentMemberGrowsOnce",
			file: "ring/absence.go",
			old:  "from.isStretched && slices",
			new:  "false && slices",
		},
		{
			name: "a removed node is pinned only for an n in use", breaks: "a read sees every write that it overlaps",
			pkg: sim, test: "TestAbsentBesideARemovedNodeWithAnUnusedN",
			file: "ring/absence.go",
			old:  "o.findFirstAbsent(before) < MaxOwners",
			new:  "o.isInUse(o.findFirstAbsent(before)+1)",
		},
	}
}
