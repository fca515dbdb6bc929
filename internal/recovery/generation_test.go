package recovery

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
)

// announceTo delivers an announcement from one Tracker to another, with the sender's current generation.
func announceTo(t *testing.T, to, from *Tracker) (AnnounceReply, error) {
	t.Helper()
	return to.HandleAnnouncement(Announcement{From: from.config.Self, History: from.currentHistory(), Generation: from.Generation()})
}

// replaceDirectory starts node 1 on the empty disk d, and announces the node to the Trackers in others. The
// node learns its old restart counter from their replies, and continues with a higher value.
func replaceDirectory(t *testing.T, d *disk, nonce uint64, others ...*Tracker) *Tracker {
	t.Helper()
	l := openTracker(t, d, 1, viewOf(t, upTo(3)), nonce, "")
	noError(t, l.ReplaceDirectory())
	if l.Generation() != PendingGeneration {
		t.Fatalf("a replacement directory has generation %d", l.Generation())
	}
	for _, o := range others {
		known, err := announceTo(t, o, l)
		noError(t, err)
		if known.Stored {
			continue
		}
		noError(t, l.recordRollback())
		d.raiseStarts(known.Remembered.Start.Number + 1)
		noError(t, l.resumeAfterRollback(known.Remembered, d.starts()))
		if known, err = announceTo(t, o, l); err != nil || !known.Stored {
			t.Fatalf("%+v, %v", known, err)
		}
	}
	noError(t, l.setRegistered(true))
	return l
}

// TestReplacedForEver replaces a node's data directory twice. Members must accept only the latest directory,
// even after they all restart. They must also reject a backup of a replaced directory.
func TestReplacedForEver(t *testing.T) {
	view := viewOf(t, upTo(3))
	disks := []*disk{newDisk(), newDisk(), newDisk()} // the successive data directories of node 1
	memory := []*disk{newDisk(), newDisk()}           // the disks of nodes 2 and 3
	others := []*Tracker{openTracker(t, memory[0], 2, view, 21, ""), openTracker(t, memory[1], 3, view, 31, "")}

	first := openTracker(t, disks[0], 1, view, 11, "")
	if _, err := announceTo(t, others[0], first); err != nil || first.Generation() != 0 {
		t.Fatalf("the first directory: generation %d, %v", first.Generation(), err)
	}
	second := replaceDirectory(t, disks[1], 12, others[0]) // only node 2 learns of this replacement
	backup := disks[1].clone()
	third := replaceDirectory(t, disks[2], 13, others...)
	if second.Generation() <= 0 || third.Generation() <= second.Generation() || third.Generation() >= PendingGeneration {
		t.Fatalf("generations 0, %d, %d", second.Generation(), third.Generation())
	}
	for _, start := range []string{"in the same start", "after all have started again"} {
		for i, d := range disks {
			again := openTracker(t, d, 1, view, 50+uint64(i), "")
			for _, o := range others {
				_, err := announceTo(t, o, again)
				if replaced := i < 2; errors.Is(err, ErrReplaced) != replaced || o.IsReplaced(1, again.Generation()) != replaced {
					t.Errorf("%s, directory %d announced to node %v: %v", start, i, o.config.Self, err)
				}
			}
		}
		others = []*Tracker{openTracker(t, memory[0], 2, view, 22, ""), openTracker(t, memory[1], 3, view, 32, "")}
	}

	third = openTracker(t, disks[2], 1, view, 60, "")
	noError(t, third.setRegistered(true))
	restored := openTracker(t, disks[2].clone(), 1, view, 61, "")
	if _, err := announceTo(t, others[0], restored); err != nil {
		t.Errorf("a backup of the last directory: %v", err)
	}
	if _, err := announceTo(t, others[0], openTracker(t, backup, 1, view, 62, "")); !errors.Is(err, ErrReplaced) {
		t.Errorf("a backup of the one before: %v", err)
	}
}

// TestGenerationIsDurableFirst lets node 1 announce a new data directory to node 2. Node 2 must not
// acknowledge the announcement until it has saved the directory's [Generation] to disk.
func TestGenerationIsDurableFirst(t *testing.T) {
	view := viewOf(t, upTo(2))
	l, d := openTracker(t, newDisk(), 1, view, 1, ""), newDisk()
	noError(t, l.ReplaceDirectory())
	o := openTracker(t, d, 2, view, 2, "")
	d.failUpdates(prefixGenerations)
	if known, err := announceTo(t, o, l); err == nil || known.Stored {
		t.Fatalf("stored without the generation: %+v", known)
	}
	d.failUpdates("")
	if known, err := announceTo(t, o, l); err != nil || !known.Stored || !o.IsReplaced(1, 0) {
		t.Fatalf("second announcement: %+v, %v", known, err)
	}
}

// startRival starts a second process for node 1, on a copy of its disk. The variadic argument lists the
// members that keep talking to the original process. All other members talk only to the new process.
func startRival(t *testing.T, c *cluster, first ...kv.NodeID) (one, two *machine) {
	t.Helper()
	one = c.nodes[1]
	two = &machine{id: 1, disk: one.disk.clone(), starts: 100}
	two.onRollback = two.raiseStarts
	c.mu.Lock()
	c.accepts = make(map[kv.NodeID]*machine)
	for _, id := range upTo(len(c.nodes))[1:] {
		c.accepts[id] = two
	}
	for _, id := range first {
		c.accepts[id] = one
	}
	c.mu.Unlock()
	c.startOne(two)
	return one, two
}

// TestTheLaterProcessExits checks that a second process with the same node ID exits, and that the running
// process is unaffected.
func TestTheLaterProcessExits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		defer c.stop()
		c.start(1, 2, 3)
		time.Sleep(soon)
		one, two := startRival(t, c, 2, 3)
		defer func() { two.stop() }()
		time.Sleep(rivalTimeout - time.Second)
		if two.quits.Load() != 0 {
			t.Error("the second process exited before rivalTimeout")
		}
		time.Sleep(time.Second + 2*maxRetryDelay)
		if two.quits.Load() == 0 || two.up.Load().Registered() || two.rollbacks.Load() != 0 {
			t.Errorf("the second process: quits=%d registered=%v rollbacks=%d",
				two.quits.Load(), two.up.Load().Registered(), two.rollbacks.Load())
		}
		if one.quits.Load() != 0 || !one.up.Load().Registered() {
			t.Error("the first process did not stay")
		}
	})
}

// TestOneOfTwoStays runs two processes with the same node ID, each connected to different members, as after a
// network partition. The process with a quorum must keep running, and the other must exit.
func TestOneOfTwoStays(t *testing.T) {
	for _, witness := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t, 3)
			defer c.stop()
			c.start(1, 2, 3)
			time.Sleep(soon)
			first := kv.NodeID(2) // node 2 is the tie-breaker for node ID 1, so the process that it talks to has the quorum
			if !witness {
				first = 3
			}
			one, two := startRival(t, c, first)
			defer func() { two.stop() }()
			time.Sleep(rivalTimeout + 4*maxRetryDelay)
			if (one.quits.Load() == 0) != witness || (two.quits.Load() == 0) == witness {
				t.Errorf("the first has the witness: %v; exits: %d and %d", witness, one.quits.Load(), two.quits.Load())
			}
		})
	}
}
