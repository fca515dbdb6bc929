package ring

import (
	"cmp"
	"encoding/binary"
	"errors"
	"slices"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// Removal records that a node was removed from the cluster by members that were not a majority. The remaining
// members may still be running on the other side of a network partition, and may have made a conflicting
// removal of their own.
type Removal struct {
	ID kv.NodeID
	// By lists, in ascending order, the members that supported the removal: those known to have stored it
	// when it was requested. It has 1 to [MaxRemovers] entries.
	By []kv.NodeID
}

// MaxRemovers is the maximum length of [Removal.By]. If both sides of a network partition have more members
// than this, they count as equally large.
const MaxRemovers = 1024

// RemovedBy returns the members that removed the node id from the cluster, if they were not a majority. It
// returns nil if a majority removed the node or the node left voluntarily. Both of those cases are final.
func (p Prospect) RemovedBy(id kv.NodeID) []kv.NodeID {
	if i, found := slices.BinarySearchFunc(p.Few, id, Removal.compare); found {
		return p.Few[i].By
	}
	return nil
}

// Yields reports whether the local node must accept that it was removed from the cluster. "teller" is the
// node that reported the removal, and "by" lists the members that decided it. An empty list stands for a
// majority, as in [Prospect.RemovedBy].
//
// During a network partition, each side may have removed nodes of the other. Then only one side continues: a
// majority wins, then the larger side, then the side with the smallest node id. A side consists of the
// members that supported its removal when it was requested. Those lists never change, so the two sides never
// both yield.
func (p Prospect) Yields(teller kv.NodeID, by []kv.NodeID) bool {
	if len(by) == 0 {
		return true
	}
	own, removed := p.findRemovers(unionIDs([]kv.NodeID{teller}, by))
	return !removed || len(own) > 0 && compareSides(own, by) > 0
}

// findRemovers reports whether any of the given nodes was removed from the cluster, and returns the members
// that removed it, or nil if a majority did. If several nodes were removed, a removal by a majority takes
// precedence, and then the one with the most members.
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

// Decided returns p, noting the members that removed the nodes that are gone in p but not in the earlier state
// "before". "by" lists the members that decided the removal. If they are not a majority of v, Decided adds a
// [Removal] for each of those nodes. Otherwise it returns p unchanged.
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

// Disown returns a Prospect that marks the other side of a network partition as removed. That side consists
// of the node that reported the local node's removal (teller) and the members that decided it (by). The local
// node merges the result into p if its own side wins; see [Prospect.Yields].
func (p Prospect) Disown(teller kv.NodeID, by []kv.NodeID) Prospect {
	next := Prospect{Gone: unionIDs([]kv.NodeID{teller}, by)}
	if own, _ := p.findRemovers(next.Gone); len(own) > 0 {
		for _, id := range next.Gone {
			next.Few = append(next.Few, Removal{ID: id, By: own})
		}
	}
	return next
}

// Foreign reports whether a peer's view ("other") comes from across a network partition, from nodes that the
// local side has removed from the cluster. "self" is the local node's id, and v is its view. The node must
// not merge a foreign view: that would remove the node itself, even if the other side is the one that must
// stop.
//
// A view is foreign if it has a layout unknown to v that contains a removed node, omits self, and omits most
// of v's remaining members. A layout that keeps most of those members is not foreign: its author simply had
// not learned of the removal yet.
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

// Repented returns the Prospect for a node that has accepted its own removal, because its side of a network
// partition lost to the other side. It drops the proposed layout and undoes the removals that lacked a
// majority. The node's old id, "former", stays removed.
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

// readRemovals decodes the optional list of removals at the end of an encoded prospect.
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

// checkRemovals returns an error if the decoded removals are unsorted, have no supporters, or name a node
// that is not gone.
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
