package reap

import (
	"encoding/hex"
	"errors"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

var (
	deleted = recordOf(siblingSpec{written: ago(50 * time.Hour)}, siblingSpec{deletes: true, written: ago(48 * time.Hour)})
	older   = recordOf(siblingSpec{written: ago(50 * time.Hour)})
	newer   = recordOf(siblingSpec{written: ago(50 * time.Hour)}, siblingSpec{deletes: true, written: ago(48 * time.Hour)},
		siblingSpec{written: noon})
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
		{"same record with a different local actor", func(d *memberFixture) {
			mine := deleted
			mine.Mine = kv.Mine{Actor: 2, Session: 9}
			d.records[d.own] = mine
		}, true, 7},
		{"same record as a fallback copy", func(d *memberFixture) { d.records[d.hint] = deleted }, true, 7},
		{"the record, while a backup is restored", func(d *memberFixture) { d.records[d.own], d.restoring = deleted, true }, false, 6},
		{"older record", func(d *memberFixture) { d.records[d.own] = older }, false, 6},
		{"newer record", func(d *memberFixture) { d.records[d.own] = newer }, false, 6},
		{"older fallback copy", func(d *memberFixture) { d.records[d.own], d.records[d.hint] = deleted, older }, false, 6},
		{"the record in quarantine", func(d *memberFixture) { d.records[d.quarantined] = deleted }, false, 6},
		{"unreadable record", func(d *memberFixture) { d.damaged[d.own] = true }, false, 6},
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

// A garbage collection request proposes several records for removal, and a member must decide on each one
// separately. If the member agrees to even one, it must store the request's round number (7 here), which
// makes it reject stale copies.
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

// A member must refuse a garbage collection round if a peer restarts while the member is saving the round's
// number. The peer may have lost its disk. If it asks this member for the latest number at that moment, it
// gets an outdated one.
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
		t.Errorf("changed records: %+v, %v, left %v", got, err, d.records)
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
	d.stepErr = ErrTooLarge
	if _, err := d.member.Apply(t.Context(), d.req); !errors.Is(err, ErrTooLarge) {
		t.Errorf("one item that is too large by itself: %v", err)
	}
}

func TestRefusals(t *testing.T) {
	for _, tt := range []struct {
		name           string
		set            func(*memberFixture)
		confirm, apply Refusal
	}{
		{"lower number", func(*memberFixture) {}, 0, RefusedNumber},
		{"an equal number", func(d *memberFixture) { d.number[1] = 7 }, RefusedNumber, 0},
		{"a higher number", func(d *memberFixture) { d.number[1] = 8 }, RefusedNumber, 0},
		{"another view", func(d *memberFixture) { d.req.View++ }, RefusedView, RefusedView},
		{"out of sync", func(d *memberFixture) { d.outOfSync = true }, RefusedOutOfSync, RefusedOutOfSync},
		{"different start counts", func(d *memberFixture) { d.starts++ }, RefusedStarts, RefusedNumber},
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

// Some records depend on others. For example, removing a key's expiry would make the key's expired set
// members visible again. A member must refuse to garbage-collect a record if its other records could then
// bring data back.
func TestConfirmItems(t *testing.T) {
	ended := expiringAt(ago(time.Hour), ago(3*time.Hour))
	value := recordOf(siblingSpec{written: ago(2 * time.Hour)})
	id := idAt(ago(time.Hour))
	first, second := vclock.Dot{Actor: 1, Counter: 1}, vclock.Dot{Actor: 2, Counter: 1}
	repeated := receiptOf(first, second)
	counter := counterOf(11, ago(time.Hour))
	for _, tt := range []struct {
		name string
		item func(own kv.Key) (kv.Key, kv.Record) // returns the record to garbage-collect
		own  kv.Record                            // the record of the item's parent key, as the garbage collector sees it
		hold func(d *memberFixture, own kv.Key)
		want bool
	}{
		{"expired item", itemOf(value), ended, storeRecords(value, ended), true},
		{
			"expired item, key expires later on this member", itemOf(value), ended,
			storeRecords(value, withExpiry(ended, noon.Add(time.Hour), ago(2*time.Hour), 9)), false,
		},
		{"expired item, key's own record missing", itemOf(value), ended, storeRecords(value, kv.Record{}), false},
		{"expired item, nothing stored", itemOf(value), ended, storeRecords(kv.Record{}, kv.Record{}), true},
		{"item tombstone", itemOf(deleted), kv.Record{}, storeRecords(deleted, value), true},
		{"key tombstone", ownOf(deleted), kv.Record{}, storeRecords(kv.Record{}, deleted), true},
		{"key tombstone with an item", ownOf(deleted), kv.Record{}, storeRecords(value, deleted), false},
		{"key tombstone with a fallback copy of an item", ownOf(deleted), kv.Record{}, func(d *memberFixture, own kv.Key) {
			d.records[kv.Slot{Target: 77, Partition: 1, Key: own.Of(kv.ItemZSet, "ann")}] = value
		}, false},
		{"key tombstone with a receipt", ownOf(deleted), kv.Record{}, func(d *memberFixture, own kv.Key) {
			d.records[kv.Slot{Partition: 1, Key: own.Of(kv.ItemHash, "f").Receipt(id)}] = receiptOf(first)
		}, false},
		{
			"dead clock entries with an item", ownOf(overwrittenRecord(20, siblingSpec{written: ago(time.Hour)})),
			kv.Record{},
			storeRecords(value, kv.Record{}), true,
		},
		{"totals", itemOf(counter), kv.Record{}, storeRecords(counter, kv.Record{}), true},
		{"totals, key has an expiry on this member", itemOf(counter), kv.Record{}, storeRecords(counter, ended), false},
		{"totals with another counter's receipt", itemOf(counter), kv.Record{}, func(d *memberFixture, own kv.Key) {
			d.records[kv.Slot{Partition: 1, Key: own.Of(kv.ItemSet, "milks").Receipt(id)}] = receiptOf(first)
		}, true},
		{"totals with their own receipt", itemOf(counter), kv.Record{}, func(d *memberFixture, own kv.Key) {
			d.records[kv.Slot{Partition: 1, Key: own.Of(kv.ItemSet, "milk").Receipt(id)}] = receiptOf(first)
		}, false},
		{"a receipt", receiptFor(id, receiptOf(first)), kv.Record{}, func(d *memberFixture, own kv.Key) {
			d.records[kv.Slot{Partition: 1, Key: own}] = counter
			d.records[kv.Slot{Partition: 1, Key: own.Receipt(id)}] = receiptOf(first)
		}, true},
		{"receipt of one attempt missing", receiptFor(id, receiptOf(first)), kv.Record{}, storeRecords(kv.Record{}, counter), true},
		{"receipt of one attempt, two on this member", receiptFor(id, receiptOf(first)), kv.Record{}, func(d *memberFixture, own kv.Key) {
			d.records[kv.Slot{Partition: 1, Key: own.Receipt(id)}] = repeated
		}, false},
		{"receipt and counter both missing", receiptFor(id, repeated), kv.Record{}, storeRecords(value, kv.Record{}), true},
		{"receipt missing, counter present", receiptFor(id, repeated), kv.Record{}, storeRecords(kv.Record{}, counter), false},
		{"receipt of two attempts, applied", receiptFor(id, repeated), kv.Record{}, func(d *memberFixture, own kv.Key) {
			d.records[kv.Slot{Partition: 1, Key: own}] = counter.Honour(repeated)
			d.records[kv.Slot{Partition: 1, Key: own.Receipt(id)}] = repeated
		}, true},
		{"receipt of two attempts, not applied", receiptFor(id, repeated), kv.Record{}, func(d *memberFixture, own kv.Key) {
			d.records[kv.Slot{Partition: 1, Key: own}] = counter
			d.records[kv.Slot{Partition: 1, Key: own.Receipt(id)}] = repeated
		}, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			d := newMemberFixture(t)
			own := d.own.Key
			key, r := tt.item(own)
			it, ok := Rules{}.withDefaults().evaluate(subject{key: key, record: r, own: tt.own}, noon)
			if !ok {
				t.Fatalf("record is not due: %+v", it)
			}
			it.Digest = digestOf(key, r)
			tt.hold(d, own)
			d.req.Items = []Item{it}
			got, err := d.member.Confirm(t.Context(), d.req)
			if err != nil || !slices.Equal(got.Done, []bool{tt.want}) {
				t.Errorf("%+v, %v", got, err)
			}
		})
	}
}

// In a linearizable bucket, a write is committed to a log record before it is applied to its key. In between,
// a member must refuse to garbage-collect any part of that key.
func TestPendingWritesBlockReaping(t *testing.T) {
	for _, pending := range []bool{false, true} {
		d := newMemberFixture(t)
		own := d.own.Key
		key, r := itemOf(deleted)(own)
		it, _ := Rules{}.withDefaults().evaluate(subject{key: key, record: r}, noon)
		it.Digest = digestOf(key, r)
		log := kv.Record{Home: &kv.Home{Number: 1, Step: 1}}
		if pending {
			log.Home.Due = []kv.Due{{Item: kv.Item{Kind: key.Kind, Name: key.Item}}}
		}
		if _, due := (Rules{}).withDefaults().evaluate(subject{key: own, record: log}, noon); due == pending {
			t.Errorf("with pending writes: %v, and the log record is due for reaping: %v", pending, due)
		}
		storeRecords(r, log)(d, own)
		d.req.Items = []Item{it}
		if got, err := d.member.Confirm(t.Context(), d.req); err != nil || !slices.Equal(got.Done, []bool{!pending}) {
			t.Errorf("with pending writes: %v: %+v, %v", pending, got, err)
		}
	}
}

func itemOf(r kv.Record) func(kv.Key) (kv.Key, kv.Record) {
	return func(own kv.Key) (kv.Key, kv.Record) { return own.Of(kv.ItemSet, "milk"), r }
}

func ownOf(r kv.Record) func(kv.Key) (kv.Key, kv.Record) {
	return func(own kv.Key) (kv.Key, kv.Record) { return own, r }
}

func receiptFor(id kv.WriteID, r kv.Record) func(kv.Key) (kv.Key, kv.Record) {
	return func(own kv.Key) (kv.Key, kv.Record) { return own.Receipt(id), r }
}

// storeRecords returns a function that stores the record of a collection item and that of its parent key
// (own). It skips absent records.
func storeRecords(item, own kv.Record) func(*memberFixture, kv.Key) {
	return func(d *memberFixture, key kv.Key) {
		hostTx{d.host}.Put(kv.Slot{Partition: 1, Key: key.Of(kv.ItemSet, "milk")}, item)
		hostTx{d.host}.Put(kv.Slot{Partition: 1, Key: key}, own)
	}
}

// Garbage collection of a counter must keep the per-actor totals that members still increment, and combine
// all others into one.
func TestReapTotals(t *testing.T) {
	c := newCluster(t, 3)
	r, h := c.newReaper(1)
	key := keysOf(h.view, 1, 1)[0]
	counter := counterOf(12, ago(time.Hour))
	c.putAll(1, counter, key)
	slot := kv.Slot{Partition: 1, Key: key}
	for i, host := range c.hosts {
		host.session = uint64(40 + i)
		mine := counter
		// A counter keeps one subtotal per writer. A node stops adding to its subtotal when it restarts,
		// which changes its session number. Here the second node has restarted (from session 40 to 41), so
		// its subtotal may be combined with others. The other two nodes still use theirs.
		mine.Mine = kv.Mine{Actor: vclock.Actor(3 + i), Session: []uint64{40, 40, 42}[i]}
		host.records[slot] = mine
	}
	mustReap(t, r, Result{Rounds: 1, Confirmed: 1, Reaped: 1})
	for _, host := range c.hosts {
		got := host.records[slot]
		if n, _, err := got.Number(0); err != nil || n.Whole != 12 || len(got.Live) != 3 || !got.Holds(vclock.Dot{Actor: 3, Counter: 1}) ||
			!got.Holds(vclock.Dot{Actor: 5, Counter: 1}) || len(got.Clock) != 12 {
			t.Errorf("%v: %v, %+v", host.id, n, got.Set)
		}
	}
	mustReap(t, r, Result{})
}

// A deleted set's tombstone must be garbage-collected last, after the set's elements. While the tombstone has
// to wait, the garbage collector must not keep rescanning the partition because of it.
func TestReapItemsFirst(t *testing.T) {
	c := newCluster(t, 3)
	r, h := c.newReaper(1)
	key := keysOf(h.view, 1, 1)[0]
	c.putAll(1, deleted, key, key.Of(kv.ItemSet, "egg"), key.Of(kv.ItemSet, "milk"))
	c.putAll(1, receiptOf(vclock.Dot{Actor: 1, Counter: 1}), key.Of(kv.ItemHash, "logins").Receipt(idAt(ago(time.Minute))))
	mustReap(t, r, Result{Rounds: 1, Confirmed: 2, Reaped: 2})
	scans := h.scans
	mustReap(t, r, Result{})
	mustReap(t, r, Result{})
	if h.scans != scans+1 {
		t.Errorf("%d scans although no record is due, want 1", h.scans-scans)
	}
	c.now = c.now.Add(3 * time.Minute)
	mustReap(t, r, Result{Rounds: 1, Confirmed: 1, Reaped: 1})
	mustReap(t, r, Result{Rounds: 1, Confirmed: 1, Reaped: 1})
	if c.countRecords() != 0 {
		t.Errorf("%d records are left", c.countRecords())
	}
}

// TestGoldenMessages checks that the old message encoding stays unchanged, so that releases which predate
// collection types can still read it.
func TestGoldenMessages(t *testing.T) {
	it := Item{Key: ownKey, Digest: 7, Due: noon, Reaping: kv.Reaping{Drop: firstDots(1), Forget: time.UnixMilli(5), Fold: true}}
	req := Request{View: 3, Starts: 4, Partition: 5, Number: 300, Items: []Item{it}}
	const want = "02000000000000000300000000000000040005ac02010162016b" +
		"0000000000000007808080808020050101000000000000000101"
	if got := hex.EncodeToString(req.Append(nil)); got != want {
		t.Errorf("request\n%s, want\n%s", got, want)
	}
	if got, want := hex.EncodeToString(Reply{Number: 300, Done: []bool{true, false}}.Append(nil)), "0200ac02020100"; got != want {
		t.Errorf("reply %s, want %s", got, want)
	}
}

// A request must use the old encoding, which releases without collections can read, if and only if none of
// its records needs the newer fields.
func TestPlainRequests(t *testing.T) {
	plain := Item{Key: ownKey, Digest: 7, Due: noon, Reaping: kv.Reaping{Drop: firstDots(1), Fold: true}}
	for name, change := range map[string]func(*Item){
		"an item":    func(it *Item) { it.Key = member },
		"own digest": func(it *Item) { it.OwnDigest = 3 },
		"counted":    func(it *Item) { it.IsCounter = true },
		"totals":     func(it *Item) { it.Totals = actorRange(1, 2) },
		"plain":      func(*Item) {},
	} {
		it := plain
		change(&it)
		b := Request{Number: 1, Items: []Item{plain, it}}.Append(nil)
		if want := byte(plainVersion); (b[0] == want) != (name == "plain") {
			t.Errorf("%s: version %d", name, b[0])
		}
		got, err := DecodeRequest(b)
		if err != nil || !reflect.DeepEqual(got.Items, []Item{plain, it}) {
			t.Errorf("%s: %+v, %v", name, got, err)
		}
	}
}

// A busy counter has a receipt (a record that deduplicates retries) for each increment of the last few
// minutes. The scan must find the receipts that are old enough to remove, and skip most of the others.
func TestReapReceiptsOfABusyCounter(t *testing.T) {
	c := newCluster(t, 1)
	r, h := c.newReaper(1)
	key := keysOf(h.view, 1, 1)[0]
	receipts := func(of kv.Key, n int, age time.Duration) {
		for i := range n {
			c.putAll(1, receiptOf(vclock.Dot{Actor: 1, Counter: 1}), of.Receipt(idAt(ago(age-time.Duration(i)*time.Millisecond))))
		}
	}
	receipts(key, 300, time.Hour)
	receipts(key, 10*MaxItems, time.Minute)
	receipts(key.Of(kv.ItemHash, "logins"), 10, time.Hour)
	looked := 0
	h.onScan = func() { looked++ }
	mustReap(t, r, Result{Rounds: 2, Confirmed: 310, Reaped: 310})
	if looked > 2*MaxItems {
		t.Errorf("%d records were scanned", looked)
	}
}
