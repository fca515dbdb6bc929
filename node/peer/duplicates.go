package peer

import (
	"sync"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// windowBits is how far the calls of one sender may be reordered. It is far more than the number of calls
// that a transport lets a node have in flight.
const windowBits = 1 << 15

// replayWindow detects duplicate calls by the sequence numbers that their sender assigned, like the
// anti-replay window of IPsec (RFC 4303, section 3.4.3). It remembers which of the last windowBits numbers
// have arrived, and rejects all older numbers.
//
// Invariant: bit n % windowBits belongs to number n for last-windowBits < n <= last.
type window struct {
	last uint64
	came [windowBits / 64]uint64
}

// accept records number n and reports whether it is new. It returns false for a number that is too old to
// tell.
func (w *window) take(n uint64) bool {
	if n+windowBits <= w.last {
		return false
	}
	for ; w.last < n; w.last++ {
		if n-w.last > windowBits { // n is so far ahead that every remembered number leaves the window
			*w = window{last: n - windowBits}
		}
		w.clear(w.last + 1)
	}
	word, bit := n/64%(windowBits/64), uint64(1)<<(n%64)
	first := w.came[word]&bit == 0
	w.came[word] |= bit
	return first
}

func (w *window) clear(n uint64) { w.came[n/64%(windowBits/64)] &^= uint64(1) << (n % 64) }

// duplicateFilter keeps a replay window for each sending node. A node that restarts gets a new window,
// because its sequence numbers start again. It is safe for concurrent use.
type duplicates struct {
	mu      sync.Mutex
	senders map[kv.NodeID]*sender
}

type sender struct {
	start  uint64
	window window
}

// accept records a call and reports whether it is new rather than a duplicate. One process per node is enough
// to remember, because the calls of a process that has exited are lost with its connections.
func (d *duplicates) first(from transport.Peer, number uint64) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	s := d.senders[from.ID]
	if s == nil || s.start != from.Start {
		if d.senders == nil {
			d.senders = make(map[kv.NodeID]*sender)
		}
		s = &sender{start: from.Start}
		d.senders[from.ID] = s
	}
	return s.window.take(number)
}
