package backupcmd

import (
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// heldSnapshots remembers the snapshots that nodes keep for this command. It is safe for concurrent use.
type heldSnapshots struct {
	mu      sync.Mutex
	targets []string // URLs that release the snapshots
}

func (h *heldSnapshots) addResponse(o base.AdminEndpoint, got schema.BackupTrees) {
	var held []backup.Want
	for _, p := range got.Partitions {
		if p.Snapshot != 0 && !slices.ContainsFunc(held, func(w backup.Want) bool { return w.Snapshot == p.Snapshot }) {
			held = append(held, backup.Want{Partition: p.Partition, Snapshot: p.Snapshot})
		}
	}
	if len(held) > 0 {
		h.addTargets(o.URL + "/backup/release" + wantsQuery(held))
	}
}

func (h *heldSnapshots) addTargets(targets ...string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.targets = append(h.targets, targets...)
}

func (h *heldSnapshots) releaseAll(ctx context.Context) {
	h.mu.Lock()
	defer h.mu.Unlock()
	var requests sync.WaitGroup
	for _, target := range h.targets {
		requests.Go(func() { releaseSnapshots(ctx, target) })
	}
	requests.Wait()
}

// fetchFromHomes requests snapshots from o, the partitions' first replica. If a bucket's home zone makes another replica the home,
// only that one has a consistent snapshot without a change of home, so o redirects there. In the result, the field Home names the
// node that keeps the snapshot, unless that is o.
func (s *Cluster) fetchFromHomes(
	ctx context.Context, o base.AdminEndpoint, wants []backup.Want, held *heldSnapshots,
) (schema.BackupTrees, error) {
	got, err := requestTrees(ctx, o, wants, "&snapshot=true&redirect=true")
	refusal, refused := errors.AsType[*kv.Error](err)
	if refused && (refusal.Code == kv.CodeBadRequest || s.isUnwritable(o.Name)) { // release 0.5 does not know the parameter redirect
		got, err = fetchSnapshot(ctx, o, wants, s.isUnwritable(o.Name))
	}
	if held.addResponse(o, got); err != nil {
		return got, err
	}
	redirected := make(map[string][]*schema.PartitionTree)
	for i, p := range got.Partitions {
		if p.Home != "" {
			redirected[p.Home] = append(redirected[p.Home], &got.Partitions[i])
		}
	}
	var requests sync.WaitGroup
	for name, trees := range redirected {
		requests.Go(func() {
			if home, reachable := s.findMember(name); reachable {
				trees = retakeSnapshots(ctx, home, trees, held)
			}
			retakeSnapshots(ctx, o, trees, held)
			for _, p := range trees {
				p.Home = ""
			}
		})
	}
	requests.Wait()
	return got, nil
}

// retakeSnapshots replaces inconsistent snapshots with consistent ones from o, and returns those that it could not replace.
func retakeSnapshots(
	ctx context.Context, o base.AdminEndpoint, trees []*schema.PartitionTree, held *heldSnapshots,
) (left []*schema.PartitionTree) {
	if len(trees) == 0 {
		return nil
	}
	partitions := make([]int, len(trees))
	for i, p := range trees {
		partitions[i] = p.Partition
	}
	got, err := fetchSnapshot(ctx, o, wantWhole(partitions), false)
	if held.addResponse(o, got); err != nil || len(got.Partitions) != len(trees) {
		return trees
	}
	for i, p := range got.Partitions {
		first := trees[i]
		if p.Unsettled {
			left = append(left, first)
			continue
		}
		p.Home, p.EarlierOwners = first.Home, first.EarlierOwners
		p.Unreachable = slices.Compact(slices.Sorted(slices.Values(slices.Concat(p.Unreachable, first.Unreachable))))
		*first = p
	}
	return left
}
