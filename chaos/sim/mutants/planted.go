package main

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
)

// plantedBug is a deliberate bug, written as a small edit of the production code. The edit is applied in a build
// overlay, so the production code contains no hooks for it.
type plantedBug struct {
	name   string
	breaks string // the guarantee that the bug violates
	file   string // relative to the module's root
	old    string // the text to replace, which must occur exactly once
	new    string
	and    []edit // further edits that the bug needs
	// scene names the scripted fault scenario that exposes the bug. About half of the simulation's runs play
	// a scenario. If scene is empty, each of those runs picks one at random.
	scene string
	// watched is true if the simulation needs a client that watches for changes in order to catch this bug.
	// Such a client is left out by default, because its reads trigger read repair, which can hide a bug.
	watched bool

	// pkg and test name a test that catches the bug. They are set only for bugs that random runs of the
	// simulation rarely hit.
	pkg, test string
}

// edit is one text replacement in a file.
type edit struct{ file, old, new string }

// apply returns the edited contents of the files that the bug changes, by path. root is the module's root.
func (p plantedBug) apply(root string) (map[string][]byte, error) {
	edited := make(map[string][]byte)
	for _, e := range append([]edit{{p.file, p.old, p.new}}, p.and...) {
		source, changed := edited[e.file]
		if !changed {
			var err error
			if source, err = os.ReadFile(filepath.Join(root, e.file)); err != nil {
				return nil, err
			}
		}
		if n := bytes.Count(source, []byte(e.old)); n != 1 {
			return nil, fmt.Errorf("the edit of %s applies %d times, not once: bring it up to date", e.file, n)
		}
		edited[e.file] = bytes.Replace(source, []byte(e.old), []byte(e.new), 1)
	}
	return edited, nil
}

// bugs returns all planted bugs. They are mistakes that other systems have made, or rules of the design left
// out.
func bugs() []plantedBug {
	return slices.Concat(
		absenceBugs(), sessionTokenBugs(), sessionReadBugs(), sessionMarkBugs(), falseExpiryBugs(), formerRoleBugs(), recoveringRoleBugs(),
		disasterBugs(), clientRetryBugs(), uniqueBugs(),
		requestBugs(), replacementBugs(), retryBugs(), homeBugs(), groupLogBugs(), switchBugs(), replyBugs(), repairBugs(), layoutBugs(),
		logProofBugs(), groupedGetBugs(), copyBugs(),
		matchBugs(), batchBugs(), transitionBugs(), lostVoteBugs(), rebuildBugs(),
		overwriteBugs(), largeValueBugs(), availabilityBugs(), markerBugs(),
		cycleBugs(), pinBugs(), counterBugs(), hidingBugs(), loneWriteBugs(), decisionBugs(), hedgingBugs(),
		earlyIDBugs(), ledgerBugs(), erasureBugs(),
		operationBugs(),
		spaceBugs(), quotaBugs(), linkSetupBugs(),
		slotBugs(), slowReplicaBugs(),
		trackingBugs(),
		watchBugs(), outageBugs(), estimateBugs(), stepBugs(), commandOrderBugs(), renewalBugs(), resizeBugs(), releaseBugs(), regionBugs(),
		pledgeBugs(), unconfirmedExpiryBugs(), remainderBugs(), collectionRaceBugs(), scheduleBugs(),
		smallNBugs(), segmentBugs(), restorePointBugs(), repositoryBugs(), standbyBugs(), linkBugs(), undoBugs(),
		valueTTLBugs(), queryBugs(),
		broadcastBugs(), trimBugs(), budgetBugs(),
	)
}

