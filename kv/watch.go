package kv

import "github.com/starling-kv/starling/vclock"

// Moment is a sequence number that orders the changes stored by one node, across restarts. A later change
// always has a larger number. This holds even if the disk was wiped or rolled back in between, because the
// node then restarts with a higher start number.
type Moment uint64

// startBits is the number of high bits of a [Moment] that hold the node's start number.
const startBits = 22

// FirstMoment returns the sequence number that precedes all changes made during the node's run with the given
// start number.
func FirstMoment(start uint64) Moment { return Moment(start << (64 - startBits)) }

// News notifies watchers that a node has stored a change to a record.
type News struct {
	Key    Key // key of the changed record, which may be an item
	At     Moment
	Digest uint64 // digest of the new record; 0 if the record was removed
	NMax   uint8
	Clock  vclock.Clock
}
