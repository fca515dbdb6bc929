package repository

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
)

// This file decides which restore point is the newest. A run is one chain, or one backup outside any chain. Segment numbers order
// the points of a run. Among the runs, the point that has read the cluster last is the newest: see [Position.ReadAt]. Unread records do
// not count for that, because each new run inherits them from the newest point: see inherit.go.
//
// Three rules keep the times of the runs comparable:
//
//  1. Writers read the cluster's clock, and not their own: see [CreateOptions.Now].
//  2. That clock is imprecise, and steps when a node fails whose clock differs. So a backup, and a follower's last point, is never
//     dated before a point that is already stored: see [Repository.ChooseStart].
//  3. Releases before 0.7 used the writer's clock. Readers detect its errors from the times at which the files were stored: see
//     [contender.outranks].

const (
	// maxClockError is how far the clocks of two nodes may differ.
	maxClockError = 2 * kv.MaxAhead
	// storeTolerance covers the duration of a small write, and stores that keep only whole seconds.
	storeTolerance = 2 * time.Second
	// A running follower folds daily, so its chain has a backup among the recent ones.
	recentAge, maxRecent = 48 * time.Hour, 256
)

// ChooseStart returns the time with which to date a backup that begins now. Call it before reading anything from the cluster.
func (v *Repository) ChooseStart(ctx context.Context, now func() time.Time) (time.Time, error) {
	ends, err := v.listRecentEnds(ctx)
	start := now().UTC()
	limit := start.Add(maxClockError + storeTolerance) // a point that is further ahead must not drag all later ones into the future
	for _, end := range ends {
		if end.Ended.After(start) && end.Ended.Before(limit) {
			start = end.Ended.Add(time.Millisecond)
		}
	}
	return start, err
}

// overlaps reports whether the order of two points can depend on [Position.ReadAt], which the name of a segment does not show.
func (p Position) overlaps(o Position) bool {
	return p.Link != o.Link && !p.Oldest.After(o.Ended) && !o.Oldest.After(p.Ended)
}

// loadReadAt returns [Position.ReadAt] for the point of a segment. If the file cannot be decoded, it assumes the latest possible time,
// so that the damage is reported and does not silently select an older point.
func (v *Repository) loadReadAt(ctx context.Context, p Position, space backup.Space) (readAt time.Time, _ error) {
	data, err := v.loadFile(ctx, p.Link.File)
	if err == nil {
		err = expandSegment(data, space, func(s *backup.Segment, _ *backup.Reader) error {
			readAt = s.ReadAt
			return nil
		})
	}
	if IsLost(err) || IsUsageError(err) {
		return p.Ended, nil
	}
	return readAt, err
}

// listRecentEnds returns the recent backups, and the last segments of their chains. It lists only the segments that are not folded.
func (v *Repository) listRecentEnds(ctx context.Context) (ends []Position, _ error) {
	files, err := v.listManifests(ctx)
	if err != nil {
		return nil, err
	}
	marks := make(listMarks)
	for _, f := range slices.Backward(files[max(0, len(files)-maxRecent):]) {
		if len(ends) > 0 && estimateStart(files[len(files)-1]).Sub(estimateStart(f)) > recentAge {
			break
		}
		m, err := v.loadManifest(ctx, f.Name)
		if err != nil || m.IsUndoPoint { // an unreadable backup cannot be selected either
			continue
		}
		if ends = append(ends, locateBackup(f.Name, m)); m.Chain == nil || marks[m.Chain.Chain] != "" {
			continue
		}
		marks.skipThrough(m.Chain.Chain, m.Chain.Number)
		chains, err := listNewSegments(ctx, v.Backend, m.Chain.Chain, marks)
		if err != nil {
			return nil, err
		}
		for _, segments := range chains {
			ends = append(ends, segments[len(segments)-1].locateEnd())
		}
	}
	return ends, ctx.Err()
}

// parseIDTime returns the minute in which a backup began, by its writer's clock.
func parseIDTime(id string) time.Time {
	began, _ := time.Parse(idFormat, id[:min(len(id), len(idFormat))])
	return began
}

// estimateStart returns the time in a manifest's name or, if that lies after it was stored, the latter time.
func estimateStart(manifest File) time.Time {
	if isDatedAhead(manifest) {
		return manifest.Time
	}
	return parseIDTime(idOf(manifest.Name))
}

func isDatedAhead(manifest File) bool {
	return !manifest.Time.IsZero() && parseIDTime(idOf(manifest.Name)).Sub(manifest.Time) > storeTolerance
}

// sortManifests orders manifests by their IDs, except that one from a fast clock precedes those that were stored after it.
func sortManifests(all []File) {
	slices.SortFunc(all, func(a, b File) int { return compareIDs(idOf(a.Name), idOf(b.Name)) })
	for i := range all {
		for j := i; j > 0 && isDatedAhead(all[j]) && all[j-1].Time.After(all[j].Time); j-- {
			all[j-1], all[j] = all[j], all[j-1]
		}
	}
}

