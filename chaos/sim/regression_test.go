package sim

import (
	"testing"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/dev/trials"
)

// TestRegressionSeeds reruns the simulation with seeds that have exposed a bug. Each seed is listed with
// the bug that it found. The seeds in the first table run with random faults only, without scripted
// scenarios. A seed stops guarding against its bug if a change to the simulation makes it generate other
// operations, faults or message delays.
func TestRegressionSeeds(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for _, tt := range []struct {
		seed uint64
		why  string
	}{
		{1795313776046340, "node/peer: a duplicate of a forwarded write was applied after the write was reported as not applied"},
		{1795314811027974, "coordinator: a fast clock made all replicas forget the attempts of a write"},
		{1795316272221356, "coordinator: a late attempt of an If-Match write replaced a later delete"},
		{1795321321023659, "coordinator: a token's floor that only a fallback node held was treated as garbage-collected"},
		{1795325862009962, "recovery: after a restart, a node forgot that a partly rewritten record had been lost"},
		{1795327029000717, "node/storage: a key with both a record and a hint on one node could not be quarantined"},
		{500414, "node/replica: a wiped replica served n=1 reads before it had merged the writes with a larger n"},
		{9494, "coordinator: a late attempt of an overwrite replaced writes made after its acknowledgement"},
		{18517, "coordinator: a late attempt of an If-None-Match write replaced a later delete"},
		{4351, "coordinator: a request with less than 4 ns left looked for fallback nodes in an endless loop"},
		{3941, "node/storage: after the clock went back, a full disk was not checked for free space again"},
		{1491, "coordinator: after one attempt of a write was replaced, the other reappeared permanently"},
		{76, "coordinator: a slow disk and the routing timed out at the same instant, which gave two traces"},
		{1795315909067471, "sim: an overwrite replaced a write that began less than a millisecond after it"},
		{1795323685028295, "sim: the final check read the disks during a round of garbage collection"},
		{569, "sim: a crash after a failed sync lost async writes, which is allowed"},
		{10617, "sim: a slow commit returned its error after the faults had ended"},
		{23282, "sim: the only disk that linked two attempts of one write was wiped"},
	} {
		if r := Run(t, tt.seed, plan.Config{Scenes: []plan.Scene{}}); r.Failed() {
			t.Errorf("%s\n%s", tt.why, Explain(t, r))
		}
	}
	for _, tt := range []struct {
		seed   uint64
		scenes []plan.Scene
		why    string
	}{
		{1795345725009255, nil, "sim: a node resolved a quarantined record while the operator discarded it"},
		{7000439, nil, "recovery: a member that had just been wiped vouched for another member"},
		{1105, nil, "sim: a fallback node handed a write to its only replica, which was then wiped"},
		{700316, nil, "node: a quarantined record could not be restored if its n exceeded the key's current replicas"},
		{1795346948000325, nil, "kv: a write ID was forgotten, so a delete replaced only one of the write's three attempts"},
		{600135, nil, "membership: a node stopped accepting layouts after its disk was full, which blocked a change"},
		{806366, nil, "cleanup: a node left with the last copy of writes that it had owned two layouts earlier"},
		{802614, nil, "sim: a leaving member had a quarantined record, which needs an operator"},
		{803446, nil, "sim: a removed member restarted and learned of its removal, and the only other node that knew was wiped"},
		{804139, nil, "sim: the connections of a removed node were not closed"},
		{809595, nil, "sim: a node was wiped after it had removed all others"},
		{701188, nil, "node/storage: a write treated a key hidden by corruption as new, and a stale read quorum then counted it"},
		{1005391, nil, "reap: only a wiped member knew of a round, so its number was reused and a backup undid deletes"},
		{2001471, nil, "sim: one of the three replicas of a w=2 write left, and the other two were rolled back"},
		{3001771, nil, "quarantine: the receipt of an increment waited for an operator, who could not resolve it"},
		{20047, []plan.Scene{plan.SceneFolded}, "sim: three disks were rolled back, one undetectably, after a vector clock was compacted"},
	} {
		if r := Run(t, tt.seed, plan.Config{Scenes: tt.scenes}); r.Failed() {
			t.Errorf("%s\n%s", tt.why, Explain(t, r))
		}
	}
}

