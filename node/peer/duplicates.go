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
type replayWindow struct {
	last uint64
	seen [windowBits / 64]uint64
}

// accept records number n and reports whether it is new. It returns false for a number that is too old to
// tell.
func (w *replayWindow) accept(n uint64) bool {
	if n+windowBits <= w.last {
		return false
	}
	for ; w.last < n; w.last++ {
		if n-w.last > windowBits { // n is so far ahead that every remembered number leaves the window
			*w = replayWindow{last: n - windowBits}
		}
		w.clearBit(w.last + 1)
	}
	word, bit := n/64%(windowBits/64), uint64(1)<<(n%64)
	first := w.seen[word]&bit == 0
	w.seen[word] |= bit
	return first
}

func (w *replayWindow) clearBit(n uint64) { w.seen[n/64%(windowBits/64)] &^= uint64(1) << (n % 64) }

// duplicateFilter keeps a replay window for each sending node. A node that restarts gets a new window,
// because its sequence numbers start again. It is safe for concurrent use.
type duplicateFilter struct {
	mu      sync.Mutex
	senders map[kv.NodeID]*senderState
}

type senderState struct {
	start  uint64
	window replayWindow
}

// accept records a call and reports whether it is new rather than a duplicate. One process per node is enough
// to remember, because the calls of a process that has exited are lost with its connections.
func (d *duplicateFilter) accept(from transport.Peer, number uint64) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	s := d.senders[from.ID]
	if s == nil || s.start != from.Start {
		if d.senders == nil {
			d.senders = make(map[kv.NodeID]*senderState)
		}
		s = &senderState{start: from.Start}
		d.senders[from.ID] = s
	}
	return s.window.accept(number)
}
