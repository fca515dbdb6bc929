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
func (t *trial) limitMemory(ctx context.Context, in injection) (effect, error) {
	h := in.victim()
	in.notef("%s has 256 MiB, twice the load", h.name)
	group, err := rig.Memory.NewGroup()
	if err != nil {
		return effect{}, err
	}
	kill(h)
	if err := errors.Join(group.Set("memory.limit_in_bytes", "256M"), t.start(ctx, h, group.Enter())); err != nil {
		return effect{}, errors.Join(err, group.Close())
	}
	if err := retry(ctx, func() error { return errors.Join(t.revive(ctx), t.whole(ctx, h)) }); err != nil {
		return effect{}, errors.Join(err, group.Close())
	}
	t.work.setRate(2 * t.Rate)
	return effect{during: t.watchLiveness(in.episode, h), heal: func(ctx context.Context) error {
		t.work.setRate(t.Rate)
		kill(h) // or the node would go on by the limit that it has read
		return errors.Join(group.Close(), t.start(ctx, h, nil))
	}}, nil
}

// limitFiles leaves a node the files that it has open, and no other.
func (t *trial) limitFiles(_ context.Context, in injection) (effect, error) {
	h := in.victim()
	in.notef("%s can open no file", h.name)
	former, err := rig.LimitFiles(h.life.PID(), 3)
	return effect{during: t.watchLiveness(in.episode, h), heal: func(context.Context) error {
		_, _ = rig.LimitFiles(h.life.PID(), former) // the process may have crashed, which is noted elsewhere
		return nil
	}}, err
}

func (t *trial) limitProcessor(_ context.Context, in injection) (effect, error) {
	h := in.victim()
	in.notef("%s has 3%% of a processor", h.name)
	group, err := rig.Processor.NewGroup()
	if err != nil {
		return effect{}, err
	}
	if err := errors.Join(group.Set("cpu.cfs_period_us", "100000"), group.Set("cpu.cfs_quota_us", "3000"), group.Add(h.life.PID())); err != nil {
		return effect{}, errors.Join(err, group.Close())
	}
	return effect{during: t.watchLiveness(in.episode, h), heal: func(context.Context) error { return group.Close() }}, nil
}

// watchLiveness returns a function that asks a healthy member whether it takes a starved one for down.
func (t *trial) watchLiveness(e *episode, h *host) func(context.Context) {
	return func(ctx context.Context) {
		at := slices.IndexFunc(e.members, func(m *host) bool { return !slices.Contains(e.victims, m) })
		for at >= 0 && e.links == nil && deadline.Sleep(ctx, time.Second/2) == nil {
			if c, _, err := t.view(ctx, e.members[at]); err == nil {
				t.count(starvedAlive, slices.ContainsFunc(c.Nodes, func(n schema.Node) bool { return n.Name == h.name && n.Alive && n.Member }))
			}
		}
	}
}
