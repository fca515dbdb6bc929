package standby

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/backup/repository"
)

const (
	// searchInterval is how long a chain must be idle before the other chains and backups are examined, and how often that repeats.
	searchInterval = 10 * time.Second
	// maxIdle exceeds the longest time between two restore points, so that a standby does not alternate between two running followers.
	maxIdle = repository.MaxPointAge/2 + 5*time.Second
)

// loader chooses the steps that take a mirror to a restore point.
//
// Its methods take two contexts. "reading" limits the access to the repository, and may end at any time without harm. Only the end
// of ctx interrupts a step that has been downloaded.
type loader struct {
	mirror *mirror
	tail   *repository.Tail
	// onStep is called before the store changes, and after each step that has succeeded.
	onStep func(step *repository.Step, isDone bool)
	// onRoute is called before a route is read.
	onRoute func(*repository.Route)

	advanced   time.Time
	searched   time.Time
	searchErr  error
	mismatches map[string]int // by segment file
}

// followLatest advances to the latest consistent restore point. Unless isThorough is set, it may notice another chain late.
func (l *loader) followLatest(ctx, reading context.Context, isThorough bool) error {
	m, before := l.mirror, l.mirror.at.Link
	err := l.applySegments(ctx, reading, nil)
	if err != nil && !repository.IsLost(err) {
		return err
	}
	if m.at.Link != before {
		l.searched, l.searchErr = time.Now(), nil
	}
	if !isThorough && m.isExact && time.Since(l.searched) < searchInterval {
		return cmp.Or(err, l.searchErr)
	}
	before = m.at.Link
	routes, problem := l.tail.FindRoutes(reading, m.at)
	m.at = l.tail.Ranking().CorrectTimes(m.at)
	m.hadTokens = m.hadTokens || slices.ContainsFunc(routes, func(r *repository.Route) bool { return r.HasTokens })
	problem = cmp.Or(l.tryRoutes(ctx, reading, routes, isThorough || time.Since(l.advanced) > maxIdle), problem)
	if m.isExact && m.at.Link != before {
		err = nil
	}
	l.searched, l.searchErr = time.Now(), problem
	return cmp.Or(err, problem)
}

var errGaps = errors.New("the latest restore point has lost or inconsistent partitions: run starling doctor on the primary")

// tryRoutes loads the best route that is intact. It returns the reason why a better one has failed.
func (l *loader) tryRoutes(ctx, reading context.Context, routes []*repository.Route, hasChainEnded bool) (problem error) {
	m, tried := l.mirror, make(map[string]bool)
	for _, r := range routes {
		// A chain's earlier backups need even more segments, so they are only a last resort.
		chain := r.Base.Link.Chain
		isEarlier := tried[chain]
		tried[chain] = chain != ""
		if m.isExact && (isEarlier || !isWorthLoading(m.at, r, hasChainEnded || problem != nil)) {
			continue
		}
		from, err := l.chooseEntry(reading, r)
		if err == nil {
			err = l.applyRoute(ctx, reading, r, from, nil)
		}
		if err != nil && !repository.IsLost(err) && !errors.Is(err, errGaps) {
			return err
		}
		problem = cmp.Or(problem, err)
	}
	return problem
}

// chooseEntry returns the oldest point at which the node may enter a route. The rest of the route may prove unreadable, so the first
// step must already lead to a point that is as recent and as complete as the node's own.
func (l *loader) chooseEntry(ctx context.Context, r *repository.Route) (repository.Position, error) {
	m := l.mirror
	if !m.isExact || r.BaseGaps <= len(m.at.Gaps) {
		return m.at, nil
	}
	gaps, err := l.tail.CountGaps(ctx, r)
	if gaps > len(m.at.Gaps) {
		err = cmp.Or(err, errGaps)
	}
	return r.Tip, err
}

// isWorthLoading reports whether a node should leave a position, after which it has found no usable segment, for a route.
func isWorthLoading(at repository.Position, r *repository.Route, hasChainEnded bool) bool {
	if r.Base.LeadsTo(at) || r.Tip.Compare(at) <= 0 {
		return false
	}
	isSuccessor := r.Base.Link.Chain != "" && r.Base.Compare(at) >= 0
	return hasChainEnded || isSuccessor || at.Link.Chain == ""
}

// reachPoint goes forward or backward to the given restore point.
func (l *loader) reachPoint(ctx context.Context, to repository.Position) error {
	m := l.mirror
	for !m.holds(to) && m.findUndoEntry(to) >= 0 {
		if err := l.undoStep(ctx); err != nil {
			return err
		}
	}
	if m.at.LeadsTo(to) {
		if err := l.applySegments(ctx, ctx, &to); m.holds(to) || (err != nil && !repository.IsLost(err)) {
			return err
		}
	}
	return l.reloadPoint(ctx, to)
}

