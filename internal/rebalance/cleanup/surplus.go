package cleanup

import (
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Record is a record that this node holds and owns no more.
type Record struct {
	Partition uint16
	Key       kv.Key
	Digest    uint64
	NMax      uint8
}

// settled reports whether the layout stays as it is, as far as the node knows, and
// the node is a member: no other layout is proposed, or waits to retire, or has to
// come because a member is gone.
func settled(v ring.View, self kv.NodeID) bool {
	_, member := v.Member(self)
	return member && len(v.Active()) == 1 && len(v.Members()) == len(v.Newest().Members())
}

// Leaves reports whether a node is leaving: it is a member of v, but not of the newest layout.
// The change of the layout waits until a leaving node has handed over its records, because it
// may have the last copy of some.
func Leaves(v ring.View, self kv.NodeID) bool {
	_, member := v.Member(self)
	newest := v.Newest()
	if !member || newest == nil {
		return false
	}
	_, stays := newest.Member(self)
	return !stays
}

// leastOwned returns the smallest n_max of which a node owns the records of a
// partition: it owns those of every larger one, too. It is over [kv.MaxN] if the
// node owns none.
func leastOwned(v ring.View, id kv.NodeID, p ring.Partition) uint8 {
	least := uint8(1)
	for least <= kv.MaxN && !v.Owns(id, p, int(least)) {
		least++
	}
	return least
}

// ask is what one owner is asked about: records, by their places in a batch.
type ask struct {
	to      kv.NodeID
	records []int
}

// asksOf says which owners must hold which records of a batch, each owner once.
func asksOf(v ring.View, batch []Record) []ask {
	var all []ask
	for i, r := range batch {
		for _, id := range v.Owners(ring.Partition(r.Partition), int(r.NMax)) {
			at := slices.IndexFunc(all, func(a ask) bool { return a.to == id })
			if at < 0 {
				at = len(all)
				all = append(all, ask{to: id})
			}
			all[at].records = append(all[at].records, i)
		}
	}
	return all
}

// ballot has, for each record of a batch, how many of its owners have not confirmed
// it yet.
type ballot []int

func newBallot(all []ask, records int) ballot {
	b := make(ballot, records)
	for _, a := range all {
		for _, i := range a.records {
			b[i]++
		}
	}
	for i, owners := range b {
		if owners == 0 {
			b[i] = 1 // nobody owns it: it stays
		}
	}
	return b
}

// count takes an owner's answer: which of the records that it was asked about it holds.
func (b ballot) count(a ask, held []bool) {
	for at, i := range a.records {
		if held[at] {
			b[i]--
		}
	}
}

// passed returns the records that all their owners hold.
func (b ballot) passed(batch []Record) []Record {
	var out []Record
	for i, r := range batch {
		if b[i] == 0 {
			out = append(out, r)
		}
	}
	return out
}