// TestWatchedRegressionSeeds is like [TestRegressionSeeds], for seeds that were found with a watcher running.
func TestWatchedRegressionSeeds(t *testing.T) {
	trials.SkipUnlessSlow(t)
	// These plans expose their bugs only with the message delays of a later seed, which is this far from their own.
	delayOffsets := map[uint64]uint64{9002874: 21, 1798428534003166: 1, 1798513159001663: 2, 1798531862018414: 7}
	for seed, why := range map[uint64]string{
		9002874:          "read: replies from before and after a garbage collection showed a value beside its replacement",
		12001905:         "sim: a query showed both attempts at an increment while the node with the first receipt was down",
		1798417228001462: "sim: a rollback was detected late, so the only copy of a newer write waited in quarantine",
		1798420650000099: "sim: the only node that knew of a replaced data directory was wiped",
		1798421873000014: "watch: a scan skipped a damaged record, and its repair was dropped as a duplicate",
		1798428534003166: "sim: the newest value of a linearizable counter was restored from quarantine, as a plain value",
		1798439571000034: "storage: records that a replaced disk received before its first watcher were numbered below the old disk's",
		1798449571000000: "coordinator: after a garbage collection, a monotonic read needed a quorum of all six nodes",
		1798450536002972: "sim: the watcher received an old value from the side of a partition that the other side had removed",
		1798500510004990: "reap: the cluster's time stepped back during a cycle, and the next cycle waited until it had caught up",
		1798513159001663: "rebalance: the surviving side of a partition waited forever for the removed side's proposal",
		1798513159002607: "sim: a query showed both attempts at an increment before their receipts had met",
		1798513159003600: "coordinator: a change of the layout made a request forget that a slow home had executed it",
		1798515115001659: "core: a node with a rolled-back disk withdrew a proposal that had become the only layout",
		1798531504502743: "sim: a tombstone lifetime of zero selected the default of a day",
		1798531862018414: "watch: a change counted as delivered, although the node that reported it first had lost it",
		1798543405005048: "sim: a wiped node accepted a process on a replaced data directory, so the replacement had to exit",
		1798543405011490: "sim: the operator destroyed the last member, while its successor was only in a proposed layout",
		1798555579001694: "membership: only a new node knew of a withdrawn proposal, so it could never merge the members' view",
		1798555579001737: "watch: all disks were lost, and the new sequence numbers were below the watcher's cursor",
		1798691265004738: "sim: the final check overlooked a fallback record for a member that had just been removed",
		1798706471005866: "sim: wrong clocks were the majority after a removal, so a tombstone was collected without aging",
		1798718433016871: "sim: one copy of a write was wiped, and the other was on a removed node that had not exited yet",
		1798718433018356: "sim: only the losing side of a partition knew of a removal, and the operator did not repeat it",
		1798806608013515: "watch: a collected key was written again with a smaller n, and its read failed forever",
		1799083650500995: "rebalance: only the leader passed on a withdrawal, which does not count from an absent member",
		1799086564000566: "home: one replica knew a newer term, and refused forever the read of all replicas that receipts need",
		1799097447500953: "rebalance: the removal of the only node that was to stay was refused with a remedy that could not work",
		1799136655007420: "recovery: a node that had only dropped a record took no checkpoint, so its rollback undid a delete",
		1799136655506372: "sim: a vector clock was compacted, and a disk rolled back, before the next checkpoint",
	} {
		p := plan.Draw(seed, plan.Config{Watched: true})
		p.Seed += delayOffsets[seed]
		if r := Execute(t, p); r.Failed() {
			t.Errorf("plan of seed %d: %s\n%s", seed, why, Explain(t, r))
		}
	}
}

