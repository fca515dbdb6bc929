package recovery

import (
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// TestAnnouncedIsRemembered checks that the announcements that a member has received survive a restart of
// that member.
func TestAnnouncedIsRemembered(t *testing.T) {
	d, v := newDisk(), viewOf(t, upTo(2))
	l := openTracker(t, d, 1, v, 11, "")
	announced := func(h History, want AnnounceReply) {
		t.Helper()
		want.By = l.Start()
		if got, err := l.HandleAnnouncement(Announcement{From: 2, History: h}); err != nil || got != want {
			t.Errorf("replied %+v, %v; want %+v", got, err, want)
		}
	}
	announced(History{Recent: []Position{at(1, 21, 0)}}, AnnounceReply{Stored: true})
	announced(History{Base: at(1, 21, 3)}, AnnounceReply{Stored: true, Remembered: at(1, 21, 0)})
	l = openTracker(t, d, 1, v, 12, "")
	announced(History{Base: at(1, 21, 3)}, AnnounceReply{Stored: true, Remembered: at(1, 21, 3)})
	announced(History{Recent: []Position{at(1, 22, 0)}}, AnnounceReply{Remembered: at(1, 21, 3)})
	announced(History{Recent: []Position{at(1, 21, 3), at(2, 22, 0)}}, AnnounceReply{Stored: true, Remembered: at(1, 21, 3)})
}

// TestStartsDigest checks that two nodes compute the same digest of restart counts only after each has
// received the other's announcement.
func TestStartsDigest(t *testing.T) {
	v, ids := viewOf(t, upTo(2)), []kv.NodeID{1, 2}
	one, two := openTracker(t, newDisk(), 1, v, 11, ""), openTracker(t, newDisk(), 2, v, 21, "")
	tell := func(from kv.NodeID, l, to *Tracker) {
		t.Helper()
		if _, err := to.HandleAnnouncement(Announcement{From: from, History: l.currentHistory()}); err != nil {
			t.Error(err)
		}
	}
	tell(1, one, two)
	if one.StartsDigest(ids) == two.StartsDigest(ids) {
		t.Error("the digests are equal although node 1 has no announcement from node 2")
	}
	tell(2, two, one)
	if one.StartsDigest(ids) != two.StartsDigest(ids) {
		t.Error("the digests differ after both nodes have announced")
	}
}

func TestAnnouncedNeedsTheDisk(t *testing.T) {
	d := newDisk()
	l := openTracker(t, d, 1, viewOf(t, upTo(2)), 11, "")
	a := Announcement{From: 2, History: History{Recent: []Position{at(1, 21, 0)}}}
	d.failUpdates("lives/")
	if _, err := l.HandleAnnouncement(a); !errors.Is(err, errDisk) {
		t.Errorf("replied without storing the position: %v", err)
	}
	if l.startsOf(2) != 0 {
		t.Error("a start that was not stored is visible")
	}
	a.From = 1
	if _, err := l.HandleAnnouncement(a); err == nil {
		t.Error("an announcement with the node's own ID was accepted")
	}
}

// TestDataLossAndCatchUp checks that a partition is in sync again once it has been merged from the other
// replicas, and that this progress survives restarts.
func TestDataLossAndCatchUp(t *testing.T) {
	d, v := newDisk(), viewOf(t, upTo(3))
	l := openTracker(t, d, 1, v, 11, "")
	owners := v.Active()[0].Owners(5)
	others := slices.DeleteFunc(slices.Clone(owners), func(id kv.NodeID) bool { return id == 1 })
	counts := func(want bool) {
		t.Helper()
		if got := l.InSync(5, owners); got != want {
			t.Errorf("in sync: %v", got)
		}
		if missing, _ := l.PendingSources(5, owners); (len(missing) == 0) != want {
			t.Errorf("still to be merged: %v", missing)
		}
	}
	counts(true)
	if err := l.RecordMerge(5, 2, 1, 0); err != nil {
		t.Errorf("a merge without a data loss: %v", err)
	}

	before := time.Now().Add(-time.Millisecond)
	noError(t, l.RecordDataLoss(CauseUnsynced))
	counts(false)
	missing, epoch := l.PendingSources(5, owners)
	if !slices.Equal(missing, others) || epoch != 1 {
		t.Errorf("to be merged: %v for data loss %d, want %v for 1", missing, epoch, others)
	}
	for i, id := range others {
		counts(false)
		noError(t, l.RecordMerge(5, id, 1, epoch))
		if i == 0 {
			l = openTracker(t, d, 1, v, 12, "") // restart halfway through the catch-up; the node must remember how far it got
		}
	}
	counts(true)
	l = openTracker(t, d, 1, v, 13, "")
	counts(true)
	if l.InSync(4, v.Active()[0].Owners(4)) {
		t.Error("a partition that was not merged is in sync")
	}
	s := l.Stats()
	if s.OutOfSync != partitions-1 || s.DataLosses != 1 || s.Cause != CauseUnsynced || s.Since.Before(before) || s.QuarantinePending ||
		s.Registered {
		t.Errorf("%+v", s)
	}

	noError(t, l.RecordDataLoss(CauseRollback))
	counts(false)
	if s := l.Stats(); s.OutOfSync != partitions || s.DataLosses != 2 || s.Cause != CauseRollback {
		t.Errorf("%+v", s)
	}
}

// TestMergesFromBeforeDataLossDoNotCount lets a node detect a disk rollback while it is fetching a partition
// from another replica. The fetch must not count as catching up, because the fetched records went to
// quarantine with all others.
func TestMergesFromBeforeDataLossDoNotCount(t *testing.T) {
	d, v := newDisk(), viewOf(t, upTo(2))
	l := openTracker(t, d, 1, v, 11, "")
	noError(t, l.RecordDataLoss(CauseUnsynced))
	_, epoch := l.PendingSources(0, upTo(2))
	noError(t, l.recordRollback())
	if err := l.RecordMerge(0, 2, 1, epoch); !errors.Is(err, ErrStaleMerge) {
		t.Errorf("merge for an earlier data loss: %v, want ErrStaleMerge", err)
	}
	if l.InSync(0, upTo(2)) {
		t.Error("the partition is in sync")
	}
}

// TestDataLossTakesEffectImmediately checks that the node is out of sync even if the data loss cannot be
// stored.
func TestDataLossTakesEffectImmediately(t *testing.T) {
	d := newDisk()
	l := openTracker(t, d, 1, viewOf(t, upTo(2)), 11, "")
	d.failUpdates("fall")
	if err := l.RecordDataLoss(CauseUnsynced); !errors.Is(err, errDisk) {
		t.Errorf("recording the data loss: %v, want errDisk", err)
	}
	if l.InSync(0, upTo(2)) {
		t.Error("the partition is in sync")
	}
}

// TestSourcesThatStartAgain checks that a node which is catching up must merge from a replica again if that
// replica restarts before the partition is in sync, but not if it restarts afterwards.
func TestSourcesThatStartAgain(t *testing.T) {
	d, v := newDisk(), viewOf(t, upTo(3))
	l := openTracker(t, d, 1, v, 11, "")
	// Find a partition whose preference list has node 3 ahead of node 2. In such a partition, fetching from
	// node 2 alone is not enough to catch up, so a restart of node 2 must force another fetch.
	var p uint16
	for slices.Index(v.Active()[0].Owners(ring.Partition(p)), 2) < slices.Index(v.Active()[0].Owners(ring.Partition(p)), 3) {
		p++
	}
	owners := v.Active()[0].Owners(ring.Partition(p))
	noError(t, l.RecordDataLoss(CauseUnsynced))
	start := func(id kv.NodeID, starts uint64) {
		t.Helper()
		if _, err := l.HandleAnnouncement(Announcement{From: id, History: History{Base: at(starts, 7, 0)}}); err != nil {
			t.Fatal(err)
		}
	}
	merge := func(id kv.NodeID, starts uint64, want ...kv.NodeID) {
		t.Helper()
		noError(t, l.RecordMerge(p, id, starts, 1))
		got, _ := l.PendingSources(p, owners)
		if slices.Sort(got); !slices.Equal(got, want) {
			t.Errorf("still to be merged: %v, want %v", got, want)
		}
	}
	start(2, 4)
	merge(2, 4, 3)
	start(2, 5)
	merge(3, 1, 2)
	merge(2, 5)
	start(2, 6)
	start(3, 6)
	if !l.InSync(p, owners) {
		t.Error("the partition went out of sync because its sources restarted")
	}
}

// TestUnsyncedWrites checks when a start records a data loss, depending on unsynced writes, clean shutdown
// and reboot.
func TestUnsyncedWrites(t *testing.T) {
	for _, c := range []struct {
		name        string
		unsynced    bool
		clean       bool
		first, then string // OS boot IDs of the first start and of the later starts
		falls       bool
	}{
		{"kill, same boot", true, false, "a", "a", false},
		{"power cut", true, false, "a", "b", true},
		{"power cut, all was synced", false, false, "a", "b", false},
		{"clean close before a new boot", true, true, "a", "b", false},
		{"boot unknown", true, false, "", "", true},
		{"boot unknown, clean close", true, true, "", "", false},
		{"boot unknown by now", true, false, "a", "", true},
	} {
		t.Run(c.name, func(t *testing.T) {
			d, v := newDisk(), viewOf(t, upTo(2))
			l := openTracker(t, d, 1, v, 11, c.first)
			if c.unsynced {
				noError(t, l.BeforeUnsynced())
			}
			if c.clean {
				noError(t, l.CleanClose())
			}
			for range 2 { // restart twice, to check that the data loss is recorded only once
				l = openTracker(t, d, 1, v, 12, c.then)
			}
			if got := l.Stats(); (got.DataLosses == 1) != c.falls || c.falls && (got.Cause != CauseUnsynced || got.QuarantinePending) {
				t.Errorf("%+v", got)
			}
		})
	}
}

// TestUnsyncedIsNotedOnce checks that the marker for unsynced writes is written once per start, and survives
// when the process is killed.
func TestUnsyncedIsNotedOnce(t *testing.T) {
	d, v := newDisk(), viewOf(t, upTo(2))
	l := openTracker(t, d, 1, v, 11, "a")
	writes := d.writes
	for range 5 {
		noError(t, l.BeforeUnsynced())
	}
	if d.writes != writes+1 {
		t.Errorf("%d updates", d.writes-writes)
	}
	openTracker(t, d, 1, v, 12, "a")
	if l = openTracker(t, d, 1, v, 13, "b"); l.Stats().DataLosses != 1 {
		t.Error("two kills later the power cut went unnoticed")
	}
	d.failUpdates("unsynced")
	if err := l.BeforeUnsynced(); !errors.Is(err, errDisk) {
		t.Errorf("BeforeUnsynced: %v, want errDisk", err)
	}
}

func TestDamageInSuspectLeafIsANewLoss(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := openTracker(t, newDisk(), 1, viewOf(t, upTo(2)), 11, "")
		l.MarkSuspect(3, 200)
		time.Sleep(time.Second)
		l.MarkSuspect(3, 200)
		if age := time.Since(l.LastLossTime()); age != 0 {
			t.Errorf("the last loss is %v old, want 0", age)
		}
	})
}

