package ring

import (
	"cmp"
	"encoding/binary"
	"errors"
	"slices"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// Removal records that a node was removed from the cluster by members that were not a majority. The remaining
// members may still be running on the other side of a network partition, and may have made a conflicting
// removal of their own.
type Removal struct {
	ID kv.NodeID
	// By lists the members that took part in the removal, in ascending order. A member takes part if it is
	// known to have stored the removal while the operator's request was being handled. The list has 1 to
	// [MaxRemovers] entries.
	By []kv.NodeID
}

// MaxRemovers is the maximum length of [Removal.By]. When two sides of a network partition have removed each
// other, the side with the longer list wins. Lists are truncated to this length, so two larger sides tie on
// size.
const MaxRemovers = 1024

// RemovedBy returns the members that removed the given node, if the removal lacked a majority. Such a removal
// can still be overturned; see [Prospect.Yields]. RemovedBy returns nil if the node left voluntarily or a
// majority removed it, which is final.
func (p Prospect) RemovedBy(id kv.NodeID) []kv.NodeID {
	if i, found := slices.BinarySearchFunc(p.Few, id, Removal.compare); found {
		return p.Few[i].By
	}
	return nil
}

// Yields reports whether the local node must accept the news that it was removed from the cluster. teller is
// the node that sent the news, and by lists the members that made the removal. If a majority made it, by is
// empty and Yields returns true.
//
// The two sides of a network partition may have removed each other, and only one may continue. A majority
// always wins. Otherwise the removal made by more members wins, and the smallest node id breaks a tie. Both
// sides compare the same fixed lists of members, so they never both yield.
func (p Prospect) Yields(teller kv.NodeID, by []kv.NodeID) bool {
	if len(by) == 0 {
		return true
	}
	own, removed := p.findRemovers(unionIDs([]kv.NodeID{teller}, by))
	return !removed || len(own) > 0 && compareSides(own, by) > 0
}

// findRemovers reports whether any of the given nodes was removed from the cluster, and by which members. If
// several were removed, it returns the largest group of removers. by is nil if any of the removals is final,
// as when a majority made it.
func (p Prospect) findRemovers(ids []kv.NodeID) (by []kv.NodeID, removed bool) {
	for _, id := range ids {
		if !p.IsGone(id) {
			continue
		}
		removers := p.RemovedBy(id)
		if len(removers) == 0 {
			return nil, true
		}
		if !removed || compareSides(removers, by) < 0 {
			by, removed = removers, true
		}
	}
	return by, removed
}

// compareSides compares two sides of a network partition that have removed each other, given as lists of node
// ids. The side that wins and keeps running sorts first.
func compareSides(a, b []kv.NodeID) int {
	return cmp.Or(cmp.Compare(len(b), len(a)), slices.Compare(a, b))
}

// Decided notes which members made a removal of nodes, if they were not a majority of v. The note later
// decides which side continues if two sides of a network partition have removed each other.
//
// p is the state after the removal, "before" is the state before it, and "by" lists the members that made it.
// The result is p with a [Removal] for each newly removed node, or p unchanged if a majority made the
// removal.
func (p Prospect) Decided(v View, before Prospect, by []kv.NodeID) Prospect {
	members := v.Members()
	if len(by) == 0 || 2*len(by) > len(members) {
		return p
	}
	by = slices.Sorted(slices.Values(by))
	by = by[:min(len(by), MaxRemovers)]
	var few []Removal
	for _, m := range members {
		if p.IsGone(m.ID) && !before.IsGone(m.ID) {
			few = append(few, Removal{ID: m.ID, By: by})
		}
	}
	p.Few = mergeRemovals(p.Few, few)
	return p
}

// Disown handles a conflict that the local node has won: two sides of a network partition have removed each
// other, and [Prospect.Yields] has returned false. It takes the same arguments as Yields. The result marks
// the losing side (teller and the members in by) as removed. The caller merges the result into p.
func (p Prospect) Disown(teller kv.NodeID, by []kv.NodeID) Prospect {
	next := Prospect{Gone: unionIDs([]kv.NodeID{teller}, by)}
	if own, _ := p.findRemovers(next.Gone); len(own) > 0 {
		for _, id := range next.Gone {
			next.Few = append(next.Few, Removal{ID: id, By: own})
		}
	}
	return next
}

// Foreign reports whether a peer's view comes from the other side of a network partition, so that the local
// node must ignore it. Merging such a view would remove the local node from the cluster, no matter which side
// has the right to continue. self and v are the local node's id and view, and other is the peer's view.
//
// The peer's view is foreign if it has a layout that is unknown to v, and that layout:
//
//   - keeps a node that the local side has removed,
//   - drops the local node, and
//   - drops most of v's remaining members.
//
// The last condition spares a layout that was made by a node that simply had not learned of the removal yet.
func (p Prospect) Foreign(v, other View, self kv.NodeID) bool {
	if _, member := v.Member(self); !member || len(p.Gone) == 0 {
		return false
	}
	return slices.ContainsFunc(other.active, func(l *Layout) bool {
		_, named := l.Member(self)
		return !named && !v.Knows(l.hash) &&
			slices.ContainsFunc(l.members, func(m Member) bool { return p.IsGone(m.ID) }) && !p.hasMostMembers(v, l)
	})
}

// hasMostMembers reports whether the layout l contains at least half of the members of v, not counting those
// that have permanently left.
func (p Prospect) hasMostMembers(v View, l *Layout) bool {
	in, out := 0, 0
	for _, m := range v.Members() {
		_, named := l.Member(m.ID)
		switch {
		case p.IsGone(m.ID):
		case named:
			in++
		default:
			out++
		}
	}
	return in >= out
}

// Repented returns the state with which a removed node rejoins the cluster under a new id. The node was on
// the losing side of a network partition, so that side's decisions are void. The result therefore has no
// proposed layout, and undoes the removals that lacked a majority. It never undoes the removal of the node's
// old id, which is the argument "former".
func (p Prospect) Repented(former kv.NodeID) Prospect {
	return Prospect{Gone: slices.DeleteFunc(slices.Clone(p.Gone), func(id kv.NodeID) bool {
		return id != former && len(p.RemovedBy(id)) > 0
	})}
}

func (r Removal) compare(id kv.NodeID) int { return cmp.Compare(r.ID, id) }

func (r Removal) equal(o Removal) bool { return r.ID == o.ID && slices.Equal(r.By, o.By) }

// mergeRemovals returns the union of two lists of removals, sorted by node id. Given two removals of the same
// node, it keeps the one that more members supported.
func mergeRemovals(a, b []Removal) []Removal {
	if len(b) == 0 {
		return a
	}
	all := slices.Concat(a, b)
	slices.SortFunc(all, func(x, y Removal) int { return cmp.Or(cmp.Compare(x.ID, y.ID), compareSides(x.By, y.By)) })
	return slices.Clip(slices.CompactFunc(all, func(x, y Removal) bool { return x.ID == y.ID }))
}

// appendRemovals appends the number of removals, and then for each the node id, the number of supporting
// members, and their ids.
func appendRemovals(dst []byte, few []Removal) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(few)))
	for _, r := range few {
		dst = binary.BigEndian.AppendUint64(dst, uint64(r.ID))
		dst = wire.AppendUint64s(dst, r.By)
	}
	return dst
}

