package repository

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"sort"
	"time"

	"github.com/starling-kv/starling/internal/backup"
)

// MaxPointAge is how much older than a time a restore point may be, and still stand for that time.
const MaxPointAge = time.Minute

// Point is a state that can be restored: a backup, and some of the segments that follow it. It has every write that was
// acknowledged before Oldest, and none that was sent after Ended.
type Point struct {
	Oldest, Ended time.Time

	base     *backup.Manifest
	segments []segmentFile
	last     contender
}

// Base returns the backup on which p builds.
func (p Point) Base() *backup.Manifest { return p.base }

// History is a listing of a repository's restore points. Its methods do no I/O.
type History struct {
	Backups []ListEntry // oldest first

	chains map[string][]segmentFile
	marks  damageMarks
}

// LoadHistory lists the backups and the segments.
func (v *Repository) LoadHistory(ctx context.Context) (h History, err error) {
	// A follower stores a backup before its segments. In the other order, a new chain could seem to have lost its backup.
	if h.chains, err = v.listSegments(ctx, ""); err != nil {
		return h, err
	}
	if h.Backups, h.marks, err = v.listWithMarks(ctx); err != nil {
		return h, err
	}
	return h, v.loadReadTimes(ctx, h, EndOfTime)
}

// loadReadTimes prepares h for [History.FindPoint] with the given time. It reads the segments whose names leave the order open.
func (v *Repository) loadReadTimes(ctx context.Context, h History, at time.Time) error {
	points, _ := h.listCandidates(at)
	if len(points) == 0 {
		return nil
	}
	newest := slices.MaxFunc(points, func(a, b Point) int { return a.Oldest.Compare(b.Oldest) })
	var ends []*segmentFile
	for _, p := range points {
		if n := len(p.segments); n > 0 {
			ends = append(ends, &p.segments[n-1])
		}
	}
	for _, chain := range slices.Sorted(maps.Keys(h.chains)) { // also those to which no backup leads
		if n := countEnded(h.chains[chain], at); n > 0 {
			ends = append(ends, &h.chains[chain][n-1])
		}
	}
	for _, s := range ends {
		isRival := func(p Point) bool { return p.last.Link.Chain != s.Chain && p.last.overlaps(s.locateEnd()) }
		if !s.readAt.IsZero() || newest.Oldest.Sub(s.ended) > recentAge || !slices.ContainsFunc(points, isRival) {
			continue
		}
		readAt, err := v.loadReadAt(ctx, s.locateEnd(), newest.base.Space())
		if err != nil {
			return err
		}
		s.readAt = cmp.Or(readAt, s.oldest)
	}
	return nil
}

// SelectPoint is like [History.FindPoint], for a point that is to be restored.
//
// Until a follower has started over after a repair, its damaged chain is a little newer than the repair. So the latest point is
// verified if a later generation has just replaced it. If it is damaged, SelectPoint returns it as "skipped".
func (v *Repository) SelectPoint(ctx context.Context, h History, at time.Time) (p Point, skipped *Point, _ error) {
	if err := v.loadReadTimes(ctx, h, at); err != nil {
		return p, nil, err
	}
	p, found := h.FindPoint(at)
	if !found {
		return p, nil, ErrNoBackup
	}
	h.Backups = slices.DeleteFunc(slices.Clone(h.Backups), func(b ListEntry) bool { return b.Err != nil || b.Generation <= p.base.Generation })
	repair, found := h.FindPoint(at)
	if !found || !at.Equal(EndOfTime) || p.Ended.Sub(repair.Ended) > MaxPointAge {
		return p, nil, nil
	}
	scratch := &Repository{Backend: struct{ Backend }{v.Backend}, Key: v.Key} // hides the open points of v from ClosePoints
	defer scratch.ClosePoints()
	m, err := scratch.OpenPoint(ctx, p)
	var lost []Failure
	if err == nil {
		lost, err = scratch.Verify(ctx, m, func(int) {})
	}
	if IsLost(err) || len(lost) > 0 {
		return repair, &p, nil
	}
	return p, nil, err
}

