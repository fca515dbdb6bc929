package sim

import (
	"testing"

	"github.com/starling-kv/starling/internal/sim/plan"
)

// TestRegressionSeeds runs seeds that have exposed a bug, each listed with that bug. The first group runs
// without scenes. A seed guards against its bug only as long as it draws the same plan and the same message
// delays.
func TestRegressionSeeds(t *testing.T) {
	for _, tt := range []struct {
		seed uint64
		why  string
	}{
		{1795313776046340, "node/peer: a copy of a write that was handed on, refused and reported as not applied was applied"},
		{1795314811027974, "coordinator: a clock that was ahead made all replicas forget the attempts of a write"},
		{1795316272221356, "coordinator: a late attempt of a write under If-Match replaced a later delete"},
		{1795321321023659, "coordinator: a floor was taken for reaped that only a stand-in held"},
		{1795325862009962, "standing: a restart forgot that a record was lost once a part of it had taken its place"},
		{1795327029000717, "node/storage: a key of which an owner had a record and a hint could not be put into quarantine"},
		{500414, "node/replica: an emptied owner counted for reads of n=1 before it had merged what was written wider"},
		{9494, "coordinator: a late attempt of an overwrite replaced what was written since it was acknowledged"},
		{18517, "coordinator: a late attempt of a write that asked for no value replaced a later delete"},
		{4351, "coordinator: a request with under 4 ns left woke up for ever to look for stand-ins"},
		{3941, "node/storage: after a clock went back a disk that had been full was not looked at again"},
		{1491, "coordinator: one attempt of a write replaced, the other showed again for good"},
		{76, "coordinator: a slow disk and the routing lost patience at one moment: two histories"},
		{1795315909067471, "sim: an overwrite and a write that came within a millisecond of it"},
		{1795323685028295, "sim: the judge read while a round of reaping was being applied"},
		{569, "sim: what a failed sync was for is gone after a crash, and was never promised if it was not waited for"},
		{10617, "sim: a slow commit brought its error after the faults had ended"},
		{23282, "sim: the disk that knew of two attempts of one write was wiped"},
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
		{1795345725009255, nil, "sim: a node judged a record in quarantine while a person discarded it"},
		{7000439, nil, "standing: a member that had just been emptied vouched for another one"},
		{1105, nil, "sim: a stand-in passed a write on to its only owner, which was wiped"},
		{700316, nil, "node: a record could not be restored from quarantine that had asked for more owners than its key has now"},
		{1795346948000325, nil, "kv: the id of a write was forgotten, and of its three attempts a delete replaced the one that it had seen"},
		{600135, nil, "membership: a node whose disk had been full learnt no layout any more, and a change waited for it"},
		{806366, nil, "handover: a node left with the last copy of writes that it had owned before the change that came before"},
		{802614, nil, "sim: who was leaving had a record in quarantine, which waits for a person"},
		{803446, nil, "sim: a member that was removed and started again heard of it, and the only other one that knew was wiped"},
		{804139, nil, "sim: the connections of a node that was removed did not end"},
		{809595, nil, "sim: a node had removed all others, and was wiped"},
		{701188, nil, "node/storage: a write took a key that the disk hid for a new one, and a read by who had missed it counted"},
		{1005391, nil, "reap: a wiped member alone knew of a round, its number was given again, and a backup brought back deletes"},
		{2001471, nil, "sim: of three owners of a write with w=2 one left, and the disks of the others were set back"},
		{3001771, nil, "quarantine: the receipt of an increment waited for a person, who could do nothing with it"},
		{20047, []plan.Scene{plan.SceneFolded}, "sim: three disks were set back, one of them unnoticed, and a clock had been folded"},
	} {
		if r := Run(t, tt.seed, plan.Config{Scenes: tt.scenes}); r.Failed() {
			t.Errorf("%s\n%s", tt.why, Explain(t, r))
		}
	}
}