// requestBugs lists bugs in how reads and writes are served.
func requestBugs() []plantedBug {
	return []plantedBug{
		{
			name: "the merge keeps only the last write", breaks: "concurrent writes are both kept",
			file: "vclock/set.go",
			old:  "	return Set[V]{Clock: s.Clock.Merge(t.Clock), Live: mergeLive(s, t)}",
			new:  "	live := mergeLive(s, t)\n	return Set[V]{Clock: s.Clock.Merge(t.Clock), Live: live[max(0, len(live)-1):]}",
		},
		{
			name: "an increment adds to a sibling of the counter", breaks: "a value written concurrently with a counter stays its sibling",
			file: "kv/counter.go", scene: "counted",
			old: "	at, counts := r.findBaseValue(0)\n	if !counts {\n",
			new: "	at, counts := r.findBaseValue(0)\n	if counts = false; !counts {\n",
		},
		{
			name: "an actor is reused after a restart", breaks: "a dot identifies one value",
			file: "kv/record.go",
			old:  "out.Mine.Actor == 0 || out.Mine.Session != session {\n		out.Mine = Mine{Actor: mint(), Session: session}",
			new:  "out.Mine.Actor == 0 || out.Mine.Session != session {\n		out.Mine = Mine{Actor: 1 + vclock.Actor(mint()%3), Session: session}",
		},
		{
			name: "a node always uses the same actor", breaks: "a dot identifies one value, even after a disk is wiped",
			file: "kv/record.go",
			old:  "out.Mine = Mine{Actor: mint(), Session: session}",
			new:  "out.Mine = Mine{Actor: 7, Session: session}",
		},
		{
			name: "a write replicates only its new value", breaks: "a replica receives the coordinator's whole record",
			file: "coordinator/internal/write/assign.go",
			old:  "Encoded: kv.AppendRecord(nil, made.record)",
			new:  "Encoded: kv.AppendRecord(nil, func(r kv.Record) kv.Record { r.Set = r.Without(func(v kv.Version) bool { return v.Dot != made.dot }); return r }(made.record))",
		},
		{
			name: "a write is acknowledged before its sync", breaks: "an acknowledged write survives a power cut",
			file: "node/replica/replica.go",
			old:  "d == message.DurabilityDefault && r.sync {\n		return true, nil",
			new:  "d == message.DurabilityDefault && r.sync {\n		return false, nil",
		},
		{
			name: "a write is acknowledged although its commit failed", breaks: "w nodes hold an acknowledged write",
			file: "node/replica/write.go",
			old:  "	reply(clientError(err))",
			new:  "	reply(nil)",
		},
		{
			name: "a hint is not stored", breaks: "a write that counted toward a sloppy w is kept",
			file: "node/replica/write.go",
			old:  "		if err := s.mergeInTx(tx, p, s.req.Blobs, s.req.Epoch); err != nil {",
			new:  "		if p.slot.Target != 0 {\n			continue\n		}\n		if err := s.mergeInTx(tx, p, s.req.Blobs, s.req.Epoch); err != nil {",
		},
		{
			name: "the merge drops tombstones", breaks: "deleted data stays deleted",
			file: "kv/record.go",
			old:  "	out.IDs, out.IDFloor = mergeIDs(r, o)\n	out = out.dropMergedRetries(r, o)",
			new:  "	out.IDs, out.IDFloor = mergeIDs(r, o)\n	if len(out.Live) == 1 && out.Live[0].Value.Kind == KindTombstone {\n		return r\n	}\n	out = out.dropMergedRetries(r, o)",
		},
		{
			name: "a quorum is one reply short", breaks: "a request waits for r or w replicas",
			file: "coordinator/quorum/tally.go",
			old:  "		if yes < need {\n",
			new:  "		if yes < need-1 || len(t.Votes) == 0 {\n",
		},
		{
			name: "a batched read asks one replica", breaks: "each key of a batch is read from r replicas",
			file: "coordinator/internal/read/round.go",
			old:  "(buffer[:0], &p), p.RepliesNeeded(o.R)\n",
			new:  "(buffer[:0], &p), 1\n",
		},
		{
			name: "refusals count as acknowledgements", breaks: "w replicas hold an acknowledged write",
			file: "coordinator/quorum/tally.go",
			old:  "		t.setVote(Vote{Owner: owner, Reason: reason})",
			new:  "		t.setVote(Vote{Owner: owner, Yes: true, Reason: reason})",
		},
		{
			name: "a read asks one replica too few", breaks: "reads and writes overlap if r + w > n",
			file: "coordinator/internal/read/get.go",
			old:  "q, hasStale := rd.beginRead(&g), false",
			new:  "q, hasStale := rd.beginRead(&g), false; q.Need = quorum.Exactly(max(1, p.RepliesNeeded(q.Need)-1))",
		},
		{
			name: "reads use only the new n", breaks: "a bucket's n can change at any time", scene: "resized",
			file: "coordinator/internal/read/get.go",
			old:  "rd.getLeaderless(ctx, p, g)",
			new:  "rd.getLeaderless(ctx, quorum.NewPartitionPlan(p.View, p.Partition, p.N), g)",
		},
		{
			name: "writes use only the new n", breaks: "a node that still uses the old n reads the writes made with the new one", scene: "resized",
			file: "coordinator/internal/write/routing.go",
			old:  "ChooseReplicas(p.Key, p.Options)",
			new:  "ChooseReplicas(p.Key, message.Options{N: p.N})",
		},
		{
			name: "each_quorum ignores zones", breaks: "each_quorum is a majority in each zone",
			file: "coordinator/quorum/zones.go",
			old:  "	if !c.ByZone() {\n		return t\n",
			new:  "	if c.kind != countLocalQuorum {\n		return t\n",
		},
		{
			name: "a blind write replaces all siblings", breaks: "a write replaces only the values that its writer has seen",
			file: "vclock/set.go",
			old:  "return seen.Covers(x.Dot) })",
			new:  "return seen.Covers(x.Dot) || len(seen) == 0 })",
		},
		{
			name: "a write's token covers unseen siblings", breaks: "a token covers only the values that the client has seen",
			file: "coordinator/internal/write/assign.go",
			old:  "		return v.Value.Kind != kv.KindTombstone && !v.Value.Expired(now) && !a.isOwnVersion(v, dot) &&",
			new:  "		return false &&",
		},
		{
			name: "a retry counts as a new write", breaks: "a retry adds no sibling and restores no replaced value",
			file: "kv/record.go",
			old:  "	if i, ok := r.findID(id); ok {\n		return r.IDs[i].Dots\n	}\n	var dots []vclock.Dot\n",
			new:  "	var dots []vclock.Dot\n	if !id.IsZero() {\n		return dots\n	}\n",
		},
		{
			name: "vector clocks are pruned", breaks: "clocks are never pruned",
			file: "vclock/clock.go",
			old:  "	return append(append(out, c...), o...)",
			new:  "	out = append(append(out, c...), o...)\n	return out[max(0, len(out)-2):]",
		},
		{
			name: "a replica overwrites instead of merging", breaks: "a replica merges a write into its current record",
			file: "node/replica/write.go",
			old:  "	if incoming.Covers(old) {",
			new:  "	if true {",
		},
		{
			name: "a partly replicated write is reported as not applied", breaks: "the outcome of a failed write is reported correctly",
			file: "coordinator/internal/write/acks.go",
			old:  "	e.Outcome, e.W = kv.Unknown, rep.tally.Need()",
			new:  "	e.Outcome, e.W = kv.NotApplied, rep.tally.Need()",
		},
		{
			name: "reads ignore the client's token", breaks: "read-your-writes and monotonic reads",
			file: "coordinator/internal/read/get.go",
			old:  "if !found.Merged.Clock.Dominates(g.Floor) {",
			new:  "if false {",
		},
		{
			name: "a write drops its causal context", breaks: "a replaced value stays replaced",
			file: "vclock/set.go",
			old:  "	next.Clock = s.Clock.Merge(seen).With(d)",
			new:  "	next.Clock = s.Clock.With(d)",
		},
		{
			name: "a lost attempt withdraws a lock that another has won", breaks: "an exclusive write has one holder",
			pkg: "./chaos/sim", test: "TestRetriedLocksHaveOneHolder",
			file: "kv/exclusive.go",
			old:  "if claim && !r.Abandoned(id, v.Dot) {",
			new:  "if claim && false {",
		},
		{
			name: "an abandoned lock can still be won", breaks: "an exclusive write has one holder",
			pkg: "./kv", test: "TestClaimsOfAnExclusiveWrite",
			file: "kv/exclusive.go",
			old:  "case marker && m.Name == abandonField && id == own.Value.WriteID:",
			new:  "case marker && m.Name == abandonField && id == own.Value.WriteID && false:",
		},
		{
			name: "a retry leaves no claim on a lock", breaks: "an exclusive write has one holder",
			pkg: "./kv", test: "TestClaimsOfAnExclusiveWrite",
			file: "kv/exclusive.go",
			old:  "marker && of == id && m.Name == retryField",
			new:  "marker && of == id && m.Name == retryField && false",
		},
	}
}

