package kv

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/vclock"
)

// renewer makes each write a second after the last one, on a new replica.
type renewer struct {
	now   time.Time
	actor vclock.Actor
}

func newRenewer() (w *renewer, a, b WriteID) {
	w = &renewer{now: time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC)}
	return w, NewWriteID(w.now, func() uint64 { return 1 }), NewWriteID(w.now, func() uint64 { return 2 })
}

func (w *renewer) nextAuthor() Author {
	w.now, w.actor = w.now.Add(time.Second), w.actor+1
	return Author{Stamp: Instant(w.now.UnixMilli()), Session: uint64(w.actor), Mint: func() vclock.Actor { return w.actor }}
}

func (w *renewer) renew(r Record, id WriteID) Record {
	by := w.nextAuthor()
	by.ExpiryID = NameExpiry(id)
	r, _ = r.Expire(w.now.Add(time.Hour).UnixMilli(), by)
	return r.WithPin(id, w.now)
}

func (w *renewer) overwrite(r Record) Record {
	return w.nextAuthor().replaceAll(&Op{Verb: VerbSet, Value: []byte("v")}, r)
}

// A later put keeps a merge from restoring an expiry, so here the pins themselves must spare one.
func TestRenewalsThatReplaceEachOtherBesideLaterPut(t *testing.T) {
	w, a, b := newRenewer()
	firstA, firstB := w.renew(Record{}, a), w.renew(Record{}, b)
	retryA, retryB := w.renew(firstB, a), w.renew(firstA, b)
	if got := retryA.Merge(w.overwrite(Record{})).Merge(retryB).End(); got != retryA.End() {
		t.Errorf("the key expires at %d, want %d", got, retryA.End())
	}
}

func TestClearedExpiriesAreNotRestored(t *testing.T) {
	w, a, b := newRenewer()
	withA, withB := w.renew(Record{}, a), w.renew(Record{}, b)
	clearedA, clearedB := w.overwrite(withA).Merge(withB), w.overwrite(withB).Merge(withA)
	if got := clearedA.Merge(clearedB).End(); clearedA.End() == 0 || clearedB.End() == 0 || got != 0 {
		t.Errorf("the expiries %d and %d merge into %d, want two and then none", clearedA.End(), clearedB.End(), got)
	}
}

func TestVoidedRenewalSparesLaterPut(t *testing.T) {
	w, a, b := newRenewer()
	base := w.renew(Record{}, a)
	stranded, _, err := base.Add(Number{Whole: 1}, w.nextAuthor())
	stranded = w.renew(stranded, b)
	if got := w.overwrite(w.renew(base, b)).Merge(stranded); err != nil || got.End() != 0 {
		t.Errorf("a put without a TTL expires at %d: %v", got.End(), err)
	}
}