func TestSuspectLeaves(t *testing.T) {
	l := openTracker(t, newDisk(), 1, viewOf(t, upTo(2)), 11, "")
	l.MarkSuspect(3, 200)
	l.MarkSuspect(3, 200)
	l.MarkSuspect(3, 201)
	if !l.IsSuspect(3, 200) || !l.IsSuspect(3, 201) || l.IsSuspect(4, 200) || l.Stats().SuspectLeaves != 2 {
		t.Errorf("%+v", l.suspects)
	}
	l.ClearSuspect(3, 200)
	if l.IsSuspect(3, 200) || !l.IsSuspect(3, 201) {
		t.Errorf("%+v", l.suspects)
	}
	l.ClearSuspect(3, 201)
	if l.IsSuspect(3, 201) || l.suspectCount.Load() != 0 {
		t.Errorf("%+v", l.suspects)
	}
}

// TestOpenRefuses checks that Open rejects damaged metadata with an error that names the entry. Open must
// also reject a restart counter that contradicts the History on disk.
func TestOpenRefuses(t *testing.T) {
	d, v := newDisk(), viewOf(t, upTo(2))
	l := openTracker(t, d, 1, v, 11, "")
	noError(t, l.RecordDataLoss(CauseUnsynced))
	noError(t, l.RecordMerge(0, 2, 1, 1))
	noError(t, l.BeforeUnsynced())
	if _, err := l.HandleAnnouncement(Announcement{From: 2, History: History{Base: at(1, 7, 0)}}); err != nil {
		t.Fatal(err)
	}
	view := func() ring.View { return v }
	config := TrackerConfig{Self: 1, Start: Start{Number: 9, Nonce: 12}, View: view, PendingView: view, Now: time.Now}
	for _, name := range slices.Sorted(maps.Keys(d.values)) {
		if name == "starts" {
			continue
		}
		config.Metadata = d.clone()
		noError(t, config.Metadata.Update(name, func(b []byte) ([]byte, error) { return append([]byte{99}, b[1:]...), nil }))
		if _, err := Open(config); err == nil || !strings.Contains(err.Error(), name) {
			t.Errorf("opened with another version of %s: %v", name, err)
		}
	}
	config.Metadata, config.Start.Number = d, 1
	if _, err := Open(config); err == nil {
		t.Error("opened with a start number from another disk")
	}
	config.Start.Number = 2
	d.failUpdates("history")
	if _, err := Open(config); !errors.Is(err, errDisk) {
		t.Errorf("opened without having stored the start: %v", err)
	}
}

func noError(tb testing.TB, err error) {
	tb.Helper()
	if err != nil {
		tb.Fatal(err)
	}
}

func TestRollbackIsRememberedAfterLaterLosses(t *testing.T) {
	d, v := newDisk(), viewOf(t, upTo(2))
	l := openTracker(t, d, 1, v, 11, "")
	noError(t, l.RecordDataLoss(CauseRollback))
	noError(t, l.RecordDataLoss(CauseUnsynced))
	for _, tr := range []*Tracker{l, openTracker(t, d, 1, v, 12, "")} {
		if count, last := tr.FindLastDiskFault(); count != 2 || last != 1 {
			t.Errorf("the rollback is loss %d of %d", last, count)
		}
	}
}

func TestDamageIsRememberedAfterRestart(t *testing.T) {
	d, v := newDisk(), viewOf(t, upTo(2))
	noError(t, openTracker(t, d, 1, v, 11, "").RecordDamage())
	if count, last := openTracker(t, d, 1, v, 12, "").FindLastDiskFault(); count != 1 || last != 1 {
		t.Errorf("the damage is loss %d of %d", last, count)
	}
}
