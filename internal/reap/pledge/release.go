package pledge

import (
	"slices"

	"github.com/starling-kv/starling/kv"
)

// Anchors is the number of a partition's first owners that take part in all of its rounds, whatever they have pledged. They
// keep the partition's reap number, so even a bucket with n=1 needs more than one.
const Anchors = 3

// CountWitnesses returns how many of a layout's members, including the participants, must store a round's number before the
// round removes anything. They are more than half even without any one of them, so every start quorum includes one.
func CountWitnesses(members int) int { return min(members, (members+1)/2+1) }

// Query asks a member for a [Report].
type Query struct {
	Partitions Set // the partitions whose numbers are wanted
}

// Report is a member's reply to a [Query]. The member reads the numbers after all other fields.
type Report struct {
	Stored     Version // the version of the requester's pledge on the member's disk
	View       uint64  // the digest of the member's pending view
	Registered bool    // a rollback of the member's disk has been ruled out
	Refused    Scope   // the records that the member refuses
	// Numbers and Reserved hold the reap numbers and their reservations, by partition.
	Numbers, Reserved map[uint16]uint64
}

// Withdrawal is a member's attempt to accept records that an earlier pledge may have excluded.
type Withdrawal struct {
	Self    kv.NodeID
	Scope   Scope   // the records to accept
	Version Version // the member's current pledge, which does not exclude them
	View    uint64  // the digest of the member's pending view
	Members []kv.NodeID
	// Anchors returns the anchors of a partition in each layout of that view.
	Anchors func(partition uint16) [][]kv.NodeID
}

// FindReleased returns the records that the member may accept once it has stored the reap numbers in the reports. For each
// partition, two conditions must hold:
//
//   - An anchor that has stored the current pledge accepts the records itself, and so knows their reap number. Otherwise all
//     anchors must have stored it. No round that leaves the member out can complete from then on.
//   - The pledge survives the loss of that anchor's disk. So half of the anchors in each layout have stored it, or else half
//     of all members, not counting its author.
func FindReleased(w Withdrawal, reports map[kv.NodeID]Report) Scope {
	isMissing := func(id kv.NodeID) bool {
		r := reports[id]
		return id != w.Self && (r.Stored != w.Version || r.View != w.View)
	}
	others := slices.DeleteFunc(slices.Clone(w.Members), func(id kv.NodeID) bool { return id == w.Self || isMissing(id) })
	released := make(Scope)
	for bucket, partitions := range w.Scope {
		released[bucket] = partitions.Filter(func(p uint16) bool {
			knowsNumber, allReplied := false, true
			for _, anchors := range w.Anchors(p) {
				replied := slices.DeleteFunc(slices.Clone(anchors), isMissing)
				if 2*len(replied) < len(anchors) && 2*len(others) < len(w.Members) {
					return false
				}
				allReplied = allReplied && len(replied) == len(anchors)
				knowsNumber = knowsNumber || slices.ContainsFunc(replied, func(id kv.NodeID) bool {
					return reports[id].Registered && !reports[id].Refused.Has(bucket, p)
				})
			}
			return knowsNumber || allReplied
		})
	}
	return released
}

// State is the part of the protocol that a member stores only on its own disk.
type State struct {
	// Refused includes everything that a pledge of this member excludes, as long as a round may rely on that pledge.
	Refused Scope
	// DataLosses is the member's count of data losses for which Refused is valid.
	DataLosses uint64
	// Start is the number of the member's last start with a release that keeps pledges.
	Start uint64
}
