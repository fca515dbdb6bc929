package read

import (
	"slices"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/invariant"
	"github.com/starling-kv/starling/kv"
)

// assertQuorum recounts the replies of a successful read without its tally. A strict quorum read must have merged the
// records of a majority of replicas that are in sync, for every layout and every n.
func (r *quorumRead) assertQuorum() {
	if r.Need != quorum.Quorum || r.Sloppy {
		return
	}
	for _, group := range r.Plan.Groups {
		unread := slices.DeleteFunc(slices.Clone(group), func(id kv.NodeID) bool {
			return id == r.CountSelf || slices.ContainsFunc(r.Replies, func(a Reply) bool { return a.From == id && a.Err == nil && a.InSync })
		})
		if len(group) > 0 && 2*len(unread) >= len(group) {
			invariant.Failf("%v: a quorum read succeeds without %v of the replicas %v", r.Key, unread, group)
		}
	}
}
