package coordinator

import (
	"slices"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/hints"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// plan says who takes part in a request on one key under one view.
type plan struct {
	view      ring.View // with one active layout at least
	partition ring.Partition
	n         int
	// groups are, for each layout, the owners that count: the first n.
	groups [][]kv.NodeID
	// widths are the other values of n that the bucket's keys may have been written with. The
	// request needs its count among the first owners for each of them, too; groups lists these
	// owners after those for n. wide is the largest n, 0 if there is only one.
	widths bucket.Widths
	wide   int
}

// newPlan places the key under the view.
func newPlan(v ring.View, key kv.Key, n int) (plan, error) {
	if v.Newest() == nil {
		return plan{}, &kv.Error{
			Code: kv.CodeNotReady, Outcome: kv.NotApplied,
			Message: "this node knows no layout yet: it waits for the cluster to be bootstrapped, or to be joined to one",
		}
	}
	return planOf(v, v.Partition(key.Hash()), n), nil
}

func planOf(v ring.View, p ring.Partition, n int) plan {
	return plan{view: v, partition: p, n: n, groups: v.OwnersByLayout(p, n)}
}

// owners are the first k owners of every active layout, each once. The slice is
// the caller's.
func (p plan) owners(k int) []kv.NodeID { return slices.Clone(p.view.Owners(p.partition, k)) }

// only returns the plan of a read of one owner.
func (p plan) only(id kv.NodeID) plan {
	p.groups, p.widths, p.wide = [][]kv.NodeID{{id}}, 0, 0
	return p
}

// owns reports whether id is an owner that counts.
func (p plan) owns(id kv.NodeID) bool {
	return slices.ContainsFunc(p.groups, func(g []kv.NodeID) bool { return slices.Contains(g, id) })
}

// standIns are the nodes that may take the place of owners out of reach, in
// the order of the newest layout's preference list beyond the owners.
func (p plan) standIns() []kv.NodeID {
	return hints.StandIns(p.view.Newest().Owners(p.partition), func(id kv.NodeID) bool { return p.owns(id) || p.down(id) })
}

// keeps reports whether id is to hold the record.
func (p plan) keeps(id kv.NodeID, r kv.Record) bool {
	return int(r.NMax) >= max(p.n, p.wide) || p.view.Owns(id, p.partition, int(r.NMax))
}

// name is what the operator calls the node.
func (p plan) name(id kv.NodeID) string {
	if m, ok := p.view.Member(id); ok {
		return m.Name
	}
	return id.String()
}

// down reports whether the operator took the node down: it is not tried.
func (p plan) down(id kv.NodeID) bool {
	m, ok := p.view.Member(id)
	return ok && m.State == ring.StateDown
}

// answers is how many answers c asks for, in the layout where it asks for most.
func (p plan) answers(c Count) int {
	if c.byZone() || p.wide > 0 {
		return p.tally(c).Need()
	}
	return most(c, p.groups)
}

// check refuses a count that no cluster of this size, or with these zones, can
// reach, before anything is sent.
func (p plan) check(what string, c Count) error {
	if c.word == countLocalQuorum {
		return p.checkZone(what, c)
	}
	if !c.isNumber() {
		return nil
	}
	switch count, owners := c.number, len(p.groups[0]); {
	case count < 1:
		return badRequest("%s=%d: ask for at least one answer", what, count)
	case count > p.n:
		return badRequest("%s=%d asks for more answers than n=%d has replicas: lower %s or raise n", what, count, p.n, what)
	case count > owners:
		return badRequest("%s=%d cannot be reached: n=%d has only %d owners in a cluster of %d members: "+
			"lower %s to at most %d, or ask for a quorum of the owners that there are with %s=quorum",
			what, count, p.n, owners, len(p.view.Newest().Members()), what, owners, what)
	}
	return nil
}

// fence is that of a call under the plan's view.
func (p plan) fence() Fence { return Fence{Digest: p.view.Digest()} }

// send is sendOff for a call that waits.
func send[R any](p plan, call func(Fence) (R, error)) (R, error) {
	return awaited(func(done func(R, error)) {
		sendOff(p, func(f Fence, done func(R, error)) { done(call(f)) }, done)
	})
}

// sendOff makes a call under the plan's view, and again with the whole view if the node lacks some of it.
func sendOff[R any](p plan, call func(Fence, func(R, error)), done func(R, error)) {
	call(p.fence(), func(got R, err error) {
		if full, again := p.fuller(err); again {
			call(full, done)
			return
		}
		done(got, err)
	})
}
