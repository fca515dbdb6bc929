package cluster

import (
	"context"
	"slices"
	"sync"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/node/api/schema"
)

// fetchFromHomes requests snapshots from o, the partitions' first replica. If a bucket's home zone makes another replica the home,
// only that one has a consistent snapshot without a change of home, so o redirects there. In the result, the field Home names the
// node that keeps the snapshot, unless that is o.
func (s *Client) fetchFromHomes(
	ctx context.Context, o Member, wants []backup.Want, held *heldSnapshots,
) (schema.BackupTrees, error) {
	got, err := held.takeSnapshots(ctx, o, wants, "&redirect=true", s.isUnwritable(o.Name))
	if err != nil {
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
	ctx context.Context, o Member, trees []*schema.PartitionTree, held *heldSnapshots,
) (left []*schema.PartitionTree) {
	if len(trees) == 0 {
		return nil
	}
	partitions := make([]int, len(trees))
	for i, p := range trees {
		partitions[i] = p.Partition
	}
	got, err := held.takeSnapshots(ctx, o, wantWhole(partitions), "", false)
	if err != nil || len(got.Partitions) != len(trees) {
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
