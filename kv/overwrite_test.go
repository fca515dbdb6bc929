package kv

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/vclock"
)

// addValue adds the write number n as a sibling, which is flagged if it is an overwrite.
func addValue(r Record, actor vclock.Actor, n int, isOverwrite bool) Record {
	s := value("v", idOf(n))
	s.Stamp = r.LatestStamp().Next(time.UnixMilli(1))
	r.Mine = Mine{Actor: actor, Session: session}
	r, dot := r.Put(s, nil, session, nil, time.Time{})
	if isOverwrite {
		return r.WithOverwrite(dot)
	}
	return r
}

func countValues(r Record) int { return r.View(false, time.UnixMilli(1)).Count() }

func TestRunOfFlagsEndsAtPlainValue(t *testing.T) {
	r := addValue(addValue(Record{}, 1, 1, true), 1, 2, true)
	if r = addValue(r, 1, 3, false); countValues(r) != 2 {
		t.Errorf("beside a plain value, the key shows %d values, want that and one overwrite", countValues(r))
	}
	if r = addValue(r, 1, 4, true); r.isFlagged(vclock.Dot{Actor: 1, Counter: 3}) {
		t.Error("the plain value has got a flag")
	}
}

func TestBurstOfOverwritesShowsOneValue(t *testing.T) {
	var r Record
	for n := 1; n <= 10*MaxIDs; n++ {
		if r = addValue(r, vclock.Actor(1+n%3), n, true); countValues(r) != 1 {
			t.Fatalf("after %d overwrites, the key shows %d values", n, countValues(r))
		}
	}
	if inToken := r.Clock.WithoutRetired(nil); len(r.Clock) != 6 || len(inToken) != 3 || r.ClockSize() != 3 {
		t.Errorf("the clock is %v, and that of a token %v", r.Clock, inToken)
	}
}

func TestFlagsLeaveWithTheirActor(t *testing.T) {
	old := addValue(Record{}, 1, 1, true).Reaped(Reaping{Forget: time.UnixMilli(1000)})
	r := addValue(old.Replace(func(Version) bool { return true }), 2, 2000, true)
	released := r
	released.Clock = r.Clock.Retire(vclock.Dot{Actor: 1, Counter: 1}, vclock.Retirement{Released: true})
	for name, got := range map[string]Record{"fold": r.Reaped(Reaping{Fold: true}), "trim": released.dropReleased(r.LatestStamp())} {
		if len(got.Clock) != 2 || !got.isFlagged(got.Live[0].Dot) {
			t.Errorf("after a %s, the clock is %v, want the live actor and its flags", name, got.Clock)
		}
	}
}

func TestBackupHidesNoValue(t *testing.T) {
	backup := addValue(addValue(Record{}, 1, 1, true), 2, 3, true)
	uncovered := backup.Replace(func(v Version) bool { return v.Dot.Actor == 2 })
	for name, c := range map[string]struct {
		present Record
		want    int
	}{
		"absent":            {Record{}, 1},
		"unchanged":         {backup, 1},
		"winner is deleted": {uncovered, 1},
		"other overwrite":   {addValue(Record{}, 3, 2, true), 2},
	} {
		if got := countValues(c.present.Merge(backup.WithoutOverwrites(c.present))); got != c.want {
			t.Errorf("%s: the key shows %d values, want %d", name, got, c.want)
		}
	}
}

// TestExpiredOverwriteHidesNoLaterValue gives the greater ID to an overwrite that has expired before the other was written.
func TestExpiredOverwriteHidesNoLaterValue(t *testing.T) {
	early, late := addValue(Record{}, 1, 2, true), addValue(Record{}, 2, 1, true)
	early.Live[0].Value.Expires = 10
	for written, want := range map[int64]int{9: 0, 10: 1} {
		late.Live[0].Value.Stamp = Instant(written)
		if got := early.Merge(late).View(false, time.UnixMilli(20)).Count(); got != want {
			t.Errorf("with the second write at %d ms, the key shows %d values, want %d", written, got, want)
		}
	}
}
