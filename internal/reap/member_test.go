package reap

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

var (
	deleted = recordOf(siblingSpec{written: ago(50 * time.Hour)}, siblingSpec{deletes: true, written: ago(48 * time.Hour)})
	older   = recordOf(siblingSpec{written: ago(50 * time.Hour)})
	newer   = recordOf(siblingSpec{written: ago(50 * time.Hour)}, siblingSpec{deletes: true, written: ago(48 * time.Hour)}, siblingSpec{written: noon})
)

// memberFixture is one member and a request to garbage-collect one key.
type memberFixture struct {
	*host

	own, hint, quarantined kv.Slot
	req                    Request
}

func newMemberFixture(t *testing.T) *memberFixture {
	t.Helper()
	h := newCluster(t, 3).hosts[0]
	h.number[1] = 6
	key := keysOf(h.view, 1, 1)[0]
	return &memberFixture{
		host: h, own: kv.Slot{Partition: 1, Key: key},
		hint:        kv.Slot{Target: 77, Partition: 1, Key: key},
		quarantined: kv.Slot{Target: kv.Quarantine, Partition: 1, Key: key},
		req: Request{View: h.view.Digest(), Partition: 1, Number: 7, Items: []Item{
			{Key: key, Digest: digestOf(key, deleted), Reaping: kv.Reaping{Drop: firstDots(2)}, Due: noon},
		}},
	}
}

func TestConfirm(t *testing.T) {
	for _, tt := range []struct {
		name   string
		set    func(*memberFixture)
		want   bool
		number uint64
	}{
		{"nothing there", func(*memberFixture) {}, true, 7},
		{"the record", func(d *memberFixture) { d.records[d.own] = deleted }, true, 7},
		{"the record of another actor's", func(d *memberFixture) {
			mine := deleted
			mine.Mine = kv.Mine{Actor: 2, Session: 9}
			d.records[d.own] = mine
		}, true, 7},
		{"the record as a hint", func(d *memberFixture) { d.records[d.hint] = deleted }, true, 7},
		{"the record, while a backup is restored", func(d *memberFixture) { d.records[d.own], d.restoring = deleted, true }, false, 6},
		{"an older one", func(d *memberFixture) { d.records[d.own] = older }, false, 6},
		{"a newer one", func(d *memberFixture) { d.records[d.own] = newer }, false, 6},
		{"an older hint", func(d *memberFixture) { d.records[d.own], d.records[d.hint] = deleted, older }, false, 6},
		{"the record in quarantine", func(d *memberFixture) { d.records[d.quarantined] = deleted }, false, 6},
		{"what cannot be read", func(d *memberFixture) { d.damaged[d.own] = true }, false, 6},
		{"a clock that is behind", func(d *memberFixture) { d.clock = func() time.Time { return ago(time.Millisecond) } }, false, 6},
	} {
		t.Run(tt.name, func(t *testing.T) {
			d := newMemberFixture(t)
			tt.set(d)
			got, err := d.member.Confirm(t.Context(), d.req)
			if err != nil || got.Refusal != 0 || !slices.Equal(got.Done, []bool{tt.want}) || got.Number != tt.number {
				t.Errorf("%+v, %v", got, err)
			}
			if d.number[1] != tt.number || d.number[0] != 0 {
				t.Errorf("numbers %v", d.number)
			}
		})
	}
}

// Each item is confirmed independently, and one confirmed item is enough to raise the reap number.
func TestConfirmSome(t *testing.T) {
	d := newMemberFixture(t)
	d.records[d.own] = newer
	other := d.req.Items[0]
	other.Key = keysOf(d.view, 1, 2)[1]
	d.req.Items = append(d.req.Items, other)
	got, err := d.member.Confirm(t.Context(), d.req)
	if err != nil || !slices.Equal(got.Done, []bool{false, true}) || d.number[1] != 7 {
		t.Errorf("%+v, %v, number %d", got, err, d.number[1])
	}
}

// A member that restarts during a confirmation may have lost its disk. Either it learns the raised number, or
// the round must be refused.
func TestConfirmWhileAMemberStarts(t *testing.T) {
	d := newMemberFixture(t)
	d.records[d.own] = deleted
	d.onRaise = func() { d.starts++ }
	got, err := d.member.Confirm(t.Context(), d.req)
	if err != nil || got.Refusal != RefusedStarts || got.Number != 7 || d.number[1] != 7 {
		t.Errorf("%+v, %v, number %d", got, err, d.number[1])
	}
}

