package backupcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/node/api/schema"
)

// fetchFromMembers requests a JSON document from all the members concurrently. It returns the responses by name, and the
// errors of the other members.
func fetchFromMembers[T any](ctx context.Context, members []base.AdminEndpoint, path string) (all map[string]*T, failures error) {
	var mu sync.Mutex
	var requests sync.WaitGroup
	all = make(map[string]*T)
	for _, o := range members {
		requests.Go(func() {
			got := new(T)
			err := base.SendWithinRate(ctx, func() error { return base.GetJSON(ctx, o.URL+path, got) })
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				failures = errors.Join(failures, fmt.Errorf("%s: %w", o.Name, err))
			} else {
				all[o.Name] = got
			}
		})
	}
	requests.Wait()
	return all, failures
}

func (s *router) listOwners(partition int) []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.cluster.Layout.Partitions[partition]
}

// markGaps sets Lost and NoQuorum in the summaries of snapshots that were just taken. It uses the reports that starling
// doctor reads, so it also works with nodes of release 0.5.
func (s *Cluster) markGaps(ctx context.Context, summaries []backup.Summary) error {
	wasRead := make(map[string]bool)
	for i := range summaries {
		for _, name := range s.listOwners(summaries[i].Partition) {
			wasRead[name] = wasRead[name] || !slices.Contains(summaries[i].Unreachable, name)
		}
	}
	members := slices.DeleteFunc(s.reachableMembers(), func(o base.AdminEndpoint) bool { return !wasRead[o.Name] })
	reports, err := fetchFromMembers[schema.RepairState](ctx, members, "/repairs")
	if len(reports) == 0 && err != nil {
		return fmt.Errorf("%w: check for data loss: %w", repository.ErrAgain, err)
	}
	var factors []int
	if slices.ContainsFunc(summaries, func(l backup.Summary) bool { return len(l.Unreachable) > 0 }) {
		if factors, err = s.listFactors(ctx, reports); err != nil {
			return err
		}
	}
	for i := range summaries {
		assessPartition(&summaries[i], s.listOwners(summaries[i].Partition), factors, reports)
	}
	return nil
}

// listFactors returns the replication factors of the cluster's buckets, including the default.
func (s *Cluster) listFactors(ctx context.Context, reports map[string]*schema.RepairState) (factors []int, err error) {
	for _, report := range reports {
		factors = append(factors, cmp.Or(report.DefaultN, defaultReplicas))
	}
	documents, err := s.fetchBuckets(ctx)
	for _, b := range parseBuckets(documents) {
		factors = append(append(factors, b.N), b.NInUse...)
	}
	slices.Sort(factors)
	return slices.Compact(factors), err
}

// assessPartition sets l.Lost and l.NoQuorum, given the partition's preference list and the reports of the members.
func assessPartition(l *backup.Summary, owners []string, factors []int, reports map[string]*schema.RepairState) {
	missed, mayBeIntact := 0, false
	for i, name := range owners {
		switch report := reports[name]; {
		case slices.Contains(l.Unreachable, name):
			missed++
		case report == nil || report.Copies == nil:
			mayBeIntact = true
		}
		// A write that a majority of n replicas has stored is missing only if all of that majority were missed.
		hasFactor := slices.ContainsFunc(factors, func(n int) bool { return min(n, len(owners)) == i+1 })
		l.NoQuorum = l.NoQuorum || (hasFactor && 2*missed > i+1)
	}
	for name, report := range reports {
		if report.Copies != nil && !slices.Contains(l.Unreachable, name) {
			l.Lost = l.Lost || slices.Contains(report.Copies.Lost, l.Partition)
			mayBeIntact = mayBeIntact || report.Copies.Intact.Has(l.Partition)
		}
	}
	// The nodes declare a loss only a moment after all replicas are back. Until then, emptied disks must not pass for data.
	l.NoQuorum = l.NoQuorum || !mayBeIntact
}

// reportBackup tells the nodes about a finished backup or restore point, and reports whether any has recorded it.
func (s *Cluster) reportBackup(ctx context.Context, full schema.BackupInfo, gaps backup.Gaps) bool {
	basic := schema.BackupInfo{Time: full.Time, Complete: full.Complete}
	full.Lost, full.Unread, full.Inconsistent = len(gaps[backup.GapLost]), len(gaps[backup.GapUnread]), len(gaps[backup.GapInconsistent])
	recorded := s.broadcastJSON(ctx, "/backup/made", full)
	if full != basic && recorded < len(s.reachableMembers()) { // release 0.5 refuses the counts, and other nodes ignore a repetition
		basic.Complete = basic.Complete && len(gaps) == 0
		recorded += s.broadcastJSON(ctx, "/backup/made", basic)
	}
	return recorded > 0
}

// warnAboutGaps explains why a new backup is incomplete.
func warnAboutGaps(to io.Writer, gaps backup.Gaps) {
	if n := len(gaps[backup.GapUnread]) + len(gaps[backup.GapInconsistent]); n > 0 {
		base.Printf(to, "warning: %s had no consistent snapshot, so the backup may lack keys or hold part of an atomic change: "+
			"run the same command again once all members are reachable\n", english.Plural(n, "partition", ""))
	}
	if n := len(gaps[backup.GapLost]); n > 0 {
		base.Printf(to, "warning: the cluster has lost data in %s: restore an earlier backup, "+
			"run starling cluster acknowledge-loss, and then run the same command again\n", english.Plural(n, "partition", ""))
	}
}

// describeCompleteness returns a phrase such as "incomplete: 3 unread partitions".
func describeCompleteness(m *backup.Manifest) string {
	gaps := m.Gaps()
	switch {
	case m.IsComplete():
		return "complete"
	case len(gaps) == 0:
		return "may be incomplete"
	}
	var counts []string
	for _, gap := range slices.Sorted(maps.Keys(gaps)) {
		counts = append(counts, english.Plural(len(gaps[gap]), string(gap)+" partition", ""))
	}
	return "incomplete: " + strings.Join(counts, ", ")
}

// formatRanges returns ascending numbers in a form such as "0-3, 7".
func formatRanges(numbers []int) string {
	var ranges []string
	for first, last := 0, 0; last < len(numbers); last++ {
		if last+1 < len(numbers) && numbers[last+1] == numbers[last]+1 {
			continue
		}
		text := strconv.Itoa(numbers[first])
		if last > first {
			text += "-" + strconv.Itoa(numbers[last])
		}
		ranges, first = append(ranges, text), last+1
	}
	return strings.Join(ranges, ", ")
}

// checkComplete returns an error if the selection has incomplete partitions. It names them and the last complete backup.
func checkComplete(ctx context.Context, v *repository.Repository, m *backup.Manifest, only repository.Selection) error {
	gaps := only.FindGaps(m)
	if len(gaps) == 0 {
		return nil
	}
	var lists []string
	for _, gap := range slices.Sorted(maps.Keys(gaps)) {
		lists = append(lists, fmt.Sprintf("%s %s %s", gap, english.PluralWord(len(gaps[gap]), "partition", ""), formatRanges(gaps[gap])))
	}
	remedy := "the repository has no complete backup"
	if all, err := v.List(ctx); err != nil {
		remedy = "see starling backup list for a complete one"
	} else if i := repository.FindLast(all, (*backup.Manifest).IsComplete); i >= 0 {
		remedy = fmt.Sprintf("the last complete backup is %s: select it with --at %[1]s", all[i].ID)
	}
	return fmt.Errorf("backup %s is incomplete (%s): %s", m.ID, strings.Join(lists, "; "), remedy)
}
