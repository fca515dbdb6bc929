package bufpool

import "testing"

// Whatever was returned to the pool, a buffer must be empty, large enough, and at most a quarter too large.
func TestGetFitsRequest(t *testing.T) {
	for power := 1; power <= 2*maxBytes; power *= 2 {
		for _, n := range []int{power - 1, power, power + 1, power + power/4, power + power/4 + 1} {
			Put(make([]byte, n/2, n))
			b := Get(n)
			if len(b) != 0 || cap(b) < n || cap(b) > n+n/4 {
				t.Fatalf("Get(%d) returned length %d and capacity %d", n, len(b), cap(b))
			}
			Put(append(b, 1))
		}
	}
}

func TestBuffersAreReused(t *testing.T) {
	for range 100 { // a sync.Pool may drop any single buffer
		first := Get(65 << 10)[:1]
		Put(first)
		if second := Get(66 << 10)[:1]; &first[0] == &second[0] {
			return
		}
	}
	t.Error("no buffer was reused")
}
