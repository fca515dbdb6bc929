package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// FetchFromMembers requests a JSON document from all the members concurrently. It returns the responses by name, and the
// errors of the other members.
func FetchFromMembers[T any](ctx context.Context, s *Client, members []Member, path string) (all map[string]*T, failures error) {
	var requests sync.WaitGroup
	responses, errs := make([]T, len(members)), make([]error, len(members))
	for i, o := range members {
		requests.Go(func() {
			errs[i] = SendWithinRate(ctx, func() error { return s.GetJSON(ctx, o.URL+path, &responses[i]) })
		})
	}
	requests.Wait()
	all = make(map[string]*T)
	for i, o := range members {
		if errs[i] != nil {
			failures = errors.Join(failures, fmt.Errorf("%s: %w", o.Name, errs[i]))
		} else {
			all[o.Name] = &responses[i]
		}
	}
	return all, failures
}

func (s *router) listOwners(partition int) []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.cluster.Layout.Partitions[partition]
}

// markGaps sets Unread, Lost, NoQuorum and HasOwnN in the summaries of snapshots that were just taken.
func (s *Client) markGaps(ctx context.Context, summaries []backup.Summary) error {
	wasRead := make(map[string]bool)
	for i := range summaries {
		for _, name := range s.listOwners(summaries[i].Partition) {
			wasRead[name] = wasRead[name] || !slices.Contains(summaries[i].Unreachable, name)
		}
	}
	members := slices.DeleteFunc(s.ReachableMembers(), func(o Member) bool { return !wasRead[o.Name] })
	reports, err := FetchFromMembers[schema.RepairState](ctx, s, members, "/repairs")
	if len(reports) == 0 && err != nil {
		return fmt.Errorf("%w: check for data loss: %w", repository.ErrAgain, err)
	}
	var factors backup.BucketFactors
	if slices.ContainsFunc(summaries, func(l backup.Summary) bool { return len(l.Unreachable) > 0 }) {
		if factors, err = s.fetchFactors(ctx, reports); err != nil {
			return err
		}
	}
	for i := range summaries {
		assessPartition(&summaries[i], s.listOwners(summaries[i].Partition), factors, reports)
	}
	return nil
}

// fetchFactors returns the replication factors of the cluster's buckets.
func (s *Client) fetchFactors(ctx context.Context, reports map[string]*schema.RepairState) (backup.BucketFactors, error) {
	var defaults bucket.Factors
	for _, report := range reports {
		defaults |= bucket.FactorsOf(report.DefaultN)
	}
	documents, err := s.FetchBuckets(ctx)
	return backup.ParseBucketFactors(documents, cmp.Or(defaults, bucket.FactorsOf(defaultReplicas))), err
}

// findUnreadFactors returns the replication factors for which a snapshot may lack acknowledged writes. A write that a majority of n
// replicas has stored is missing only if all of that majority were missed.
func findUnreadFactors(owners, unreachable []string) (factors bucket.Factors) {
	missed := 0
	for n := 1; n <= kv.MaxN; n++ {
		if n <= len(owners) && slices.Contains(unreachable, owners[n-1]) {
			missed++
		}
		if 2*missed > min(n, len(owners)) {
			factors |= bucket.FactorsOf(n)
		}
	}
	return factors
}

// assessPartition sets l.Unread, l.Lost, l.NoQuorum and l.HasOwnN, given the partition's preference list and the members' reports.
func assessPartition(l *backup.Summary, owners []string, factors backup.BucketFactors, reports map[string]*schema.RepairState) {
	l.Unread = backup.Unread{N: l.Unread.N | findUnreadFactors(owners, l.Unreachable), Buckets: factors}
	mayBeIntact := slices.ContainsFunc(owners, func(name string) bool {
		return !slices.Contains(l.Unreachable, name) && (reports[name] == nil || reports[name].Copies == nil)
	})
	for name, report := range reports {
		if report.Copies != nil && !slices.Contains(l.Unreachable, name) {
			l.Lost = l.Lost || slices.Contains(report.Copies.Lost, l.Partition)
			mayBeIntact = mayBeIntact || report.Copies.Intact.Has(l.Partition)
		}
	}
	// The nodes declare a loss only a moment after all replicas are back. Until then, emptied disks must not pass for data.
	if !mayBeIntact {
		l.NoQuorum, l.NoQuorumN = true, 0
	}
	l.HasOwnN = !l.HasWholeGap() && l.Unread.N&collectSmallerN(reports) != 0
}

// collectSmallerN returns each n that some keys may have although their bucket's n is larger.
func collectSmallerN(reports map[string]*schema.RepairState) (factors bucket.Factors) {
	for _, report := range reports {
		factors |= collectFactors(report.SmallerN)
	}
	return factors
}

// reportBackup tells the nodes about a finished backup or restore point, and reports whether any has recorded it.
func (s *Client) reportBackup(ctx context.Context, info schema.BackupInfo, gaps backup.Gaps) bool {
	info.Lost, info.Unread, info.Inconsistent = len(gaps[backup.GapLost]), len(gaps[backup.GapUnread]), len(gaps[backup.GapInconsistent])
	return s.broadcastJSON(ctx, "/backup/made", info) > 0
}