// contender is the last restore point of a run.
type contender struct {
	Position

	stored time.Time // when its last file was stored, by the store's clock; zero if that is unknown
	// isIncompleteBackup marks a backup outside any chain that has a gap.
	isIncompleteBackup bool
}

// nameRun returns a name that all points of a run share.
func nameRun(l backup.Link) string { return cmp.Or(l.Chain, l.File) }

func (c contender) isSegment() bool { return strings.HasPrefix(c.Link.File, segmentDir) }

// measureLead returns how far the writer's clock was at least ahead of the store's. Copying a repository only lowers the result.
func (c contender) measureLead() time.Duration {
	if c.stored.IsZero() {
		return 0
	}
	return c.Ended.Sub(c.stored)
}

// outranks reports whether c is the better point, although the times of o are later. There are two cases.
//
// An incomplete backup is dated as if it had read all partitions. A follower in the same outage keeps the earlier time of a partition
// of which it can read nothing, so all its further points would rank below the backup.
//
// A writer's clock was fast:
//
//  1. At 10:00, a machine whose clock shows 10:02 stores a backup.
//  2. Clients write until 10:01, and the follower stores its last point.
//  3. By their times, the backup is newer. A restore or promotion would lose a minute of writes.
//
// But the backup's file was stored before the backup claims to have ended. Only the difference between the two writers counts,
// because the store's clock may be wrong too.
func (c contender) outranks(o contender) bool {
	switch {
	case nameRun(c.Link) == nameRun(o.Link), c.Compare(o.Position) > 0:
		return false
	case o.isIncompleteBackup && c.isSegment() && c.Ended.After(o.findReadTime()):
		return true
	case c.stored.IsZero(), c.isIncompleteBackup:
		return false
	}
	lead := o.measureLead() - max(0, c.measureLead())
	return lead > storeTolerance && c.findReadTime().After(o.findReadTime().Add(-lead))
}

// mayFollow reports whether c began after o by the store's clock, although its times are earlier. Either its writer's clock was
// slow, or its file was copied later. The repository does not show which.
func (c contender) mayFollow(o contender) bool {
	if c.stored.IsZero() || o.stored.IsZero() || c.isIncompleteBackup || nameRun(c.Link) == nameRun(o.Link) {
		return false
	}
	isOriginal := o.measureLead() > -storeTolerance // in a copied repository, no file is
	later := c.findReadTime().Add(-c.measureLead()).Sub(o.findReadTime().Add(-o.measureLead()))
	return isOriginal && c.Compare(o.Position) < 0 && later > storeTolerance
}

// Ranking holds the exceptions to the order of the restore points' times. It is immutable.
type Ranking struct {
	outranked map[string]Position // by run, a better point
	doubted   map[string]Position // by run, a point that may be newer
}

func rankRuns(all []contender) Ranking {
	r := Ranking{outranked: make(map[string]Position), doubted: make(map[string]Position)}
	for _, o := range all {
		for _, c := range all {
			if run := nameRun(o.Link); c.outranks(o) && c.Compare(r.outranked[run]) > 0 {
				r.outranked[run] = c.Position
			} else if c.mayFollow(o) {
				r.doubted[run] = c.Position
			}
		}
	}
	// The two cases of outranks can contradict each other. The times then decide.
	if !slices.ContainsFunc(all, func(c contender) bool { return !r.isOutranked(c.Link) }) {
		clear(r.outranked)
	}
	return r
}

func (r Ranking) isOutranked(l backup.Link) bool {
	_, found := r.outranked[nameRun(l)]
	return found
}

// CorrectTimes dates a position before any point that outranks it, so that [Position.Compare] prefers that point.
func (r Ranking) CorrectTimes(p Position) Position {
	if better, found := r.outranked[nameRun(p.Link)]; found && p.Compare(better) >= 0 {
		p.ReadAt = better.findReadTime().Add(-time.Millisecond)
		p.Oldest = slices.MinFunc([]time.Time{p.Oldest, p.ReadAt}, time.Time.Compare)
	}
	return p
}

// CheckNewest returns an error if a point with an earlier time may have writes that p lacks.
func (r Ranking) CheckNewest(p Position) error {
	other, found := r.outranked[nameRun(p.Link)]
	if !found {
		other, found = r.doubted[nameRun(p.Link)]
	}
	if !found {
		return nil
	}
	return fmt.Errorf("the restore point of %s may be newer than that of %s, because its file was stored later",
		other.Ended.Format(time.RFC3339Nano), p.Ended.Format(time.RFC3339Nano))
}

// CheckNotFuture returns an error if a restore point that ended at the given time is further ahead than a node's clock may be.
func CheckNotFuture(ended, now time.Time) error {
	if ahead := ended.Sub(now); ahead > kv.MaxAhead {
		return fmt.Errorf("the restore point of %s lies %v in the future: check the clocks of this machine and of the one that stored it",
			ended.UTC().Format(time.RFC3339), ahead.Round(time.Second))
	}
	return nil
}
