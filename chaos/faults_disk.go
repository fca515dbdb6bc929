package chaos

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/chaos/rig"
	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
)

func (*trial) slowDisk(_ context.Context, in injection) (effect, error) {
	h := in.victim()
	in.notef("%s writes 1 MB/s", h.name)
	device, err := h.disk.Device()
	if err != nil {
		return effect{}, err
	}
	group, err := rig.BlockIO.NewGroup()
	if err != nil {
		return effect{}, err
	}
	const limit = "blkio.throttle.write_bps_device"
	if err := errors.Join(group.Set(limit, device+" 1000000"), group.Add(h.pid())); err != nil {
		return effect{}, errors.Join(err, group.Close())
	}
	return effect{heal: func(context.Context) error { return errors.Join(group.Set(limit, device+" 0"), group.Close()) }}, nil
}

func (*trial) freezeDisk(_ context.Context, in injection) (effect, error) {
	h := in.victim()
	in.notef("%s frozen", h.name)
	return effect{heal: func(context.Context) error { return h.disk.Thaw() }}, h.disk.Freeze()
}

// fillDisk takes all free space at once, as another program on the machine might.
func (t *trial) fillDisk(ctx context.Context, in injection) (effect, error) {
	h := in.victim()
	in.notef("%s full", h.name)
	if err := errors.Join(t.noteOwners(ctx, in.episode), h.disk.Fill()); err != nil {
		return effect{}, err
	}
	probe := t.prober(in.episode, h)
	return effect{
		during: func(ctx context.Context) {
			// Until the node notices, it may rightly write to space that its files already have.
			for t.storeOf(ctx, h) != "full" && deadline.Sleep(ctx, pollEvery) == nil {
				continue
			}
			for deadline.Sleep(ctx, pollEvery) == nil {
				t.count(fullWrites, client.CodeOf(probe(ctx)) == kv.CodeDiskFull)
				t.count(fullReads, t.work.readOld(ctx, h) == nil)
			}
		},
		heal: func(ctx context.Context) error {
			if err := h.disk.Free(); err != nil || len(in.mix) > 1 {
				return err
			}
			freed := time.Now()
			err := retry(ctx, func() error { return errors.Join(t.revive(ctx), probe(ctx)) })
			t.measure(writableTime, time.Since(freed).Seconds())
			return err
		},
	}, nil
}

// failDisk fails all syncs of a node, and restarts the node afterwards, as the runbook says.
func (t *trial) failDisk(ctx context.Context, in injection) (effect, error) {
	h := in.victim()
	in.notef("syncs of %s fail", h.name)
	if err := t.noteOwners(ctx, in.episode); err != nil {
		return effect{}, err
	}
	stop, err := rig.FailSyncs(ctx, h.pid())
	if err != nil {
		return effect{}, err
	}
	probe, failing := t.prober(in.episode, h), time.Now()
	return effect{
		during: func(ctx context.Context) {
			for stopped := false; ctx.Err() == nil; _ = deadline.Sleep(ctx, pollEvery/2) {
				acknowledged := probe(ctx) == nil
				if t.count(unsyncedWrites, !acknowledged); acknowledged {
					t.breakf("%s acknowledged a write although its syncs fail", h.name)
				}
				if !stopped && (t.storeOf(ctx, h) == "failed" || ctx.Err() != nil) {
					stopped = true
					t.measure(stopTime, time.Since(failing).Seconds())
				}
			}
		},
		heal: func(ctx context.Context) error {
			stop()
			kill(h)
			return t.start(ctx, h, nil)
		},
	}, nil
}

// storeOf returns the state of a node's store, or nothing if the node does not answer.
func (t *trial) storeOf(ctx context.Context, h *host) string {
	_, self, _ := t.view(ctx, h)
	return self.Store
}

// prober returns a function that writes, through a node, a new key which that node must acknowledge.
func (t *trial) prober(e *episode, h *host) func(context.Context) error {
	owners, self := e.owners, slices.Index(e.members, h)
	owns := func(partition []int) bool { return slices.Contains(partition, self) }
	return func(ctx context.Context) error {
		if !slices.ContainsFunc(owners, owns) { // the node joins or leaves
			return fmt.Errorf("%s owns no key", h.name)
		}
		return t.work.writeAll(ctx, h, func(key kv.Key) bool { return owns(owners[partitionOf(key.Hash(), len(owners))]) })
	}
}

// cutPower drops all that no node has synced, and boots the nodes anew.
func (t *trial) cutPower(_ context.Context, in injection) (effect, error) {
	in.notef("%d nodes on %s", len(in.members), t.Filesystem)
	var err error
	for _, h := range in.members {
		h.life.doomed.Store(true)
		err = errors.Join(err, h.disk.CutPower())
	}
	kill(in.members...)
	return effect{heal: func(ctx context.Context) error {
		for _, h := range in.members {
			if err := h.disk.Unmount(ctx); err != nil {
				return err
			}
			if err := h.disk.Mount(ctx); err != nil {
				return fmt.Errorf("after the power cut: %w", err)
			}
		}
		return errors.Join(rig.Reboot(ctx, t.Dir), t.startAll(ctx, in.members))
	}}, err
}
