package readrepair

import (
	"slices"

	"github.com/starling-kv/starling/kv"
)

// Reply is one replica's reply to a read of a key.
type Reply struct {
	From   kv.NodeID
	Record kv.Record
	// InSync is false while the replica is catching up after data loss. ReapNumber is the number of the
	// latest tombstone garbage collection round that the replica has applied to the key's partition.
	InSync     bool
	ReapNumber uint64
}

// Repair tells one stale replica, Target, where to pull a key from.
type Repair struct {
	Target  kv.NodeID
	Sources []kv.NodeID // replicas to pull from, in order; together they have everything that Target lacks
}

// planRepairs returns one Repair for each stale replica, in the order of replies. If some replica has the
// complete record, each Repair has a single source. Each reply must come from a different replica.
func planRepairs(replies []Reply) []Repair {
	replies = slices.DeleteFunc(slices.Clone(replies), maybeRolledBack(replies))
	var merged kv.Record
	for _, r := range replies {
		merged = merged.Merge(r.Record)
	}
	complete := slices.DeleteFunc(slices.Clone(replies), func(r Reply) bool { return !r.Record.Covers(merged) })
	var repairs []Repair
	for _, r := range replies {
		if r.Record.Covers(merged) {
			continue
		}
		if len(complete) > 0 {
			// Spread the load of the repairs evenly over the replicas that have the complete record.
			from := complete[len(repairs)%len(complete)]
			repairs = append(repairs, Repair{Target: r.From, Sources: []kv.NodeID{from.From}})
			continue
		}
		repairs = append(repairs, Repair{Target: r.From, Sources: pickSources(r, replies)})
	}
	return repairs
}

// maybeRolledBack returns a predicate for replies that are unsafe to repair from, because they could
// resurrect deleted values. A reply is unsafe if its replica is catching up after data loss, and is also
// behind a healthy replica in tombstone garbage collection. Such a replica's disk may have been rolled back.
func maybeRolledBack(replies []Reply) func(Reply) bool {
	var highest uint64
	for _, r := range replies {
		if r.InSync {
			highest = max(highest, r.ReapNumber)
		}
	}
	return func(r Reply) bool { return !r.InSync && r.ReapNumber < highest }
}

// pickSources chooses replicas that together have every version of the key that the stale replica r lacks.
// Each of them adds a version that the earlier ones do not have.
func pickSources(r Reply, replies []Reply) (from []kv.NodeID) {
	known := r.Record
	for _, other := range replies {
		if !known.Covers(other.Record) {
			known = known.Merge(other.Record)
			from = append(from, other.From)
		}
	}
	return from
}
