package chaos

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/chaos/rig"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/node/api/schema"
)

// limitMemory restarts a node in a small control group, and doubles the load. A node reads its limit when it starts.
func (t *harness) limitMemory(ctx context.Context, in injection) (activeFault, error) {
	h := in.pickVictim()
	in.notef("%s has 256 MiB, twice the load", h.name)
	group, err := rig.Memory.NewGroup()
	if err != nil {
		return activeFault{}, err
	}
	killHosts(h)
	if err := errors.Join(group.Set("memory.limit_in_bytes", "256M"), t.startNode(ctx, h, group.CommandPrefix())); err != nil {
		return activeFault{}, errors.Join(err, group.Close())
	}
	if err := retry(ctx, func() error { return errors.Join(t.restartCrashed(ctx), t.checkHealthy(ctx, h)) }); err != nil {
		return activeFault{}, errors.Join(err, group.Close())
	}
	t.httpLoad.setRate(2 * t.Rate)
	return activeFault{during: t.watchLiveness(in.faultRecord, h), heal: func(ctx context.Context) error {
		t.httpLoad.setRate(t.Rate)
		killHosts(h) // or the node would go on by the limit that it has read
		return errors.Join(group.Close(), t.startNode(ctx, h, nil))
	}}, nil
}

// limitFiles leaves a node the files that it has open, and no other.
func (t *harness) limitFiles(_ context.Context, in injection) (activeFault, error) {
	h := in.pickVictim()
	in.notef("%s can open no file", h.name)
	former, err := rig.LimitFiles(h.process.PID(), 3)
	return activeFault{during: t.watchLiveness(in.faultRecord, h), heal: func(context.Context) error {
		_, _ = rig.LimitFiles(h.process.PID(), former) // the process may have crashed, which is noted elsewhere
		return nil
	}}, err
}

func (t *harness) limitCPU(_ context.Context, in injection) (activeFault, error) {
	h := in.pickVictim()
	in.notef("%s has 3%% of a processor", h.name)
	group, err := rig.CPU.NewGroup()
	if err != nil {
		return activeFault{}, err
	}
	if err := errors.Join(group.Set("cpu.cfs_period_us", "100000"), group.Set("cpu.cfs_quota_us", "3000"), group.Add(h.process.PID())); err != nil {
		return activeFault{}, errors.Join(err, group.Close())
	}
	return activeFault{during: t.watchLiveness(in.faultRecord, h), heal: func(context.Context) error { return group.Close() }}, nil
}

// watchLiveness returns a function that asks a healthy member whether it takes a starved one for down.
func (t *harness) watchLiveness(e *faultRecord, h *host) func(context.Context) {
	return func(ctx context.Context) {
		at := slices.IndexFunc(e.members, func(m *host) bool { return !slices.Contains(e.victims, m) })
		for at >= 0 && e.partition == nil && deadline.Sleep(ctx, time.Second/2) == nil {
			if c, _, err := t.fetchView(ctx, e.members[at]); err == nil {
				t.recordOutcome(starvedAlive, slices.ContainsFunc(c.Nodes, func(n schema.Node) bool { return n.Name == h.name && n.Alive && n.Member }))
			}
		}
	}
}
