package repository

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/bucket"
)

// Position identifies a restore point, even after a fold has replaced the backup on which it builds.
type Position struct {
	Cluster    string       `json:"cluster_id"`
	Partitions backup.Space `json:"partitions"`
	// Link has only the manifest's file name for a backup outside any chain.
	Link    backup.Link `json:"chain"`
	Oldest  time.Time   `json:"oldest"`
	Ended   time.Time   `json:"time"`
	Records uint64      `json:"records"`
	// ReadAt is set if unread records hold back Oldest. All other records have every write that was acknowledged before it.
	ReadAt time.Time `json:"read_at,omitzero"`
	// Gaps lists the partitions that are lost, unread or inconsistent.
	Gaps []int `json:"incomplete_partitions,omitempty"`
}

func (p Position) findReadTime() time.Time { return cmp.Or(p.ReadAt, p.Oldest) }

// Compare orders positions by when they have read the cluster. A [Ranking] lists the exceptions.
func (p Position) Compare(o Position) int {
	// The name of a segment has only milliseconds.
	return cmp.Or(cmp.Compare(p.findReadTime().UnixMilli(), o.findReadTime().UnixMilli()), p.Ended.Compare(o.Ended))
}

// LeadsTo reports whether o is p, or follows it in the same chain.
func (p Position) LeadsTo(o Position) bool {
	return p.Link == o.Link || (p.Link.Chain != "" && p.Link.Chain == o.Link.Chain && p.Link.Number < o.Link.Number)
}

func locateBackup(file string, m *backup.Manifest) Position {
	p := Position{
		Cluster: m.Cluster, Partitions: m.Space(), Link: *cmp.Or(m.Chain, &backup.Link{File: file}),
		Oldest: m.Time, Ended: cmp.Or(m.Ended, m.Time), Records: m.Records, ReadAt: m.ReadAt,
	}
	for i, part := range m.Parts {
		if kept := time.UnixMilli(part.KeptAt).UTC(); part.KeptAt != 0 { // like a lagging partition, it is complete for an earlier time
			p.Oldest, p.ReadAt = slices.MinFunc([]time.Time{p.Oldest, kept}, time.Time.Compare), cmp.Or(m.ReadAt, m.Time)
		} else if part.Gap != "" || m.MayLackRecords(i) {
			p.Gaps = append(p.Gaps, i)
		}
	}
	return p
}

func (s segmentFile) locateEnd() Position {
	return Position{Link: s.Link, Oldest: s.oldest, Ended: s.ended, ReadAt: s.readAt}
}

// Route is a backup, and the last restore point that its chain seems to lead to. Tip has only a link and times, which come from the
// names of files, so loading the route may end earlier.
type Route struct {
	Base, Tip Position
	HasTokens bool // whether the backup has an access table
	// BaseGaps is what [Tail.CountGaps] would return for Base.
	BaseGaps int

	manifest    string
	stored      time.Time
	isUndoPoint bool
	hasGaps     bool
	defaultN    bucket.Factors
	examined    Position // how far CountGaps has read
}

// Tail finds the restore points of a repository as they appear. Unlike a [History], it reads each manifest only once, and lists
// only the ends of the chains. It is not safe for concurrent use.
type Tail struct {
	repo    *Repository
	backend Backend           // that of repo, without its wrappers
	routes  map[string]*Route // by manifest file
	ends    map[string]chainEnd
	stored  map[string]time.Time // when the last segment of each chain was stored, by file
	readAt  map[string]time.Time // the same for [Position.ReadAt], if it was needed
	ranking Ranking
}

// chainEnd is the last point of a chain that was ever listed, even if files before it are missing.
type chainEnd struct {
	Position

	seen time.Time // by the local clock
}

// NewTail returns a tail that has read nothing yet. It increments reads for each file that it reads.
func (v *Repository) NewTail(reads *atomic.Uint64) *Tail {
	return &Tail{
		repo: &Repository{Backend: countingBackend{v.Backend, reads}, Key: v.Key}, backend: v.Backend,
		routes: make(map[string]*Route), ends: make(map[string]chainEnd), stored: make(map[string]time.Time),
	}
}

type countingBackend struct {
	Backend

	reads *atomic.Uint64
}

