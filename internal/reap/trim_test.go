package reap

import (
	"bytes"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// busyCounter is a member with a counter that six finished processes have incremented, and a request to combine their totals.
type busyCounter struct {
	*modelNode

	record kv.Record
	req    Request
}

func newBusyCounter(t *testing.T) busyCounter {
	t.Helper()
	c := busyCounter{modelNode: newTwins(t, 1, flawNone, modelViews(t)).nodes[0]}
	for range 6 {
		c.applyOp(clientOp{op: opAdd, key: modelKey(0), val: 1}, false)
		c.restart()
	}
	c.record = c.slots[ownSlot(0)].record
	it, _ := modelRules.evaluateBusy(subject{key: modelKey(0), record: c.record}, c.clock().Add(2*modelRules.FoldQuiet))
	encoded := Request{View: c.view.Digest(), Number: 1, Items: []Item{it}}.Append(nil)
	var err error
	if c.req, err = DecodeRequest(encoded); err != nil || len(it.Trims) != 6 || !bytes.Equal(c.req.Append(nil), encoded) {
		t.Fatalf("the proposal %+v was decoded as %+v (error %v)", it, c.req, err)
	}
	return c
}

// withoutLastTotal returns a copy of the counter in which the total of the last process was removed.
func (c busyCounter) withoutLastTotal() kv.Record {
	return c.record.Replace(func(v kv.Version) bool { return v.Dot.Actor == c.record.Mine.Actor })
}

func (c busyCounter) addReceipts(count int, of vclock.Actor, after time.Duration) {
	receipt := kv.Record{}.Receive(kv.Increment{Dot: vclock.Dot{Actor: of, Counter: 1}}, kv.Author{Mint: c.newActor})
	for range count {
		c.slots[kv.Slot{Key: modelKey(0).Receipt(kv.NewWriteID(c.clock().Add(after), c.rng.Uint64))}] = slotState{record: receipt}
	}
}

func TestMemberObjectsToTrims(t *testing.T) {
	key := modelKey(0)
	for name, test := range map[string]struct {
		change func(busyCounter)
		agrees bool
	}{
		"a later write":     {func(c busyCounter) { c.applyOp(clientOp{op: opAdd, key: key, val: 1}, false) }, true},
		"later receipts":    {func(c busyCounter) { c.addReceipts(100, 7, time.Minute) }, true},
		"other receipts":    {func(c busyCounter) { c.addReceipts(3, 7, 0) }, true},
		"too many receipts": {func(c busyCounter) { c.addReceipts(100, 7, 0) }, false},
		"its own receipt":   {func(c busyCounter) { c.addReceipts(1, c.record.Mine.Actor, idWindow) }, false},
		"a running session": {func(c busyCounter) { c.session = c.record.Mine.Session }, false},
		"another expiry":    {func(c busyCounter) { c.applyOp(clientOp{op: opExpire, key: key, expiry: 1 << 40}, false) }, false},
		"a fallback copy":   {func(c busyCounter) { c.slots[kv.Slot{Target: 2, Key: key}] = slotState{record: c.withoutLastTotal()} }, false},
		"quarantine":        {func(c busyCounter) { c.slots[kv.Slot{Target: kv.Quarantine, Key: key}] = slotState{record: c.record} }, false},
		"a pending write": {func(c busyCounter) {
			log := c.record
			log.Home = &kv.Home{Due: []kv.Due{{Record: kv.AppendRecord(nil, c.withoutLastTotal())}}}
			c.slots[ownSlot(0)] = slotState{record: log}
		}, false},
	} {
		c := newBusyCounter(t)
		test.change(c)
		reply, err := c.member.Confirm(t.Context(), c.req)
		if err != nil || (reply.Done[0] && !slices.Contains(reply.ActiveActors, c.record.Mine.Actor)) != test.agrees {
			t.Errorf("with %s, the member replied %+v (error %v)", name, reply, err)
		}
	}
}

// TestSecondSumIsInUse proposes to combine the sum in which a running process keeps its increments without a majority.
func TestSecondSumIsInUse(t *testing.T) {
	c := newBusyCounter(t)
	second := c.record.Mine.Actor
	c.record.Mine = kv.Mine{Actor: c.record.Mine.ListActors()[1], Session: c.session}
	c.slots[ownSlot(0)] = slotState{record: c.record}
	whole := Item{Key: modelKey(0), Digest: digestOf(modelKey(0), c.record)}
	for _, v := range c.record.Live {
		whole.Totals = append(whole.Totals, v.Dot.Actor)
	}
	for _, it := range []Item{c.req.Items[0], whole} {
		c.req.Items, c.req.Number = []Item{it}, c.req.Number+1
		if reply, err := c.member.Confirm(t.Context(), c.req); err != nil || !slices.Contains(reply.ActiveActors, second) {
			t.Errorf("to %+v, the member replied %+v (error %v)", it, reply, err)
		}
	}
}

func TestLateApplyCombinesNoTotals(t *testing.T) {
	for number, want := range map[uint64]int{1: 1, 2: 6} {
		c := newBusyCounter(t)
		c.number = number
		_, err := c.member.Apply(t.Context(), c.req)
		if totals := len(c.slots[ownSlot(0)].record.Live); err != nil || totals != want {
			t.Errorf("at reap number %d, round 1 left %d totals, want %d (error %v)", number, totals, want, err)
		}
	}
}
