package kv

import "github.com/starling-kv/starling/vclock"

// Moment is a sequence number that orders the changes stored by one node, across restarts. A later change
// always has a larger number. This holds even if the disk was wiped or rolled back in between, because the
// high bits hold a restart counter that never decreases.
type Moment uint64

// startBits is the number of high bits of a [Moment] that hold the node's restart counter.
const startBits = 22

// FirstMoment returns the sequence number at which a node's changes begin after a restart. The argument start
// is the value of the node's restart counter.
func FirstMoment(start uint64) Moment { return Moment(start << (64 - startBits)) }

// SharesStart reports whether a node assigned both sequence numbers without a restart in between.
func (m Moment) SharesStart(other Moment) bool { return (m^other)>>(64-startBits) == 0 }

// News notifies watchers that a node has stored a change to a record.
type News struct {
	Key    Key // key of the changed record, which may be that of a collection item
	At     Moment
	Digest uint64 // identifies the new record, so that duplicate reports can be dropped; 0 if the record was removed
	NMax   uint8
	Clock  vclock.Clock
}
