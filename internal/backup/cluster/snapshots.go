package cluster

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

const (
	releaseTimeout = 5 * time.Second
	// snapshotLease is how long a node keeps a follower's snapshot without a renewal. A follower takes snapshots constantly, so
	// most faults leave some behind, and each one keeps all data that is overwritten afterwards on the disk.
	snapshotLease   = 30 * time.Second
	renewalInterval = snapshotLease / 6
)

// heldSnapshots remembers the snapshots that nodes keep for this command. It is safe for concurrent use.
type heldSnapshots struct {
	router     *router
	leaseParam string // empty for the nodes' default, which is long enough to need no renewal

	mu      sync.Mutex
	targets []string // URLs that release the snapshots
}

// startLeases returns an empty set of snapshots with short leases, which it renews until release is called.
func (s *router) startLeases(ctx context.Context) (held *heldSnapshots, release func()) {
	held = &heldSnapshots{router: s, leaseParam: "&lease=" + snapshotLease.String()}
	ctx, stop := context.WithCancel(ctx)
	var renewing sync.WaitGroup
	renewing.Go(func() {
		for deadline.Sleep(ctx, renewalInterval) == nil {
			held.postToAll(ctx, held.leaseParam)
		}
	})
	return held, func() {
		stop()
		renewing.Wait()
		held.releaseAll(ctx)
	}
}

// takeSnapshots requests Merkle trees and snapshots from o. params holds further query parameters. A node that cannot take a
// snapshot because its disk is unwritable is read without one.
func (h *heldSnapshots) takeSnapshots(
	ctx context.Context, o Member, wants []backup.Want, params string, unwritable bool,
) (schema.BackupTrees, error) {
	got, err := h.router.requestTrees(ctx, o, wants, "&snapshot=true"+params+h.leaseParam)
	if _, refused := errors.AsType[*kv.Error](err); refused && unwritable {
		got, err = h.router.fetchTrees(ctx, o, wants)
		for i := range got.Partitions {
			got.Partitions[i].Unsettled = true
		}
	}
	var held []backup.Want
	for _, p := range got.Partitions {
		if p.Snapshot != 0 && !slices.ContainsFunc(held, func(w backup.Want) bool { return w.Snapshot == p.Snapshot }) {
			held = append(held, backup.Want{Partition: p.Partition, Snapshot: p.Snapshot})
		}
	}
	if len(held) > 0 {
		h.addTargets(o.URL + "/backup/release" + wantsQuery(held))
	}
	return got, err
}

func (h *heldSnapshots) addTargets(targets ...string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.targets = append(h.targets, targets...)
}

func (h *heldSnapshots) releaseAll(ctx context.Context) { h.postToAll(context.WithoutCancel(ctx), "") }

// postToAll ignores failures. A snapshot then expires by itself, and a read that still needs it takes a new one.
func (h *heldSnapshots) postToAll(ctx context.Context, params string) {
	var requests sync.WaitGroup
	h.mu.Lock()
	for _, target := range h.targets {
		requests.Go(func() { _ = h.router.network.Call(ctx, releaseTimeout, http.MethodPost, target+params, &struct{}{}) })
	}
	h.mu.Unlock()
	requests.Wait()
}
