package sim

import (
	"context"
	"strconv"
	"time"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
)

// createBucket gives the default bucket the properties of a mixed plan, and waits until they are in effect.
func (w *world) createBucket() {
	var err error
	w.runAndWait("create the bucket", func() {
		ctx, cancel := context.WithTimeout(context.Background(), operatorTimeout)
		defer cancel()
		_, err = w.machines[0].process.PutBucket(ctx, w.key(0).Bucket, w.plan.Mix.Bucket)
	})
	if err != nil {
		w.violatef("availability", "the bucket cannot be created on a healthy cluster: %v", err)
	}
	w.waitForNewN()
	if w.plan.Mix.Bucket.ReplicasOnly {
		w.wait(pledgeTime)
	}
}

// acceptCounter records which increments the counter includes that the read r has returned.
func (w *world) acceptCounter(r *check.Operation, v coordinator.Value) {
	rest, err := strconv.ParseUint(string(v.Data), 10, 64)
	w.history.ForEachWrite(r.Key, func(o *check.Operation) {
		if digit := uint64(3) << (2 * o.Slot); o.Kind == plan.AddToCounter && rest&digit != 0 {
			r.Result, rest = r.Result.With(o.ID), rest&^digit
		}
	})
	if err != nil || rest != 0 {
		w.violatef("count", "#%d returned %q, which is not a sum of increments that may have been applied", r.ID, v.Data)
	}
}

// probeAttempts is how often a request that must succeed is sent. The first may find a home or a connection that is gone.
const probeAttempts = 3

// requireSuccess adds an operation to the history and runs it, with majorities unless it sets R. If it keeps failing,
// requireSuccess reports a violation of the given checker. The client must have finished its planned operations.
func (c *client) requireSuccess(checker string, o plan.Op) {
	w, n := c.w, c.w.plan.Mix.Bucket.N
	o.N, o.R, o.W, o.Client = n, max(o.R, n/2+1), n/2+1, c.index
	var r *check.Operation
	for range probeAttempts {
		members := w.runningMembers()
		o.ID, o.At = len(w.history.Ops), w.sched.Now()-w.zero
		o.Node = members[o.ID%len(members)].index
		r = &check.Operation{Op: o, Outcome: check.Pending}
		w.history.Ops, c.ops = append(w.history.Ops, r), []plan.Op{o}
		w.activeClients++
		c.scheduleNext()
		w.sched.Run(func() bool { return w.activeClients == 0 })
		if r.Outcome == check.OK {
			return
		}
		w.wait(time.Second)
	}
	w.violatef(checker, "a request keeps failing with %s: %v", r.Code, o)
}

// checkMixedState runs the final checks of a mixed plan on a healed cluster.
func (w *world) checkMixedState() {
	if !w.hasConverged() {
		w.waitForConvergence() // garbage collection may be changing one replica after another
	}
	if !w.hasConverged() {
		w.violatef("convergence", "the replicas of a healed cluster still differ after %v", healTimeout)
	}
	for _, m := range w.members() {
		w.checkTrees(m)
	}
	w.filterFalseSiblings() // none is excused in the reads below
	w.history.MarkConverged()
	for k := range w.plan.Keys {
		if k != w.plan.Mix.CounterKey && w.isTypedKey(k) {
			w.checkTypedKey(k)
			continue
		}
		w.addClient().requireSuccess("availability", plan.Op{Kind: plan.Read, Key: k, R: w.plan.Mix.Bucket.N, Context: plan.NoContext})
	}
	w.violations = append(w.violations, w.history.RecheckReads()...)
}
