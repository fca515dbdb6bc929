// Package bufpool reuses large byte buffers that are needed only briefly.
//
// Allocating such a buffer costs several times as much as copying a value into it: the memory is cleared, it
// is not in the processor's cache, and it brings the next garbage collection closer.
package bufpool

import (
	"math/bits"
	"sync"
)

// Only buffers with a capacity in this range are reused. Both limits are powers of two.
const (
	minBytes = 8 << 10
	maxBytes = 8 << 20
)

// pools holds the unused buffers of each size class, as *[]byte.
var pools = make([]sync.Pool, func() int { last, _ := sizeClass(maxBytes); return last + 1 }())

// sizeClass returns the index and the capacity of the smallest size class that holds n bytes. There are four
// classes for each power of two, so a buffer is less than a quarter larger than requested. n must be at least
// minBytes.
func sizeClass(n int) (index, capacity int) {
	shift := bits.Len(uint(n-1)) - 3
	steps := (n-1)>>shift + 1 // n in units of 1<<shift, rounded up; always 5, 6, 7 or 8, one for each of the four classes
	return 4*shift + steps, steps << shift
}

// Get returns an empty buffer with a capacity of at least n bytes. The memory may contain old data.
func Get(n int) []byte {
	if n < minBytes || n > maxBytes {
		return make([]byte, 0, n)
	}
	index, capacity := sizeClass(n)
	if b, ok := pools[index].Get().(*[]byte); ok {
		return *b
	}
	return make([]byte, 0, capacity)
}

// Put makes a buffer available to [Get], or drops it if its capacity is not that of a size class. The caller
// must not use the buffer's memory afterwards.
func Put(b []byte) {
	if cap(b) < minBytes || cap(b) > maxBytes {
		return
	}
	if index, capacity := sizeClass(cap(b)); capacity == cap(b) {
		pools[index].Put(new(b[:0]))
	}
}