// replacementBugs lists bugs in how a write replaces counters and expired data.
func replacementBugs() []plantedBug {
	const coordinator = "./coordinator"
	return []plantedBug{
		{
			name: "a removed increment returns with its receipt", breaks: "a retried increment counts once",
			pkg: "./kv", test: "TestRetriedIncrementStaysRemoved",
			file: "kv/receipt.go",
			old:  "r.Clock.Covers(i.Dot) && !r.countsIncrement(i.Dot)",
			new:  "r.Clock.Covers(i.Dot) && false",
		},
		{
			name: "a removed increment returns with its other attempt", breaks: "a retried increment counts once",
			pkg: "./kv", test: "TestRetriedIncrementStaysRemoved",
			file: "kv/notes.go",
			old:  "Void: r.Notes.twinsOf(gone)}",
			new:  "Void: nil}",
		},
		{
			name: "a write splits a sum of increments", breaks: "a counter shows only what clients wrote",
			pkg: coordinator, test: "TestWriteDoesNotSplitCounter",
			file: "kv/counter.go",
			old:  "t.count > 1 && (",
			new:  "t.count > 1 && false && (",
		},
		{
			name: "a write revives expired items", breaks: "expired data stays expired",
			pkg: coordinator, test: "TestWriteDoesNotReviveExpiredItems",
			file: "coordinator/internal/write/expiry.go",
			old:  "	if !base.HasUnrecordedExpiry(stamp) {",
			new:  "	if true {",
		},
		{
			name: "one replica decides that a key has expired", breaks: "a removed expiry removes nothing",
			pkg: coordinator, test: "TestWriteAtReplicaWithOutdatedExpiry",
			file: "coordinator/internal/write/expiry.go",
			old:  "	case a.W.IsLocal() || a.Sloppy: //",
			new:  "	case true:\n	case a.W.IsLocal() || a.Sloppy: //",
		},
		{
			name: "one zone decides that a key has expired", breaks: "a removed expiry removes nothing",
			pkg: coordinator, test: "TestWriteToExpiredKeyWithoutMajority",
			file: "coordinator/internal/write/expiry.go",
			old:  "case a.W.IsLocal() || a.Sloppy: //",
			new:  "case a.W.IsLocal():\n	case a.Sloppy: //",
		},
		{
			name: "a write drops an expiry that it cannot record", breaks: "expired data stays expired",
			pkg: coordinator, test: "TestWriteToExpiredKeyWithoutMajority",
			file: "coordinator/internal/write/assign.go",
			old:  "(!keepExpiry || v.Value.Kind != kv.KindEnd)",
			new:  "true",
		},
		{
			name: "an ETag makes a put replace an unseen expiry", breaks: "a renewed key does not expire early",
			pkg: "./client", test: "TestUpdateKeepsConcurrentRenewal",
			file: "coordinator/internal/write/assign.go",
			old:  "keepExpiry || a.missesExpiry(live)",
			new:  "keepExpiry || false",
		},
		{
			name: "increments outlive a collected initial value", breaks: "expired data stays expired",
			pkg: "./internal/reap", test: "TestExpiredCounterStaysExpired",
			file: "internal/reap/rules.go",
			old:  "l.counterExpiry = own.End()",
			new:  "l.counterExpiry = 0",
		},
		{
			name: "a value's TTL hides an unknown sibling", breaks: "concurrent writes are both kept",
			pkg: coordinator, test: "TestExpiredValueSparesItsSiblings",
			file: "coordinator/internal/write/expiry.go",
			old:  "!hidesNothing && !a.PreRead.MayHaveItems():",
			new:  "!hidesNothing && false:",
		},
		{
			name: "a value's TTL removes its siblings", breaks: "concurrent writes are both kept",
			pkg: coordinator, test: "TestExpiredValueSparesItsSiblings",
			file: "kv/op.go",
			old:  "	if by.Siblings && r.HasUnrecordedExpiry(by.Stamp)",
			new:  "	if false && r.HasUnrecordedExpiry(by.Stamp)",
		},
		{
			name: "a last-write-wins token covers an unseen value", breaks: "a token covers only the values that the client has seen",
			pkg: coordinator, test: "TestLastWriteWinsDeleteWithContext",
			file: "coordinator/internal/write/assign.go",
			old:  "		candidates = r.View(a.policy.IsLWW(), now).Values()\n",
			new:  "		candidates = nil\n",
		},
	}
}