// Get implements [Backend].
func (b countingBackend) Get(ctx context.Context, name string) ([]byte, error) {
	data, err := b.Backend.Get(ctx, name)
	if err == nil {
		b.reads.Add(1)
	}
	return data, err
}

// listRoutes returns the readable backups, oldest first. If the newest one is damaged, it returns an error too.
func (t *Tail) listRoutes(ctx context.Context) (routes []*Route, err error) {
	listing, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	files, err := t.repo.listManifests(listing)
	if err != nil {
		return nil, fmt.Errorf("list %v: %w", t.repo, err)
	}
	listed := make(map[string]*Route)
	for _, f := range files {
		if listed[f.Name], err = t.loadRoute(ctx, f.Name, f.Time); err != nil && !IsLost(err) {
			return nil, err
		}
		if err == nil && !listed[f.Name].isUndoPoint {
			routes = append(routes, listed[f.Name])
		}
	}
	t.routes = listed
	return routes, err
}

func (t *Tail) loadRoute(ctx context.Context, file string, stored time.Time) (*Route, error) {
	if t.routes[file] == nil {
		m, err := t.repo.loadManifest(ctx, file)
		if err != nil {
			return nil, err
		}
		base, examined, defaultN := locateBackup(file, m), locateBackup(file, m), m.ParseFactors().Default
		examined.Gaps = slices.DeleteFunc(examined.Gaps, func(p int) bool { return isMinorGap(m.Parts[p].Partial, defaultN) })
		t.routes[file] = &Route{
			Base: base, Tip: base, HasTokens: len(m.Access) > 0, manifest: file, stored: stored, isUndoPoint: m.IsUndoPoint, examined: examined,
			hasGaps: len(m.Gaps()) > 0, BaseGaps: len(examined.Gaps), defaultN: defaultN,
		}
		t.noteEnd(base)
	}
	return t.routes[file], nil
}

func (t *Tail) noteEnd(p Position) {
	if end, isKnown := t.ends[p.Link.Chain]; p.Link.Chain != "" && (!isKnown || p.Link.Number > end.Link.Number) {
		t.ends[p.Link.Chain] = chainEnd{p, time.Now()}
	}
}

func (t *Tail) listChains(ctx context.Context, chain string, marks listMarks) (History, error) {
	chains, err := listNewSegments(ctx, t.backend, chain, marks)
	for _, segments := range chains {
		t.noteEnd(segments[len(segments)-1].locateEnd())
	}
	return History{chains: chains}, err
}

// FindRoutes returns the routes of the cluster that a position belongs to, starting with the latest tip. The zero position selects the
// cluster of the newest backup. The routes may come with an error, which then says why a still later point cannot be used.
func (t *Tail) FindRoutes(ctx context.Context, at Position) ([]*Route, error) {
	routes, err := t.extendRoutes(ctx)
	if len(routes) == 0 {
		return nil, cmp.Or(err, fmt.Errorf("%w at %v: check the location, or start starling backup follow on the primary", ErrNoBackup, t.repo))
	}
	slices.Reverse(routes)
	newest := routes[0].Base.Cluster
	cluster := cmp.Or(at.Cluster, newest)
	routes = slices.DeleteFunc(routes, func(r *Route) bool { return r.Base.Cluster != cluster })
	if err := t.loadReadTimes(ctx, routes, at); err != nil {
		return nil, err
	}
	if err := t.rankRoutes(ctx, routes); err != nil {
		return nil, err
	}
	routes = slices.DeleteFunc(routes, func(r *Route) bool { return t.ranking.isOutranked(r.Tip.Link) })
	slices.SortStableFunc(routes, func(a, b *Route) int { return b.Tip.Compare(a.Tip) })
	if cluster != newest {
		return routes, fmt.Errorf("the newest backup is of cluster %s, not %s: to follow that cluster, start over with empty data directories",
			newest, cluster)
	}
	for _, chain := range slices.Sorted(maps.Keys(t.ends)) {
		if end := t.ends[chain]; end.Compare(routes[0].Tip) > 0 && end.Compare(at) > 0 && !t.ranking.isOutranked(end.Link) {
			return routes, fmt.Errorf("%w: a segment or backup of chain %s is missing", backup.ErrDamaged, chain)
		}
	}
	return routes, err
}

