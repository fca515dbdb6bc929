package repository

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/backup"
)

// Retention says which backups and restore points to keep.
type Retention struct {
	// Window is how far back every restore point is kept.
	Window time.Duration
	// Keep is the number of backups to keep from before the window, or in total if there is no window. Undo points do not count.
	// As many scheduled backups stay, however many folds a follower has stored among them. Incomplete and damaged backups displace
	// no others, but at most Keep of them stay.
	Keep int
}

const (
	// activeChainAge is how long after its last segment a chain may still have a follower.
	activeChainAge    = 10 * time.Minute
	removeConcurrency = 16
	// minUndoAge is how long an undo point stays, however many backups follow it.
	minUndoAge = 24 * time.Hour
)

// selectKept returns the set of manifest files that r retains.
func (h History) selectKept(r Retention, now time.Time) map[string]bool {
	kept, start := make(map[string]bool), EndOfTime
	if r.Window > 0 {
		start = now.Add(-r.Window)
	}
	first, _ := h.FindPoint(start)
	needsBase := h.selectNeededChains(start, now)
	regular := slices.DeleteFunc(slices.Clone(h.Backups), func(b ListEntry) bool { return b.Err == nil && b.IsUndoPoint })
	room := keepBudget{all: r.Keep, scheduled: r.Keep, flawed: r.Keep}
	for i, b := range slices.Backward(regular) {
		b.Manifest = cmp.Or(b.Manifest, new(backup.Manifest)) // for an unreadable backup, only the time of its file is known
		if newPoint(b, nil).Ended.After(start) {
			kept[b.File] = true
			continue
		}
		isBase := b.Manifest == first.base && (r.Window > 0 || len(first.segments) > 0)
		if b.Chain != nil && needsBase[b.Chain.Chain] {
			isBase, needsBase[b.Chain.Chain] = true, false
		}
		isLast := i == len(regular)-1 // with a wrong key, no backup is readable, and none is a base
		// The base of the window stays in addition to r.Keep.
		kept[b.File] = (isBase && r.Window > 0) || room.takeSlot(b) || isBase || isLast
	}
	h.keepUndoPoints(kept, now)
	return kept
}

// keepBudget holds how many more backups of any kind, scheduled ones and flawed ones [Retention.Keep] retains.
type keepBudget struct{ all, scheduled, flawed int }

// takeSlot counts the next older backup, and reports whether it is retained.
func (k *keepBudget) takeSlot(b ListEntry) bool {
	isScheduled := b.Err == nil && b.Chain == nil
	if b.Err == nil && (b.IsDamaged || !b.IsComplete()) {
		k.flawed--
		return k.flawed >= 0 && (k.all > 0 || (isScheduled && k.scheduled > 0))
	}
	if k.all--; isScheduled {
		k.scheduled--
		return k.scheduled >= 0
	}
	return k.all >= 0
}

// keepUndoPoints adds the undo points to kept that are recent, or newer than a kept backup.
func (h History) keepUndoPoints(kept map[string]bool, now time.Time) {
	followsKept := false
	for _, b := range h.Backups {
		if b.Err == nil && b.IsUndoPoint {
			kept[b.File] = followsKept || now.Sub(b.Ended) < minUndoAge
		}
		followsKept = followsKept || kept[b.File]
	}
}

// selectNeededChains returns the chains that reach into the window from start, or that may still grow.
//
// A chain counts as idle only by comparison with a later backup or point. Otherwise a prune on a machine with a fast clock, right
// after a scheduled backup, would remove the backup of a running follower, and all its further points would be lost.
func (h History) selectNeededChains(start, now time.Time) map[string]bool {
	needed := make(map[string]bool)
	if latest, found := h.FindPoint(EndOfTime); found && latest.Ended.Before(now) {
		now = latest.Ended
	}
	for _, b := range h.Backups {
		if b.Err == nil && b.Chain != nil {
			ended := newPoint(b, h.chains[b.Chain.Chain]).Ended
			needed[b.Chain.Chain] = ended.After(start) || now.Sub(ended) < activeChainAge || now.Sub(b.stored).Abs() < activeChainAge
		}
	}
	return needed
}

// selectExpired returns the segments, and those of their packs, that are not retained. The kept backups must be readable.
func (h History) selectExpired(kept []ListEntry, packs []File, r Retention, now time.Time) (expired []File) {
	bases := h.selectBases(kept, r, now)
	for _, chain := range slices.Sorted(maps.Keys(h.chains)) {
		for _, s := range h.chains[chain] {
			if base := bases[chain]; base == nil || s.Number <= base.Chain.Number {
				expired = append(expired, File{Name: s.File, Size: s.size})
			}
		}
	}
	// Each partition's snapshots are stored in order. A pack that is older than all partitions of a backup therefore belongs to no
	// later segment, not even to one that is still to come.
	for _, f := range packs {
		var chain string
		var began int64
		if scanPrefix(f, "%s %d", &chain, &began) && (bases[chain] == nil || began < bases[chain].Time.UnixMilli()) {
			expired = append(expired, f)
		}
	}
	return expired
}

// selectBases returns, for each chain that stays, the backup after which its segments are retained.
func (h History) selectBases(kept []ListEntry, r Retention, now time.Time) map[string]*backup.Manifest {
	start := now.Add(-r.Window)
	first, _ := h.FindPoint(start)
	bases, needed := make(map[string]*backup.Manifest), h.selectNeededChains(start, now)
	for _, b := range kept {
		switch {
		case b.Chain == nil:
		case r.Window == 0 || b.Ended.After(start):
			if bases[b.Chain.Chain] == nil {
				bases[b.Chain.Chain] = b.Manifest
			}
		case needed[b.Chain.Chain] || b.Manifest == first.base:
			bases[b.Chain.Chain] = b.Manifest
		}
	}
	return bases
}

// removeFiles removes files concurrently, and counts them in out.
func (v *Repository) removeFiles(ctx context.Context, files []File, out *PruneResult) error {
	group, running := errgroup.WithContext(ctx)
	group.SetLimit(removeConcurrency)
	isKept := make([]bool, len(files))
	for i, f := range files {
		group.Go(func() error {
			err := v.Remove(running, f.Name)
			isKept[i] = err != nil
			return err
		})
	}
	err := group.Wait()
	for i, f := range files {
		if !isKept[i] {
			out.Files, out.Bytes = out.Files+1, out.Bytes+uint64(f.Size)
		}
	}
	return err
}