// CheckKey returns an error if a backup cannot be read without another key.
func (h History) CheckKey() error {
	for _, b := range h.Backups {
		if IsUsageError(b.Err) {
			return b.Err
		}
	}
	return nil
}

// findSuccessors returns the segments that follow a backup, up to the first missing one.
func (h History) findSuccessors(m *backup.Manifest) []segmentFile {
	if m.Chain == nil {
		return nil
	}
	all := h.chains[m.Chain.Chain]
	all = all[sort.Search(len(all), func(i int) bool { return all[i].Number > m.Chain.Number }):]
	for i := range all {
		if all[i].Number != m.Chain.Number+uint64(i)+1 {
			return all[:i]
		}
	}
	return all
}

func newPoint(b ListEntry, segments []segmentFile) Point {
	p := Point{Oldest: b.Time, Ended: cmp.Or(b.Ended, b.stored), base: b.Manifest, segments: segments}
	p.last.Position = Position{Link: *cmp.Or(b.Chain, &backup.Link{File: b.File}), Oldest: p.Oldest, Ended: p.Ended, ReadAt: b.ReadAt}
	if n := len(segments); n > 0 {
		p.Oldest, p.Ended = segments[n-1].oldest, segments[n-1].ended
		p.last = contender{Position: segments[n-1].locateEnd(), stored: segments[n-1].stored}
	} else if b.Chain == nil { // a fold is stored long after it ends
		p.last.stored, p.last.isIncompleteBackup = b.stored, len(b.Gaps()) > 0
	}
	return p
}

// EndOfTime makes [History.FindPoint] return the latest restore point.
var EndOfTime = time.Date(9999, 1, 1, 0, 0, 0, 0, time.UTC)

// FindPoint returns the most recent restore point that had ended by the given time. The exact time of a point always selects it.
func (h History) FindPoint(at time.Time) (best Point, found bool) {
	points, ranking := h.listCandidates(at)
	if slices.ContainsFunc(points, func(p Point) bool { return p.Ended.Equal(at) }) {
		points = slices.DeleteFunc(points, func(p Point) bool { return !p.Ended.Equal(at) })
	} else {
		points = slices.DeleteFunc(points, func(p Point) bool { return ranking.isOutranked(p.last.Link) })
	}
	for _, p := range points {
		if cmp.Or(p.last.Compare(best.last.Position), cmp.Compare(len(best.segments), len(p.segments))) >= 0 {
			best, found = p, true
		}
	}
	return best, found
}

// listCandidates returns, for each backup, the last restore point that builds on it and had ended by the given time.
func (h History) listCandidates(at time.Time) (points []Point, _ Ranking) {
	tips := make(map[string]contender)
	for _, b := range h.Backups {
		if b.Err != nil || b.IsUndoPoint {
			continue
		}
		segments := h.findSuccessors(b.Manifest)
		p := newPoint(b, segments[:countEnded(segments, at)])
		if p.Ended.After(at) {
			continue
		}
		points = append(points, p)
		if tip, found := tips[nameRun(p.last.Link)]; !found || p.last.Link.Number > tip.Link.Number {
			tips[nameRun(p.last.Link)] = p.last
		}
	}
	return points, rankRuns(slices.Collect(maps.Values(tips)))
}

// CheckClocks returns an error if the repository has a restore point from the future, or if a wrong clock may hide the latest one.
func (h History) CheckClocks(now time.Time) error {
	points, ranking := h.listCandidates(EndOfTime)
	if len(points) == 0 {
		return nil
	}
	latest, _ := h.FindPoint(EndOfTime)
	furthest := slices.MaxFunc(points, func(a, b Point) int { return a.Ended.Compare(b.Ended) })
	return cmp.Or(ranking.CheckNewest(latest.last.Position), CheckNotFuture(furthest.Ended, now))
}

func countEnded(segments []segmentFile, at time.Time) int {
	return sort.Search(len(segments), func(i int) bool { return segments[i].ended.After(at) })
}

