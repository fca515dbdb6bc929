package sim

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
)

// progressTimeout is how long a layout change may take while a member is down.
const progressTimeout = 2 * time.Minute

// checkProgress checks that the cluster does its work while the member of a [plan.Outage] is still down. All other faults of
// the plan have ended by then.
func (w *world) checkProgress() {
	i := slices.IndexFunc(w.plan.Faults, func(f plan.Fault) bool { return f.Kind == plan.Outage })
	if i < 0 {
		return
	}
	outage := w.plan.Faults[i]
	w.checkChangeProgress(w.machines[outage.Node])
	// Gossip tells a real node that it has left, and it exits. A simulated one may not find out, and would keep its watchers.
	for _, m := range w.machines {
		if m.isRemoved() {
			m.crash(loseNothing, true)
		}
	}
	var keys []int
	for k := range w.plan.Keys {
		if !w.mayDependOnDownMember(k, w.zero+outage.At) {
			keys = append(keys, k)
		}
	}
	for _, c := range w.clients {
		for _, k := range keys {
			read := plan.Op{Kind: plan.Read, Key: k, Context: plan.LastContext, InSession: c.session != 0}
			if w.mayContextNeed(w.machines[outage.Node], k) {
				read.Context = plan.NoContext
			}
			if len(c.tokens[k]) > 0 {
				c.requireSuccess("read progress", read)
			}
		}
	}
	// The write goes to a new key, so that the final checks still see what the plan has left in the others.
	newKey := w.plan.Keys
	w.addClient().requireSuccess("write progress", plan.Op{Kind: plan.Write, Key: newKey, Context: plan.NoContext, Condition: plan.Overwrite})
	w.checkWatchers("watch progress", append(keys, newKey))
}

// mayDependOnDownMember reports whether a client may have seen a write to key k that no running replica has: one that began
// before the member went down and has not reached a majority, or one that a fallback node may hold for the member.
func (w *world) mayDependOnDownMember(k int, downAt time.Duration) bool {
	return slices.ContainsFunc(w.history.Ops, func(o *check.Operation) bool {
		return o != nil && o.Key == k && (o.Sloppy || (o.MayBeApplied() && o.BeginTime <= downAt && !o.HasMajority()))
	})
}

// mayContextNeed reports whether a read of key k with an old context may need the member m. If the writes that the context
// covers were garbage-collected, each node that may store the key must confirm that it does not have them.
func (w *world) mayContextNeed(m *machine, k int) bool {
	b := w.plan.Mix.Bucket
	mayBeCollected := b.TTL > 0 || slices.ContainsFunc(w.plan.Ops, func(o plan.Op) bool {
		return o.Key == k && (o.Kind == plan.Delete || o.TTL > 0)
	})
	return mayBeCollected && (!b.ReplicasOnly || slices.Contains(w.ownersOf(w.key(k), b.N), m))
}

// checkChangeProgress checks that a layout change finishes if it was planned around the member that is down.
func (w *world) checkChangeProgress(down *machine) {
	isChanging := func(m *machine) bool {
		view, prospect := m.process.KnownLayouts()
		ahead := view.Ahead(prospect)
		return len(ahead.Active()) > 1 && ahead.Newest().IsAbsent(down.id)
	}
	for started := w.sched.Now(); slices.ContainsFunc(w.runningMembers(), isChanging); w.wait(time.Second) {
		if w.sched.Now()-started > progressTimeout {
			if !slices.ContainsFunc(w.runningMembers(), func(m *machine) bool { return m.isLeavingWithRecordsFor(down) }) {
				w.violatef("change progress", "the layout change does not finish without %s: %s", down.name, w.describeChanges())
			}
			return
		}
	}
}

// isLeavingWithRecordsFor reports whether m must wait for the target before it leaves, because it stores sloppy writes in its place.
func (m *machine) isLeavingWithRecordsFor(target *machine) bool {
	view, prospect := m.process.KnownLayouts()
	_, stays := view.Ahead(prospect).Newest().Member(m.id)
	targets, _ := m.process.Store().HintTargets()
	return !stays && slices.Contains(targets, target.id)
}

// runningMembers returns the machines that are up, and are members in the newest view.
func (w *world) runningMembers() []*machine {
	view, _ := w.newestView()
	return slices.DeleteFunc(slices.Clone(w.machines), func(m *machine) bool { return m.process == nil || !isMember(view, m.id) })
}