func TestApply(t *testing.T) {
	d := newMemberFixture(t)
	d.number[1] = 7
	d.records[d.own], d.records[d.hint], d.records[d.quarantined] = deleted, deleted, deleted
	got, err := d.member.Apply(t.Context(), d.req)
	if err != nil || !slices.Equal(got.Done, []bool{true}) || len(d.records) != 1 || d.records[d.quarantined].Absent() {
		t.Errorf("%+v, %v, left %v", got, err, d.records)
	}
	got, err = d.member.Apply(t.Context(), d.req)
	if err != nil || !slices.Equal(got.Done, []bool{false}) {
		t.Errorf("again: %+v, %v", got, err)
	}
	d.records[d.own], d.records[d.hint] = newer, older
	got, err = d.member.Apply(t.Context(), d.req)
	if err != nil || !slices.Equal(got.Done, []bool{false}) || len(d.records) != 3 {
		t.Errorf("what is not equal: %+v, %v, left %v", got, err, d.records)
	}
}

// A request that is too large for one transaction is split, and the replies are combined.
func TestApplyInSteps(t *testing.T) {
	d := newMemberFixture(t)
	d.number[1], d.maxRemovals = 7, 2
	item := d.req.Items[0]
	d.req.Items = nil
	for i, key := range keysOf(d.view, 1, 5) {
		slot := kv.Slot{Partition: 1, Key: key}
		item.Key, item.Digest = key, digestOf(key, deleted)
		d.req.Items = append(d.req.Items, item)
		if d.records[slot] = deleted; i == 3 {
			d.records[slot] = newer
		}
	}
	got, err := d.member.Apply(t.Context(), d.req)
	if err != nil || !slices.Equal(got.Done, []bool{true, true, true, false, true}) || len(d.records) != 1 {
		t.Errorf("%+v, %v, left %v", got, err, d.records)
	}
	d.maxRemovals = 0
	d.stepErr = ErrTooMuch
	if _, err := d.member.Apply(t.Context(), d.req); !errors.Is(err, ErrTooMuch) {
		t.Errorf("one item that is too large by itself: %v", err)
	}
}

func TestRefusals(t *testing.T) {
	for _, tt := range []struct {
		name           string
		set            func(*memberFixture)
		confirm, apply Refusal
	}{
		{"before", func(*memberFixture) {}, 0, RefusedNumber},
		{"an equal number", func(d *memberFixture) { d.number[1] = 7 }, RefusedNumber, 0},
		{"a higher number", func(d *memberFixture) { d.number[1] = 8 }, RefusedNumber, 0},
		{"another view", func(d *memberFixture) { d.req.View++ }, RefusedView, RefusedView},
		{"not in good standing", func(d *memberFixture) { d.outOfSync = true }, RefusedOutOfSync, RefusedOutOfSync},
		{"another start of a member", func(d *memberFixture) { d.starts++ }, RefusedStarts, RefusedNumber},
	} {
		t.Run(tt.name, func(t *testing.T) {
			d := newMemberFixture(t)
			d.records[d.own] = deleted
			tt.set(d)
			number := d.number[1]
			got, err := d.member.Apply(t.Context(), d.req)
			if err != nil || got.Refusal != tt.apply || got.Number != number || tt.apply != 0 && d.records[d.own].Absent() {
				t.Errorf("apply: %+v, %v", got, err)
			}
			got, err = d.member.Confirm(t.Context(), d.req)
			if err != nil || got.Refusal != tt.confirm || tt.confirm != 0 && d.number[1] != number {
				t.Errorf("confirm: %+v, %v", got, err)
			}
		})
	}
}

func TestMemberErrors(t *testing.T) {
	d := newMemberFixture(t)
	d.req.Items[0].Key = keysOf(d.view, 0, 1)[0]
	if _, err := d.member.Confirm(t.Context(), d.req); !errors.Is(err, errWrongPartition) {
		t.Errorf("a key of another partition: %v", err)
	}
	d = newMemberFixture(t)
	d.stepErr = errDamaged
	if _, err := d.member.Confirm(t.Context(), d.req); !errors.Is(err, errDamaged) {
		t.Errorf("a store that fails: %v", err)
	}
}