// CheckPoint returns an error if p, which FindPoint returned for the given time, is too old to stand for that time, or if a better
// point has lost one of its files.
func (h History) CheckPoint(p Point, at time.Time) error {
	if err := h.checkLaterSegments(p, at); err != nil {
		return err
	}
	for _, b := range h.Backups { // the ID of an unreadable backup still has the minute in which it began
		began := parseIDTime(b.ID)
		if IsLost(b.Err) && compareIDs(b.ID, p.base.ID) > 0 && began.Add(time.Minute).After(p.Oldest) && !began.Add(time.Minute).After(at) {
			return fmt.Errorf("backup %s may be a later restore point: %w", b.ID, b.Err)
		}
	}
	if at.Equal(EndOfTime) && p.base.Chain == nil {
		return nil // however long the backup took, none of its partitions lags
	} else if at.Equal(EndOfTime) {
		at = p.Ended
	}
	if later, found := h.findSegmentAfterLoss(p); found && at.After(p.Ended) {
		return fmt.Errorf("%w: a segment that precedes %s is missing", backup.ErrDamaged, later.File)
	}
	if age := at.Sub(p.Oldest); age > MaxPointAge {
		return fmt.Errorf("the restore point may lack the writes of the last %v before %s", age.Round(time.Second), at.Format(time.RFC3339))
	}
	return nil
}

// checkLaterSegments returns an error if a segment ranks above p, but no backup leads to it. The times alone would hide a loss:
//
//  1. Most replicas of a partition fail, so the follower's points keep the time of the failure.
//  2. The nightly job stores an incomplete backup, which has a later time.
//  3. The chain loses a file. The backup is now the latest point, and nothing reports that all further points are useless.
func (h History) checkLaterSegments(p Point, at time.Time) error {
	points, _ := h.listCandidates(at)
	for _, segments := range h.chains {
		n := countEnded(segments, at)
		if n == 0 {
			continue
		}
		end := contender{Position: segments[n-1].locateEnd(), stored: segments[n-1].stored}
		isBetter := end.Compare(p.last.Position) > 0 || end.outranks(p.last)
		if isBetter && !slices.ContainsFunc(points, func(o Point) bool { return end.LeadsTo(o.last.Position) }) {
			return fmt.Errorf("%w: a segment or backup that precedes %s is missing", backup.ErrDamaged, segments[n-1].File)
		}
	}
	return nil
}

// findSegmentAfterLoss returns the next segment in the chain of p, if the one that directly follows p is lost. The lost segment's time
// is unknown, so it may be the better point for any time after p. Segments that a later backup has replaced are pruned, and not lost.
func (h History) findSegmentAfterLoss(p Point) (later segmentFile, found bool) {
	link := p.base.Chain
	if link == nil {
		return later, false
	}
	all, next := h.chains[link.Chain], link.Number+uint64(len(p.segments))+1
	i := sort.Search(len(all), func(i int) bool { return all[i].Number >= next })
	if i == len(all) || all[i].Number == next {
		return later, false
	}
	return all[i], len(p.segments) > 0 || !slices.ContainsFunc(h.Backups, func(b ListEntry) bool {
		return b.Err == nil && b.Chain != nil && b.Chain.Chain == link.Chain && b.Chain.Number+1 == all[i].Number
	})
}

// Period is a range in which every time can be restored.
type Period struct {
	From time.Time `json:"from"`
	To   time.Time `json:"to"`
	// Backup is the ID of the backup on which the period's first restore point builds.
	Backup string `json:"-"`
}

// ListPeriods returns the periods that followers have covered, in order.
func (h History) ListPeriods() (periods []Period) {
	var coveredUntil time.Time
	for _, p := range h.listChainPoints() {
		expires := p.Oldest.Add(MaxPointAge)
		if p.Ended.After(expires) {
			continue
		}
		if p.Ended.After(coveredUntil) {
			periods = append(periods, Period{From: p.Ended, Backup: p.base.ID})
		}
		periods[len(periods)-1].To = p.Ended
		if expires.After(coveredUntil) {
			coveredUntil = expires
		}
	}
	return periods
}

