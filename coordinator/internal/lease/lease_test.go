package lease

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

var cart = kv.Key{Bucket: "cart", Name: "ann"}

// If the last request that waits for a key gives up, the lease that its predecessor has left for it must be
// released. Otherwise other nodes would wait until the lease expires.
func TestAbandonedLeaseIsReleased(t *testing.T) {
	var l keyQueues
	q, _, err := l.lockKey(t.Context(), cart)
	if err != nil {
		t.Fatal(err)
	}
	l.Join(cart, 2, newUnlockedKey) // simulate a second request that waits for the key
	held := &Lease{key: cart, requested: time.Now()}
	if unused := l.unlockKey(q, cart, held); unused != nil {
		t.Error("the lease was released although a procedure waits for it")
	}
	if unused := l.leaveQueue(q, cart); unused != held {
		t.Error("the lease was not returned for release")
	}
	if l.Len() != 0 {
		t.Error("the empty queue was not removed")
	}
}