func (l *loader) undoStep(ctx context.Context) error {
	m := l.mirror
	step := &repository.Step{Position: m.undo[len(m.undo)-1].From.Position, Catalog: &m.catalog}
	l.onStep(step, false)
	err := m.undoStep(ctx)
	if err == nil {
		l.onStep(step, true)
	}
	return err
}

// reloadPoint reaches a restore point from one of the backups before it.
func (l *loader) reloadPoint(ctx context.Context, to repository.Position) error {
	m := l.mirror
	routes, err := l.tail.FindRoutesTo(ctx, to)
	for _, route := range routes {
		if isStuck := m.isExact && m.at.LeadsTo(to) && route.Base.LeadsTo(m.at); isStuck {
			break
		}
		if err = l.applyRoute(ctx, ctx, route, to, &to); !repository.IsLost(err) {
			break
		}
	}
	if err == nil && !m.holds(to) {
		err = fmt.Errorf("%w: a segment of the restore point of %s", repository.ErrNoFile, to.Ended.Format(time.RFC3339))
	}
	return err
}

func (l *loader) applySegments(ctx, reading context.Context, until *repository.Position) error {
	return l.tail.ReadSegments(reading, l.mirror.at, until, func(step *repository.Step) error {
		// The first mismatch may be the fault of this disk. After the second, the node stays at the point before the segment.
		if l.mismatches[step.Link.File] >= 2 {
			return errMismatch
		}
		release, err := step.Download()
		defer release()
		if err = cmp.Or(err, reading.Err()); err == nil {
			err = l.mirror.saveUndo(ctx, step)
		}
		if err == nil {
			err = l.applyStep(ctx, step, slices.Clone(l.mirror.parts))
		}
		if errors.Is(err, errMismatch) {
			l.mismatches[step.Link.File]++
		}
		return err
	})
}

func (l *loader) applyStep(ctx context.Context, step *repository.Step, parts []mirroredPart) error {
	l.onStep(step, false)
	err := l.mirror.applyStep(ctx, step, parts)
	if err == nil {
		l.advanced = time.Now()
		l.onStep(step, true)
	}
	return err
}

// applyRoute takes one step to the route's first point that is not older than "from", and then applies its further segments.
func (l *loader) applyRoute(
	ctx, reading context.Context, route *repository.Route, from repository.Position, until *repository.Position,
) error {
	if have := l.mirror.view.Partitions(); int(route.Base.Partitions) != have {
		return fmt.Errorf("the primary has %d partitions and this standby has %d: start over with empty data directories and --partitions %[1]d",
			route.Base.Partitions, have)
	}
	l.onRoute(route)
	err := l.applyDifference(ctx, reading, route, from)
	// A replay from the backup needs no temporary space, and gets as far as the chain is intact. But it gives up the node's point.
	if mayGoBack := !l.mirror.isExact || until != nil; err != nil && mayGoBack && route.Base.Compare(from) < 0 {
		err = l.applyDifference(ctx, reading, route, route.Base)
	}
	if err != nil {
		return err
	}
	damaged, err := l.listDamagedLeaves()
	for _, id := range damaged {
		err = cmp.Or(err, l.mirror.core.Store().TrustLeaf(id.partition, id.leaf), l.mirror.core.Replica().Sync(ctx))
	}
	return cmp.Or(err, l.applySegments(ctx, reading, until))
}

func (l *loader) applyDifference(ctx, reading context.Context, route *repository.Route, from repository.Position) error {
	m, parts := l.mirror, make([]mirroredPart, route.Base.Partitions)
	return l.tail.ReadDifference(reading, route, from, comparedStore{m, parts}, func(step *repository.Step) error {
		if m.isExact { // otherwise there is no point to protect, and the step may be as large as all data
			release, err := step.Download()
			defer release()
			if err = cmp.Or(err, reading.Err()); err != nil {
				return err
			}
		}
		if err := m.saveUndo(ctx, step); err != nil {
			return err
		}
		if err := m.forgetPosition(ctx); err != nil {
			return err
		}
		return l.applyStep(ctx, step, parts)
	})
}

func (l *loader) listDamagedLeaves() (damaged []leafID, err error) {
	err = l.mirror.core.Store().ScanDamagedLeaves(func(partition uint16, leaf uint8) { damaged = append(damaged, leafID{partition, leaf}) })
	return damaged, err
}

// checkDamage makes the next step reload the leaves that have lost records.
func (l *loader) checkDamage(ctx context.Context) error {
	damaged, err := l.listDamagedLeaves()
	if len(damaged) == 0 {
		return err
	}
	m := l.mirror
	for _, id := range damaged {
		if err := rebuildLeaf(ctx, m.core.Store(), id); err != nil {
			return err
		}
		if int(id.partition) < len(m.parts) { // its local root may date from after the damage
			m.parts[id.partition] = mirroredPart{}
		}
	}
	return cmp.Or(m.forgetPosition(ctx), m.clearUndo(ctx))
}