// readRemovals decodes [Prospect.Few], the optional list of removals at the end of an encoded [Prospect].
func readRemovals(r *wire.Reader) []Removal {
	if r.Err() != nil || r.Len() == 0 {
		return nil
	}
	few := wire.ReadList(r, 8, MaxGone, func() Removal {
		return Removal{ID: kv.NodeID(r.Uint64()), By: wire.ReadUint64s[kv.NodeID](r, MaxRemovers)}
	})
	r.RejectIf(len(few) == 0)
	return few
}

var errRemovals = errors.New("removals are unsorted, have no supporters, or name nodes that are not gone")

// checkRemovals validates p.Few after decoding. The list must be sorted by node id. Each of its nodes must
// also be in p.Gone, and must have a nonempty, sorted By list.
func (p Prospect) checkRemovals() error {
	for i, r := range p.Few {
		if i > 0 && p.Few[i-1].ID >= r.ID || !p.IsGone(r.ID) || len(r.By) == 0 || !isAscending(r.By) {
			return errors.Join(errRemovals, wire.ErrBadValue)
		}
	}
	return nil
}

func isAscending(ids []kv.NodeID) bool {
	return slices.IsSortedFunc(ids, func(a, b kv.NodeID) int { return cmp.Or(cmp.Compare(a, b), -1) })
}