// Ranking returns the ranking by which FindRoutes last omitted routes.
func (t *Tail) Ranking() Ranking { return t.ranking }

// loadReadTimes completes the tips whose names do not show how they compare with the other tips, or with a position.
func (t *Tail) loadReadTimes(ctx context.Context, routes []*Route, at Position) error {
	loaded := make(map[string]time.Time)
	for _, r := range routes {
		file, isRival := r.Tip.Link.File, func(o *Route) bool { return r.Tip.overlaps(o.Tip) }
		if r.Tip.Link == r.Base.Link || (!r.Tip.overlaps(at) && !slices.ContainsFunc(routes, isRival)) {
			continue
		}
		readAt, isKnown := loaded[file]
		if !isKnown {
			readAt, isKnown = t.readAt[file]
		}
		if !isKnown {
			var err error
			if readAt, err = t.repo.loadReadAt(ctx, r.Tip, r.Base.Partitions); err != nil {
				return err
			}
		}
		r.Tip.ReadAt, loaded[file] = readAt, readAt
	}
	t.readAt = loaded
	return nil
}

func (t *Tail) rankRoutes(ctx context.Context, routes []*Route) error {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	tips, stored := make(map[string]contender), make(map[string]time.Time)
	for _, r := range routes {
		tips[nameRun(r.Tip.Link)] = contender{Position: r.Tip}
		if r.Tip.Link.Chain == "" {
			tips[r.manifest] = contender{r.Tip, r.stored, r.hasGaps}
		}
	}
	for _, run := range slices.Sorted(maps.Keys(tips)) {
		tip := tips[run]
		if !tip.isSegment() || len(tips) == 1 {
			continue
		}
		if _, isKnown := t.stored[tip.Link.File]; !isKnown {
			files, err := t.backend.List(ctx, tip.Link.File)
			if err != nil {
				return fmt.Errorf("list %v: %w", t.repo, err)
			}
			t.stored[tip.Link.File] = append(files, File{})[0].Time
		}
		tip.stored = t.stored[tip.Link.File]
		tips[run], stored[tip.Link.File] = tip, tip.stored
	}
	t.stored, t.ranking = stored, rankRuns(slices.Collect(maps.Values(tips)))
	return nil
}

// extendRoutes is like listRoutes, but also advances the tips.
func (t *Tail) extendRoutes(ctx context.Context) ([]*Route, error) {
	if len(t.routes) == 0 { // without marks, all segments would be listed
		if routes, err := t.listRoutes(ctx); len(routes) == 0 {
			return nil, err
		}
	}
	marks := make(listMarks)
	for chain, tip := range t.collectTips() {
		marks.skipThrough(chain, tip.Link.Number)
	}
	listed, err := t.listChains(ctx, "", marks) // before the backups, as in [Repository.LoadHistory]
	if err != nil {
		return nil, err
	}
	routes, err := t.listRoutes(ctx)
	tips := t.collectTips()
	for _, r := range routes {
		if tip, isChain := tips[r.Base.Link.Chain]; isChain {
			if next := listed.findSuccessors(&backup.Manifest{Chain: &tip.Link}); len(next) > 0 {
				tip = next[len(next)-1].locateEnd()
			}
			r.Tip = tip
		}
	}
	return routes, err
}

// collectTips returns the latest tip of each chain.
func (t *Tail) collectTips() map[string]Position {
	tips := make(map[string]Position)
	for _, r := range t.routes {
		if r != nil && r.Tip.Link.Chain != "" && r.Tip.Link.Number >= tips[r.Tip.Link.Chain].Link.Number {
			tips[r.Tip.Link.Chain] = r.Tip
		}
	}
	return tips
}

var errNoGaps = errors.New("the restore point is complete")

// isMinorGap reports whether a gap affects only records with fewer than three replicas, and fewer than the default. One failed node
// causes that, and must not stop all other records.
func isMinorGap(p backup.Partial, defaultN bucket.Factors) bool {
	return p.UnreadN != 0 && p.UnreadN&defaultN == 0 && p.UnreadN < bucket.FactorsOf(3)
}

