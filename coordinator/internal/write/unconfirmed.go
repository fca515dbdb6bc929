package write

import (
	"sync"

	"github.com/starling-kv/starling/kv"
)

// unconfirmedWrites is the set of listed increments that this node has coordinated, and has not seen reach a majority. It need not
// survive a restart: the node then writes new sums, so the lists of the old ones stay as they are. The caller must hold the lock.
type unconfirmedWrites struct {
	sync.Mutex

	recent, older map[keyedWrite]struct{}
}

// maxUnconfirmed limits each of the two generations of [unconfirmedWrites] to about 2 MiB. Only failed writes stay in them.
const maxUnconfirmed = 1 << 15

// keyedWrite identifies a write, even if a client uses its ID for several keys.
type keyedWrite struct {
	id      kv.WriteID
	keyHash uint64
}

func (u *unconfirmedWrites) add(w keyedWrite) {
	if u.recent == nil || len(u.recent) >= maxUnconfirmed {
		u.recent, u.older = make(map[keyedWrite]struct{}), u.recent
	}
	u.recent[w] = struct{}{}
}

func (u *unconfirmedWrites) contains(w keyedWrite) bool {
	_, ok := u.recent[w]
	if !ok {
		_, ok = u.older[w]
	}
	return ok
}

func (u *unconfirmedWrites) remove(w keyedWrite) {
	delete(u.recent, w)
	delete(u.older, w)
}
