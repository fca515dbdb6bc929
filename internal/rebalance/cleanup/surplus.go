package cleanup

import (
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Record identifies a record that this node stores but does not own.
type Record struct {
	Partition uint16
	Key       kv.Key
	Digest    uint64
	NMax      uint8
}

// isStableMember reports whether self is a member and no topology change is pending: no layout is proposed or
// waiting to be retired, and no member is gone.
func isStableMember(v ring.View, self kv.NodeID) bool {
	_, member := v.Member(self)
	return member && len(v.Active()) == 1 && len(v.Members()) == len(v.Newest().Members())
}

// IsLeaving reports whether a node is a member of v but not of its newest layout. The topology change waits
// until a leaving node has handed off its records, because it may have the last copy of some.
func Leaves(v ring.View, self kv.NodeID) bool {
	_, member := v.Member(self)
	newest := v.Newest()
	if !member || newest == nil {
		return false
	}
	_, stays := newest.Member(self)
	return !stays
}

// minOwnedN returns the smallest replication factor at which a node is a replica of a partition. The node
// also owns all records with a larger factor. The result exceeds [kv.MaxN] if the node is never a replica.
func minOwnedN(v ring.View, id kv.NodeID, p ring.Partition) uint8 {
	least := uint8(1)
	for least <= kv.MaxN && !v.Owns(id, p, int(least)) {
		least++
	}
	return least
}

// replicaQuery lists the records that one replica must confirm, as indexes into a batch.
type replicaQuery struct {
	to      kv.NodeID
	records []int
}

// groupByReplica returns one query for each node that is a replica of some record in the batch.
func groupByReplica(v ring.View, batch []Record) []replicaQuery {
	var all []replicaQuery
	for i, r := range batch {
		for _, id := range v.Owners(ring.Partition(r.Partition), int(r.NMax)) {
			at := slices.IndexFunc(all, func(a replicaQuery) bool { return a.to == id })
			if at < 0 {
				at = len(all)
				all = append(all, replicaQuery{to: id})
			}
			all[at].records = append(all[at].records, i)
		}
	}
	return all
}

// ballot counts, for each record of a batch, the replicas that have not confirmed it yet.
type ballot []int

func newBallot(all []replicaQuery, records int) ballot {
	b := make(ballot, records)
	for _, a := range all {
		for _, i := range a.records {
			b[i]++
		}
	}
	for i, owners := range b {
		if owners == 0 {
			b[i] = 1 // keep a record that has no replicas
		}
	}
	return b
}

// addReply counts a replica's reply. held has one element for each record in the query.
func (b ballot) addReply(a replicaQuery, held []bool) {
	for at, i := range a.records {
		if held[at] {
			b[i]--
		}
	}
}

// confirmedRecords returns the records that all of their replicas have confirmed.
func (b ballot) confirmedRecords(batch []Record) []Record {
	var out []Record
	for i, r := range batch {
		if b[i] == 0 {
			out = append(out, r)
		}
	}
	return out
}