// CountGaps returns the number of partitions that are still incomplete at a route's tip, apart from those with a minor gap.
func (t *Tail) CountGaps(ctx context.Context, r *Route) (int, error) {
	if len(r.examined.Gaps) == 0 {
		return 0, nil
	}
	err := t.ReadSegments(ctx, r.examined, &r.Tip, func(s *Step) error {
		gaps := slices.DeleteFunc(slices.Clone(r.examined.Gaps), func(p int) bool {
			return slices.ContainsFunc(s.Changes, func(c backup.PartChange) bool {
				return c.Partition == p && (c.Gap == "" || isMinorGap(c.Partial, r.defaultN))
			})
		})
		r.examined = s.Position
		if r.examined.Gaps = gaps; len(gaps) == 0 {
			return errNoGaps
		}
		return nil
	})
	if errors.Is(err, errNoGaps) {
		err = nil
	}
	return len(r.examined.Gaps), err
}

// FindRoutesTo returns the routes that lead to a given restore point, starting with the latest backup.
func (t *Tail) FindRoutesTo(ctx context.Context, to Position) ([]*Route, error) {
	routes, err := t.listRoutes(ctx)
	if routes = slices.DeleteFunc(routes, func(r *Route) bool { return !r.Base.LeadsTo(to) }); len(routes) == 0 {
		return nil, cmp.Or(err, fmt.Errorf("%w: the backup for the restore point of %s", ErrNoFile, to.Ended.Format(time.RFC3339)))
	}
	slices.Reverse(routes)
	return routes, nil
}

// listNext returns the segments that directly follow a position. It fails if the next one is missing but a later one exists.
func (t *Tail) listNext(ctx context.Context, after backup.Link) ([]segmentFile, error) {
	if after.Chain == "" {
		return nil, nil
	}
	marks := make(listMarks)
	marks.skipThrough(after.Chain, after.Number)
	listed, err := t.listChains(ctx, after.Chain, marks)
	next := listed.findSuccessors(&backup.Manifest{Chain: &after})
	if err == nil && len(next) == 0 && t.ends[after.Chain].Link.Number > after.Number {
		err = fmt.Errorf("%w: segment %d of chain %s is missing", backup.ErrDamaged, after.Number+1, after.Chain)
	}
	return next, err
}

// Activity describes the followers of a repository, by the local clock.
type Activity struct {
	// LastSeen is when a listing last showed a new restore point in any chain.
	LastSeen time.Time
	// Overdue is when every follower that is running will have stored another one.
	Overdue time.Time
	Ranking Ranking
}

const (
	// usualInterval is the assumed time between the passes of a follower that has no readable segment.
	usualInterval = 5 * time.Second
	// A restore point is overdue after its interval and a tolerance, or at the latest after maxSilence.
	intervalTolerance, maxSilence = 3 * time.Second, 45 * time.Second
)

// ReadActivity evaluates the listings so far, and reads the last segment of each chain that may still grow.
func (t *Tail) ReadActivity(ctx context.Context, space backup.Space) (a Activity, _ error) {
	a.Ranking = t.ranking
	for _, chain := range slices.Sorted(maps.Keys(t.ends)) {
		end := t.ends[chain]
		if end.seen.After(a.LastSeen) {
			a.LastSeen = end.seen
		}
		if time.Since(end.Ended) > maxSilence+maxClockError {
			continue
		}
		interval, err := t.readInterval(ctx, end.Link, space)
		if err != nil && !IsLost(err) {
			return a, err
		}
		if due := end.seen.Add(min(cmp.Or(interval, usualInterval)+intervalTolerance, maxSilence)); due.After(a.Overdue) {
			a.Overdue = due
		}
	}
	return a, nil
}

// readInterval returns the expected time between a segment and the next, or 0 if it is unknown.
func (t *Tail) readInterval(ctx context.Context, link backup.Link, space backup.Space) (interval time.Duration, _ error) {
	if link.Number == 0 {
		return 0, nil
	}
	data, err := t.repo.loadFile(ctx, link.File)
	if err == nil {
		err = expandSegment(data, space, func(s *backup.Segment, _ *backup.Reader) error {
			interval = max(s.Interval, 2*s.Ended.Sub(s.Began)) // passes that are slow also vary more
			return nil
		})
	}
	return interval, err
}