// listChainPoints returns the restore point of each usable segment, ordered by their ends. It omits those with known damage.
func (h History) listChainPoints() (points []Point) {
	listed := make(map[string]uint64) // by chain, the number of the last segment in points
	for _, b := range h.Backups {
		if b.Err != nil || b.IsDamaged {
			continue
		}
		segments := h.findSuccessors(b.Manifest)
		for i, s := range segments {
			if h.marks.hasFile(s.File) {
				break
			}
			if s.Number > listed[s.Chain] {
				points, listed[s.Chain] = append(points, newPoint(b, segments[:i+1])), s.Number
			}
		}
	}
	slices.SortStableFunc(points, func(a, b Point) int { return a.Ended.Compare(b.Ended) })
	return points
}

// VisitAccessTables calls visit with the access table of every backup, and with those in the segments after each chain's last
// backup. Any of them may be the only one with a revocation. It skips lost files.
func (v *Repository) VisitAccessTables(ctx context.Context, space backup.Space, visit func(table []byte)) error {
	h, err := v.LoadHistory(ctx)
	if err != nil {
		return err
	}
	for _, b := range h.Backups {
		if b.Err == nil && len(b.Access) > 0 {
			visit(b.Access)
		}
	}
	visitSegment := func(s *backup.Segment, _ *backup.Reader) error {
		if s.Catalog != nil && len(s.Catalog.Access) > 0 {
			visit(s.Catalog.Access)
		}
		return nil
	}
	for file, err := range v.loadSegments(ctx, h.listUnfolded()) {
		if err == nil {
			err = expandSegment(file.data, space, visitSegment)
		}
		if err != nil && !IsLost(err) {
			return err
		}
	}
	return nil
}

// listUnfolded returns the segments that no backup of their chain includes, even those after a missing one.
func (h History) listUnfolded() (unfolded []segmentFile) {
	folded := make(map[string]uint64)
	for _, b := range h.Backups {
		if b.Err == nil && b.Chain != nil {
			folded[b.Chain.Chain] = max(folded[b.Chain.Chain], b.Chain.Number)
		}
	}
	for _, segments := range h.chains {
		unfolded = append(unfolded, segments...)
	}
	return slices.DeleteFunc(unfolded, func(s segmentFile) bool { return s.Number <= folded[s.Chain] })
}

// OpenPoint returns a restore point as a backup, which v can read until ClosePoints is called. It only reads the repository, and
// keeps the new files in a temporary directory. Neither method may run concurrently with others of v.
func (v *Repository) OpenPoint(ctx context.Context, p Point) (*backup.Manifest, error) {
	if len(p.segments) == 0 {
		return p.base, nil
	}
	dir, err := os.MkdirTemp("", "starling-point-")
	if err != nil {
		return nil, explainTemporary(err)
	}
	files := overlay{v.Backend, Dir(dir)}
	scratch := &Repository{Backend: scratchOverlay{files}, Key: v.Key}
	m, err := scratch.foldPoint(ctx, p, nil)
	if err != nil {
		return nil, errors.Join(err, os.RemoveAll(dir))
	}
	v.Backend, m.ID = files, p.Ended.Format(time.RFC3339Nano)
	return m, nil
}

// ClosePoints removes the temporary files of all restore points that were opened.
func (v *Repository) ClosePoints() {
	for files, open := v.Backend.(overlay); open; files, open = v.Backend.(overlay) {
		v.Backend = files.Backend
		_ = os.RemoveAll(string(files.temporary)) // the command's result does not depend on it
	}
}

// overlay is a [Backend] that can also read the files of a temporary directory.
type overlay struct {
	Backend

	temporary Dir
}

// Get implements [Backend].
func (o overlay) Get(ctx context.Context, name string) ([]byte, error) {
	data, err := o.temporary.Get(ctx, name)
	if errors.Is(err, ErrNoFile) {
		return o.Backend.Get(ctx, name)
	}
	return data, err
}

// scratchOverlay is an overlay that writes to its temporary directory.
type scratchOverlay struct{ overlay }

// Put implements [Backend].
func (o scratchOverlay) Put(ctx context.Context, name string, data []byte) error {
	if err := o.temporary.Put(ctx, name, data); err != nil {
		return explainTemporary(err)
	}
	return nil
}

// RemovePartial implements [Backend]. The directory is new, and the repository may be read-only.
func (scratchOverlay) RemovePartial(time.Time) error { return nil }
