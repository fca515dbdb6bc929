package kv

import (
	"testing"
	"time"
)

// An exclusive (set-if-absent) write is retried. Its value can be rolled back only after both the first
// attempt and the retry have given up. Other writes to the key in the meantime must not change that.
func TestClaimsOfAnExclusiveWrite(t *testing.T) {
	first, retry := twoReplicas(t)
	id := NewWriteID(time.UnixMilli(1), func() uint64 { return 7 })
	r, lock := first.authorAt(1).putSibling(Record{}, value("1", id))
	r.Mine = Mine{}
	r, claim := retry.authorAt(2).Claim(r, id)
	if alone, _ := r.Alone(lock, 0); !alone {
		t.Error("the claim of a retry counts as a rival")
	}
	if values, deleted := r.Visible(time.UnixMilli(2)); len(values) != 1 || deleted {
		t.Errorf("after a retry the key shows %d values, deleted: %v", len(values), deleted)
	}
	r, _ = r.Expire(100, retry.authorAt(3))
	r = retry.authorAt(4).Abandon(r, id, lock)
	if alone, oldest := r.Alone(lock, 0); alone || oldest {
		t.Error("the write can still win after an attempt has abandoned it")
	}
	if _, ok := r.Withdraw(id); ok {
		t.Error("the value was withdrawn while the retry claims it")
	}
	r, ok := retry.authorAt(5).Abandon(r, id, claim).Withdraw(id)
	if !ok || len(r.Live) != 1 || r.Live[0].Value.Kind != KindEnd {
		t.Errorf("withdrawn: %v, and the record keeps %v; want only the expiry", ok, r.Live)
	}
	if _, ok := r.Withdraw(id); ok {
		t.Error("a value that is gone was reported as withdrawn")
	}
}
