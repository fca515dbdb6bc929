package ring

import (
	"errors"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// ErrOverruled means that [Prospect.Reconcile] rejected a view, because it has withdrawn a layout that the cluster has adopted.
var ErrOverruled = errors.New("the other node has withdrawn a layout that this cluster uses")

// Reconcile returns the view that the node self has after it learns the view in. own and p are the node's state. from is the
// node whose view it is, or 0 if that is unknown.
//
// The result is normally the merge of the views. The exceptions concern a lost withdrawal: a member withdraws a proposal, and
// loses its disk when only a non-member knows of that. The members then go on with the change.
//
//   - A member that has adopted the layout accepts the withdrawal only from another member, for which the change must wait.
//     Otherwise the old layout may be retired already, and the two layouts would serve requests independently.
//   - A node that has completed the change rejects the withdrawal from everyone.
//   - A node that knows the withdrawal gives up its view for one that has completed the change.
func (p Prospect) Reconcile(own, in View, self, from kv.NodeID) (View, error) {
	_, isMember := own.Member(self)
	_, isFromMember := own.Member(from)
	if slices.ContainsFunc(own.active, func(l *Layout) bool { return l.IsAbsent(from) && in.isRetired(l.hash) }) {
		isFromMember = false // the change does not wait for an absent member either
	}
	switch {
	case own.Overrules(in), isMember && !isFromMember && own.IsRevertedBy(in):
		return own, ErrOverruled
	case in.Overrules(own) && (!isMember || !p.maySplit(own, in, self)):
		return in, nil
	}
	return own.Merge(in)
}

// maySplit reports whether two conflicting views may belong to the sides of a network partition, one of which has removed
// nodes of the other. [Prospect.Yields] decides such a conflict.
func (p Prospect) maySplit(own, in View, self kv.NodeID) bool {
	_, stays := in.Member(self)
	return !stays || slices.ContainsFunc(own.Members(), func(m Member) bool {
		there, named := in.Member(m.ID)
		return named && !there.IsPlaceholder() && p.IsGone(m.ID)
	})
}
