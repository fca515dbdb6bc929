package plan

import (
	"slices"

	"github.com/starling-kv/starling/internal/release"
)

// WithUpgrade returns p with one node that begins with the previous release. One such node is enough to turn off all new features.
// It is the first node that p restarts, if there is one, so that the features come and go during the run.
func (p Plan) WithUpgrade() Plan {
	restarts := func(f Fault) bool {
		return f.Node < p.Nodes && slices.Contains([]FaultKind{Kill, PowerCut, Blackout, Wipe, Rollback}, f.Kind)
	}
	p.UpgradedNode = 1 + int(p.Seed%uint64(p.Nodes))
	if i := slices.IndexFunc(p.Faults, restarts); i >= 0 {
		p.UpgradedNode = 1 + p.Faults[i].Node
	}
	return p
}

// ChooseRelease returns the release that a node runs after a number of starts. The node of [Plan.WithUpgrade] is upgraded at its
// second start, rolled back at its third, and so on.
func (p Plan) ChooseRelease(node, starts int) release.Number {
	if node+1 == p.UpgradedNode && starts%2 == 1 {
		return release.Previous
	}
	return release.Current
}
