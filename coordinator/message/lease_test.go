package message

import (
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

func TestLeases(t *testing.T) {
	now := time.Unix(100, 0)
	acquire := func(l *LeaseTable, holder, id uint64, at time.Duration) bool {
		return l.Handle(LeaseRequest{Key: cart, ID: id, Holder: holder}, now.Add(at)) == nil
	}
	release := func(l *LeaseTable, id uint64, at time.Duration) bool {
		return l.Handle(LeaseRequest{Key: cart, ID: id, Release: true}, now.Add(at)) == nil
	}
	var l LeaseTable
	for i, tt := range []struct {
		got, want bool
	}{
		{acquire(&l, 1, 1, 0), true},
		{acquire(&l, 1, 2, time.Second), true}, // the holder may take a new lease
		{release(&l, 1, time.Second), true},    // a late release of the first lease has no effect
		{acquire(&l, 2, 3, time.Second), false},
		{acquire(&l, 1, 4, time.Second), false}, // holder 2 was just refused, so it is next in line, ahead of holder 1
		{release(&l, 2, time.Second), true},
		{acquire(&l, 1, 4, time.Second), false},
		{acquire(&l, 2, 5, time.Second), true},
		{acquire(&l, 1, 6, 2*time.Second), false},
		{acquire(&l, 1, 6, time.Second+LeaseTime), true}, // holder 2 never released lease 5, but it has expired
		{release(&l, 6, 2*LeaseTime), true},
		{acquire(&l, 2, 7, 2*LeaseTime), true},
		{acquire(&LeaseTable{NotBefore: now.Add(time.Second)}, 1, 1, 0), false},
	} {
		if tt.got != tt.want {
			t.Errorf("case %d: the request succeeded: %v, want the opposite", i, tt.got)
		}
	}
	for i := range 10_000 {
		_ = l.Handle(LeaseRequest{Key: kv.Key{Bucket: "b", Name: strconv.Itoa(i)}, ID: 1, Holder: 1}, now.Add(time.Duration(i)*time.Second))
	}
	if len(l.granted) > 200 {
		t.Errorf("the table keeps %d leases, want expired ones dropped", len(l.granted))
	}
}

// A process has given up its first lease and uses its second. The test tries every sequence of up to six of its messages, which may
// be late or duplicated. Once the second lease is granted, no other process may get one.
func TestLateMessagesKeepLease(t *testing.T) {
	now := time.Unix(100, 0)
	current := LeaseRequest{Key: cart, ID: 2, Holder: 1}
	messages := []LeaseRequest{{Key: cart, ID: 1, Holder: 1}, {Key: cart, ID: 1, Holder: 1, Release: true}, current}
	var extend func(sequence []LeaseRequest)
	extend = func(sequence []LeaseRequest) {
		var table LeaseTable
		isGranted := false
		for _, req := range sequence {
			isGranted = (table.Handle(req, now) == nil && req.ID == current.ID) || isGranted
		}
		if isGranted && table.Handle(LeaseRequest{Key: cart, ID: 3, Holder: 2}, now) == nil {
			t.Fatalf("two processes hold a lease after %+v", sequence)
		}
		if len(sequence) < 6 {
			for _, req := range messages {
				extend(append(sequence, req))
			}
		}
	}
	extend(nil)
}
