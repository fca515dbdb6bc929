package sim

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/node/core"
)

// forgetReplacement replaces the data directory of the first of two members, stops that member, and wipes the second one. It
// returns the first.
func (d director) forgetReplacement() *machine {
	d.t.Helper()
	node := d.w.machines[0]
	d.loseDisk(node, plan.ReplaceDisk)
	d.runUntil("the replacement has caught up", node.isInSync)
	node.crash(loseNothing, true)
	d.loseDisk(d.w.machines[1], plan.Wipe)
	return node
}

// A member loses its disk, and so forgets that another node's data directory was replaced. A process on the old directory
// connects to it first. That process must give way when the replacement connects.
func TestForgottenReplacementPrevails(t *testing.T) {
	directScene(t, 2, core.RepairOptions{}, func(t *testing.T, w *world, d director) {
		t.Helper()
		node := d.forgetReplacement()
		old := node.replaced
		w.restartMachine(old)
		d.runUntil("the old directory is accepted", old.process.IsAdmitted)

		w.restartMachine(node)
		w.wait(time.Minute)
		if old.process != nil {
			t.Error("the process on the replaced directory is still running")
		}
		if !node.isInSync() {
			t.Error("the replacement does not serve as a member")
		}
	})
}

// A second process is started by mistake, with an empty directory and the ID of a running member. The member must stay.
func TestEmptyDirectoryDisplacesNoRunningMember(t *testing.T) {
	directScene(t, 3, core.RepairOptions{}, func(t *testing.T, w *world, d director) {
		t.Helper()
		member, second := w.machines[0], newMachine(w, 0)
		w.wait(time.Second)
		second.name, second.starts, second.newDirectory = "second", 1000, true
		w.restartMachine(second)
		defer second.crash(loseNothing, true)
		if w.wait(time.Minute); second.process != nil || !member.isInSync() {
			t.Fatal("the second process has displaced the member")
		}
		d.overwriteKey(member, w.key(0), "value")
	})
}

// While the replacement is down and no member remembers it, nothing can tell that the old directory was replaced. The
// identity checker must accept that.
func TestUndetectableReplacementIsNoViolation(t *testing.T) {
	directScene(t, 2, core.RepairOptions{}, func(_ *testing.T, w *world, d director) {
		node := d.forgetReplacement()
		w.startReplaced(node)
		d.runUntil("the old directory is accepted", node.replaced.process.IsAdmitted)
		w.wait(time.Second)
	})
}
