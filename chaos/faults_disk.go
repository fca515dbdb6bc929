package chaos

import (
	"context"
	"crypto/rand"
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
	if err := errors.Join(group.Set(limit, device+" 1000000"), group.Add(h.life.PID())); err != nil {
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
	probe := func(ctx context.Context) error { return t.probe(ctx, in.episode, h, h, 1) }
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
	stop, err := rig.FailSyncs(ctx, h.life.PID())
	if err != nil {
		return effect{}, err
	}
	failing := time.Now()
	return effect{
		during: func(ctx context.Context) {
			for turn, stopped := 0, false; ctx.Err() == nil; turn++ {
				// The node must refuse as a coordinator, and as a replica of another one.
				acknowledged := t.probe(ctx, in.episode, h, in.members[turn%len(in.members)], []int{replicas, 1}[turn%2]) == nil
				if t.count(unsyncedWrites, !acknowledged); acknowledged {
					t.breakf("%s acknowledged a write although its syncs fail", h.name)
				}
				if !stopped && (t.storeOf(ctx, h) == "failed" || ctx.Err() != nil) {
					stopped = true
					t.measure(stopTime, time.Since(failing).Seconds())
				}
				_ = deadline.Sleep(ctx, pollEvery/2)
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

// probe writes a new key whose first owner is h, through the node via, and asks all of n owners to
// acknowledge. The workload's writes prove nothing about one disk, since two other owners suffice.
func (t *trial) probe(ctx context.Context, e *episode, h, via *host, n int) error {
	self := slices.Index(e.members, h)
	if !slices.ContainsFunc(e.owners, func(owners []int) bool { return owners[0] == self }) { // the node joins or leaves
		return fmt.Errorf("%s owns no key", h.name)
	}
	key := kv.Key{Bucket: t.work.bucket + "-probes"}
	for key.Name == "" || e.owners[partitionOf(key.Hash(), len(e.owners))][0] != self {
		key.Name = rand.Text()
	}
	how := strictWrite
	how.N, how.W, how.Blind = n, "all", true
	_, err := t.work.timed(ctx, via, 0, func(ctx context.Context) error {
		_, err := via.client.Put(ctx, key, client.Value{Data: []byte("probe")}, how)
		return err
	})
	return err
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
