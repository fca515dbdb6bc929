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

// limitMemory restarts a node in a control group with little memory, and doubles the load. The restart is
// needed because a node reads its memory limit only at startup.
func (t *tester) limitMemory(ctx context.Context, in injection) (activeFault, error) {
	h := in.pickVictim()
	in.notef("%s limited to 256 MiB, load doubled", h.name)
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
		// Restart the node, or it would keep using the limit that it read at startup.
		killHosts(h)
		return errors.Join(group.Close(), t.startNode(ctx, h, nil))
	}}, nil
}

// limitFiles lowers a node's limit on open files so that it cannot open another file or socket.
func (t *tester) limitFiles(_ context.Context, in injection) (activeFault, error) {
	h := in.pickVictim()
	in.notef("%s cannot open more files", h.name)
	former, err := rig.LimitFiles(h.process.PID(), 3)
	return activeFault{during: t.watchLiveness(in.faultRecord, h), heal: func(context.Context) error {
		// This fails if the process has crashed, which recordExit reports.
		_, _ = rig.LimitFiles(h.process.PID(), former)
		return nil
	}}, err
}

func (t *tester) limitCPU(_ context.Context, in injection) (activeFault, error) {
	h := in.pickVictim()
	in.notef("%s limited to 3%% of a CPU", h.name)
	group, err := rig.CPU.NewGroup()
	if err != nil {
		return activeFault{}, err
	}
	if err := errors.Join(group.Set("cpu.cfs_period_us", "100000"), group.Set("cpu.cfs_quota_us", "3000"), group.Add(h.process.PID())); err != nil {
		return activeFault{}, errors.Join(err, group.Close())
	}
	return activeFault{during: t.watchLiveness(in.faultRecord, h), heal: func(context.Context) error { return group.Close() }}, nil
}

// watchLiveness returns a function that polls a healthy member, and records whether that member still
// considers the resource-starved node h a live member.
func (t *tester) watchLiveness(e *faultRecord, h *host) func(context.Context) {
	return func(ctx context.Context) {
		at := slices.IndexFunc(e.members, func(m *host) bool { return !slices.Contains(e.victims, m) })
		for at >= 0 && e.partition == nil && deadline.Sleep(ctx, time.Second/2) == nil {
			if c, _, err := t.fetchView(ctx, e.members[at]); err == nil {
				t.recordOutcome(starvedAlive, slices.ContainsFunc(c.Nodes, func(n schema.Node) bool { return n.Name == h.name && n.Alive && n.Member }))
			}
		}
	}
}