// TestMixedRegressionSeeds is like [TestRegressionSeeds], for mixed plans.
func TestMixedRegressionSeeds(t *testing.T) {
	trials.SkipUnlessSlow(t)
	delayOffsets := map[uint64]uint64{7223: 57} // see TestWatchedRegressionSeeds
	for seed, why := range map[uint64]string{
		31:       "read: a context that covered a collected write needed a node that garbage collection had left out",
		36:       "write: a last-write-wins delete went on without its read quorum, and deleted nothing",
		43:       "write: a session's delete left a value that the session had seen",
		115:      "watch: a watcher kept a key whose replicas had left after its delete was collected",
		199:      "sim: a watcher stayed at a node that had left, because no gossip told the node to exit",
		376:      "read: a replica that had missed the extension of a TTL told a session that the key had expired",
		545:      "read: a context from between the two phases of a garbage collection stayed stale",
		1469:     "read: a query ignored the TTL of a value that was written after an unconfirmed expiry",
		7223:     "watch: an expiry replaced the tombstone of a concurrent delete, so the delete had no event",
		12002799: "sim: after a node had left, the third watcher found no node of its own",
		9004522:  "sim: under last write wins, an expired value hid another until it was deleted with a context",
		101519:   "watch: a scan passed the first report of a collected delete, and the other reports counted as duplicates",

		1798804884004643: "sim: the checker expected a node to leave although it held a sloppy write for the member that was down",
		1798806608006675: "watch: a former home's uncommitted write counted as delivered, and took effect later",
		1799081370000313: "watch: one replica's history raised doubts about another partition, whose replica was never asked",
	} {
		p := plan.DrawMixed(seed)
		p.Seed += delayOffsets[seed]
		if r := Execute(t, p); r.Failed() {
			t.Errorf("mixed plan of seed %d: %s\n%s", seed, why, Explain(t, r))
		}
	}
}

// TestContendedRegressionSeeds is like [TestRegressionSeeds], for contended plans. It also checks that the checker of refusals
// applies to most of their requests, even under faults.
func TestContendedRegressionSeeds(t *testing.T) {
	var faulty Share
	for seed, why := range map[uint64]string{
		1:   "write: counters and collections refused sloppy quorums",
		6:   "write: a change to a counter or collection with w=1 needed a majority",
		11:  "kv: a retry from a fast clock made a busy key refuse the first attempts of other clients",
		16:  "write: with a slow client clock, an overwrite with w=2 needed all three replicas",
		24:  "write: with a slow client clock, the retried removal of a hash field removed nothing",
		32:  "write: with a slow client clock, a delete without an attempt number deleted nothing",
		159: "write: two acknowledged overwrites replaced each other, and left the key empty",

		1799086836509411: "write: with a fast client clock, a late first attempt at a delete with w=1 removed a later write",
		1799093685000687: "write: a late first attempt at the removal of a field with w=1 removed a later value",
		1799095042706413: "write: a removal with w=1 timed out when a replica fell silent between its two reads",
		1799095697707868: "write: a delayed forward of a sloppy delete removed a write that followed a fallback node's acknowledgment",
		1799136655508119: "write: a first attempt at a delete with w=1 was as late as its clock was fast, and removed a later write",
	} {
		r := Execute(t, plan.DrawContended(seed))
		if r.Failed() {
			t.Errorf("contended plan of seed %d: %s\n%s", seed, why, Explain(t, r))
		}
		faulty.add(r.Coverage.Faulty)
	}
	if faulty.percent() < 50 {
		t.Errorf("only %d of %d attempts under faults had to succeed, want at least half", faulty.Required, faulty.Attempts)
	}
}

// TestDeviceRegressionSeeds is like [TestRegressionSeeds], for seeds that need all the options that [TestSim] draws.
func TestDeviceRegressionSeeds(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for seed, why := range map[uint64]string{
		20270105965:    "sim: a checkpoint whose sync had failed was found at the next start, and then lost in a power cut",
		20270107371:    "write: a coordinator with a broken disk could not resend its records, and no other replica was asked",
		20270108038:    "sim: a write replaced only the winner of two concurrent overwrites, so the hidden value returned",
		20270108102808: "sim: a delete left a concurrent increment, and so kept the key's expiry",
		20270109081:    "rebalance: only a leaving node had survived, and neither a removal nor a cancel was accepted",
	} {
		for _, p := range drawFromFlags(t, seed) {
			if r := Execute(t, p); r.Failed() {
				t.Errorf("seed %d: %s\n%s", seed, why, Explain(t, r))
			}
		}
	}
}