// retryBugs lists bugs to plant in the handling of repeated removals and scripts.
func retryBugs() []plantedBug {
	const spares, onQuorum = "a delayed attempt spares later writes", "an acknowledged removal is on a quorum"
	const lateRetry = "TestRetryAfterItsFirstAttempt"
	const overtaken, partial = "TestFirstAttemptAfterItsRetry", "TestRemovalCompletesPartialRemoval"
	return []plantedBug{
		{
			name: "a retry that removes nothing leaves no id", breaks: spares,
			pkg: "./chaos/sim", test: overtaken,
			file: "kv/op.go",
			old:  "	if by.First.IsZero() {\n		if !by.KeepsID {\n",
			new:  "	if true {\n		if !by.KeepsID {\n",
		},
		{
			name: "a retried removal takes more than it has read", breaks: spares,
			pkg: "./chaos/sim", test: "TestDelayedRemovalSparesLaterItem",
			file: "coordinator/internal/write/removal.go",
			old:  "if !m.PreRead.HasReplyFrom(m.self) {",
			new:  "if true {",
		},
		{
			name: "a retried delete of a collection leaves no receipt", breaks: spares,
			pkg: "./chaos/sim", test: overtaken,
			file: "coordinator/remove.go",
			old:  "if m.WriteID.IsZero() {",
			new:  "if true {",
		},
		{
			name: "a home ignores that a delete is complete", breaks: spares,
			pkg: "./coordinator", test: "TestRetriedClearAtHome",
			file: "coordinator/internal/write/home.go",
			old:  "; isComplete {",
			new:  "; isComplete && false {",
		},
		{
			name: "the batches of a delete share an id", breaks: onQuorum,
			pkg: "./coordinator", test: "TestRetriedClearAtHome",
			file: "coordinator/remove.go",
			old:  "!s.isLeaderless && ops[0]",
			new:  "false && ops[0]",
		},
		{
			name: "a token names no write ids", breaks: "a retry brings nothing back",
			pkg: "./chaos/sim", test: "TestDeleteCoversRetryAtOtherReplicas",
			file: "coordinator/internal/read/result.go",
			old:  "len(*list) < limit &&",
			new:  "limit == 0 &&",
		},
		{
			name: "a token names only the newest write ids", breaks: "a retry brings nothing back",
			pkg: "./chaos/sim", test: "TestDeleteCoversRetryAtOtherReplicas",
			file: "coordinator/internal/read/result.go",
			old:  "if isLive {",
			new:  "if false {",
		},
		{
			name: "a retried expiry leaves no id", breaks: spares,
			pkg: "./chaos/sim", test: overtaken,
			file: "coordinator/internal/write/mutator.go",
			old:  "VerbExpire && m.tracksExpiry()",
			new:  "VerbExpire && m.tracksExpiry() && m.IsFirstAttempt",
		},
		{
			name: "the first attempt at an expiry leaves no id", breaks: spares,
			pkg: "./chaos/sim", test: lateRetry,
			file: "coordinator/internal/write/mutator.go",
			old:  "VerbExpire && m.tracksExpiry()",
			new:  "VerbExpire && m.tracksExpiry() && !m.IsFirstAttempt",
		},
		{
			name: "a removal of nothing succeeds while its retry is open", breaks: spares,
			pkg: "./chaos/sim", test: lateRetry,
			file: "coordinator/internal/write/routing.go",
			old:  "a.Err == nil && r.needsRecordedID(a)",
			new:  "false",
		},
		{
			name: "an expiry with a forgotten id applies to a newer value", breaks: spares,
			pkg: "./chaos/sim", test: "TestExpiryAfterItsIDIsForgotten",
			file: "coordinator/internal/write/retry.go",
			old:  "r.MayHaveForgottenRetry(m.WriteID, m.now.Time().Add(-m.ClockOffset))",
			new:  "false",
		},
		{
			name: "a retried expiry replaces a newer one", breaks: spares,
			pkg: "./kv", test: "TestLateExpiryKeepsNewerOne",
			file: "kv/expiry.go",
			old:  "KindEnd && !by.Late(v)",
			new:  "KindEnd",
		},
		{
			name: "a removal trusts one replica's tombstone", breaks: onQuorum,
			pkg: "./coordinator", test: partial,
			file: "coordinator/internal/write/mutator.go",
			old:  "in.PreRead == nil || !slices",
			new:  "true || !slices",
		},
		{
			name: "a delete of a collection skips partly removed items", breaks: onQuorum,
			pkg: "./coordinator", test: partial,
			file: "coordinator/remove.go",
			old:  "PartlyRemoved: s.isLeaderless",
			new:  "PartlyRemoved: false",
		},
	}
}
