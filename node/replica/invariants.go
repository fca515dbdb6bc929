package replica

import (
	"github.com/starling-kv/starling/internal/base/invariant"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// assertWrite checks a change that a write or a repair makes to old.
func (r *Replica) assertWrite(slot kv.Slot, old kv.Record, c storage.Change) {
	if c.Unchanged {
		return
	}
	if c.Record.NMax < old.NMax {
		invariant.Failf("%v: the record's n falls from %d to %d", slot.Key, old.NMax, c.Record.NMax)
	}
	// The replica would go on to acknowledge an earlier home's writes, and lose them in the merge with this record.
	if known := r.HomeEpoch(slot.Partition); slot.Target == 0 && c.Record.HomeNumber() > known {
		invariant.Failf("%v: a record of epoch %#x is stored while epoch %#x is still accepted", slot.Key, c.Record.HomeNumber(), known)
	}
}

// assertNotLowered checks a reap number or epoch that is about to be written to the disk.
func (n *numberTable) assertNotLowered(partition uint16, to uint64) {
	if stored := n.getStored(partition); to < stored {
		invariant.Failf("the number %s falls from %#x to %#x", n.metaKey(partition), stored, to)
	}
}
