package kv

import (
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/vclock"
)

func TestRetryMarkerLastsAsLongAsIDs(t *testing.T) {
	var r Record
	for n := 1; n <= MaxIDs+3; n++ {
		r, _ = r.Put(value("v", idOf(n)), r.Clock, session, fixedActor(1), time.Time{})
	}
	r = r.Merge(r.WithLeaderlessRetry(idOf(2))).Reaped(Reaping{Fold: true})
	forwarded := NewForwardingID(idOf(1).Issued(), func() uint64 { return 1 })
	for id, want := range map[WriteID]bool{idOf(1): true, idOf(2): true, idOf(3): false, idOf(4): false, forwarded: false} {
		if got := r.MayHaveForgottenRetry(id, id.Issued()); got != want {
			t.Errorf("MayHaveForgottenRetry(%v) = %v", id, got)
		}
	}
	if inToken := r.Clock.WithoutRetired(nil); len(inToken) != 1 {
		t.Errorf("a token would have the entries %v", inToken)
	}
	if folded := r.Reaped(Reaping{Fold: true, Forget: time.UnixMilli(1000)}); len(folded.Clock) != 1 {
		t.Errorf("without ids, the clock is %v", folded.Clock)
	}
}

// TestCycleOfThreeWritesLeavesValue merges writes that have replaced each other one at a time, so that no merge sees the whole cycle.
func TestCycleOfThreeWritesLeavesValue(t *testing.T) {
	overwrite := func(r Record, n int) Record {
		r, _ = r.Put(value("v", idOf(n)), r.Clock, session, fixedActor(2), time.Time{})
		return r
	}
	isolated, _ := Record{}.Put(value("v", idOf(1)), nil, session, fixedActor(1), time.Time{})
	isolated = overwrite(isolated, 2)
	var other Record
	for _, n := range []int{2, 3, 1} {
		other = overwrite(other, n)
		isolated = isolated.Merge(other)
	}
	for _, r := range []Record{isolated, other.Merge(isolated), isolated.Merge(other)} {
		if len(r.Live) != 1 || r.Live[0].Value.WriteID != idOf(1) {
			t.Errorf("the record holds %v, want the last write", r.Live)
		}
	}
}

// overwriteAs returns r after the given actor has replaced all its versions with the write number n.
func overwriteAs(r Record, actor vclock.Actor, n int) Record {
	s := value("v", idOf(n))
	s.Stamp = r.LatestStamp().Next(time.UnixMilli(int64(actor)))
	r, _ = r.Put(s, r.Clock, session, fixedActor(actor), time.Time{})
	return r
}

// TestRingsOfRetriesConverge lets each replica replace one write with the next, in a ring, and then merges at random.
// Merge is not associative on such records.
func TestRingsOfRetriesConverge(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		ring := make([]Record, rapid.IntRange(2, 6).Draw(t, "replicas"))
		for i := range ring {
			actor := vclock.Actor(i + 1)
			ring[i] = overwriteAs(overwriteAs(Record{}, actor, i+1), actor, (i+1)%len(ring)+1).WithRestorable(time.UnixMilli(1000))
		}
		sent := slices.Clone(ring)
		for range rapid.IntRange(0, 40).Draw(t, "merges") {
			to := rapid.IntRange(0, len(ring)-1).Draw(t, "receiver")
			ring[to] = ring[to].Merge(sent[rapid.IntRange(0, len(sent)-1).Draw(t, "message")])
			if sent = append(sent, ring[to]); !ring[to].Shows(0) {
				t.Fatalf("the record is empty: %+v", ring[to])
			}
		}
		for range 2 * len(ring) {
			for i := range ring {
				ring[i] = ring[i].Merge(ring[(i+1)%len(ring)])
			}
		}
		for _, r := range ring {
			if !r.Shows(0) || r.Hash() != ring[0].Hash() {
				t.Fatalf("the replicas hold %v and %v, want the same value", r.Live, ring[0].Live)
			}
		}
	})
}

// TestCycleBesideSharedSibling checks that a sibling which both sides hold does not count as the successor of a cycle.
func TestCycleBesideSharedSibling(t *testing.T) {
	a, b := overwriteAs(overwriteAs(Record{}, 1, 1), 1, 2), overwriteAs(overwriteAs(Record{}, 2, 2), 2, 1)
	other := overwriteAs(Record{}, 3, 3)
	if r := a.Merge(other).Merge(b.Merge(other)); len(r.Live) != 3 {
		t.Errorf("the record holds only %v", r.Live)
	}
}

// TestExpiryAfterDeleteRestoresNothing deletes each of two siblings at another replica, and sets an expiry there.
func TestExpiryAfterDeleteRestoresNothing(t *testing.T) {
	both := overwriteAs(Record{}, 1, 1).Merge(overwriteAs(Record{}, 2, 2)).WithRestorable(time.UnixMilli(1000))
	both.Mine = Mine{}
	deleteAndExpire := func(writer vclock.Actor) Record {
		mint := fixedActor(writer + 2)
		r, _ := both.Put(Sibling{Kind: KindTombstone}, vclock.Clock{{Actor: writer, Counter: 1}}, session, mint, time.Time{})
		r, _ = r.Expire(5000, Author{Stamp: Instant(10), Session: session, Mint: mint})
		return r
	}
	if r := deleteAndExpire(1).Merge(deleteAndExpire(2)); r.Shows(0) {
		t.Errorf("a deleted value has returned: %v", r.Live)
	}
}

// A record forgets its IDs in order, and then refuses those up to the last one forgotten.
func TestNoticeIsValidAndOutlastsItsWrite(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		id := NewWriteID(idOf(1).Issued(), func() uint64 { return rapid.Uint64().Draw(t, "bits") })
		notice := Record{}.WithNotice(id).IDs[0]
		if _, err := ParseWriteID(notice.ID.String()); err != nil || notice.ID.Compare(id) <= 0 || notice.ID.SameMaker(id) {
			t.Fatalf("the notice of %v has the ID %v: %v", id, notice.ID, err)
		}
	})
}
