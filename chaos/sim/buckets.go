package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/release"
)

// enableHomes makes [plan.HomedBucket] linearizable, by giving each key a home: one replica that orders its
// writes. It retries until all members have the change.
func (w *world) enableHomes(f plan.Fault) {
	retry := func() {
		w.sched.Schedule(w.sched.Now()+200*time.Millisecond, "homes once more", func() { w.enableHomes(f) })
	}
	m := w.machines[f.Node]
	if m.process == nil {
		retry()
		return
	}
	core, change := m.process.Core, bucket.Change{Policy: bucket.LWW, Home: true, DefaultN: m.process.defaultN}
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), operatorTimeout)
		defer cancel()
		unreached, err := core.PutBucket(ctx, plan.HomedBucket, change)
		// The scenes rely on the homes. So go on as if the unreachable member had failed just after the check of all members.
		if errors.Is(err, bucket.ErrRefused) && strings.Contains(err.Error(), "did not respond") {
			next, _ := core.Buckets().Put(plan.HomedBucket, change, m.id, time.Now())
			if core.OldestRelease() >= release.V09 {
				next = next.MarkLeaderless(plan.HomedBucket, true)
			}
			err = errors.Join(err, core.MergeBucketTable(next))
		}
		w.sched.Post("homes at "+m.name, func(uint64) {
			w.sched.Tracef("%s: homes, unheard %v, %v", m.name, unreached, err)
			if err != nil || len(unreached) > 0 {
				retry()
				return
			}
			w.history.HomesEnabledAt = w.history.NextSeq()
		})
	})
}

// pledgeTime is how long a healthy cluster needs until garbage collection makes use of replicas_only.
const pledgeTime = 3 * time.Second

// enableReplicasOnly gives the default bucket that property at the first running node. Faults may keep it from taking effect.
func (w *world) enableReplicasOnly() {
	i := slices.IndexFunc(w.machines, func(m *machine) bool { return m.process != nil })
	if i < 0 {
		return
	}
	core, name := w.machines[i].process.Core, plan.DefaultKey(0).Bucket
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), operatorTimeout)
		defer cancel()
		e, _ := core.Buckets().Get(name)
		e.ReplicasOnly = true
		unreached, err := core.PutBucket(ctx, name, bucket.Change{Properties: e.Properties, KeepPolicy: true})
		w.sched.Post("replicas_only is set", func(uint64) { w.sched.Tracef("replicas_only, unheard %v, %v", unreached, err) })
	})
}

// changeN makes a node change the default bucket's replication factor n.
func (w *world) changeN(f plan.Fault) {
	m := w.machines[f.Node]
	if m.process == nil {
		return
	}
	core, n := m.process.Core, 1+f.Other
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), operatorTimeout)
		defer cancel()
		unreached, err := core.PutBucket(ctx, plan.DefaultKey(0).Bucket, bucket.Change{Properties: bucket.Properties{N: n}, KeepPolicy: true})
		w.sched.Post("n changed at "+m.name, func(uint64) { w.sched.Tracef("%s: n=%d, unheard %v, %v", m.name, n, unreached, err) })
	})
}

// waitForNewN waits until all values of the bucket have been migrated to its latest n, and reports a
// violation if that takes too long.
func (w *world) waitForNewN() {
	for started := w.sched.Now(); slices.ContainsFunc(w.members(), (*machine).hasMixedN); w.wait(time.Second) {
		if w.sched.Now()-started > healTimeout {
			w.violatef("buckets", "the migration to the bucket's new n does not finish on a healed cluster: %s", w.describeBucket())
			return
		}
	}
}

// hasMixedN reports whether the node knows a bucket whose values are still being migrated to a new n.
func (m *machine) hasMixedN() bool {
	return m.process != nil && len(m.process.Buckets().Migrating()) > 0
}

// isSwitchingToHomes reports whether the node knows a bucket whose migration after turning homes on has not ended.
func (m *machine) isSwitchingToHomes() bool {
	return m.hasMixedN() && slices.ContainsFunc(m.process.Buckets().Migrating(), func(name string) bool {
		e, _ := m.process.Buckets().Get(name)
		return e.LeaderlessUntil != 0
	})
}

// describeBucket returns each member's settings for the default bucket, for a failure report.
func (w *world) describeBucket() string {
	var all []string
	for _, m := range w.members() {
		if m.process != nil {
			e, _ := m.process.Buckets().Get(plan.DefaultKey(0).Bucket)
			all = append(all, fmt.Sprintf("%s: %+v", m.name, e))
		}
	}
	return strings.Join(all, "; ")
}
