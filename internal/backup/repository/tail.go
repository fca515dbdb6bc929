package repository

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/backup"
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
	// Gaps lists the partitions that are lost, unread or inconsistent.
	Gaps []int `json:"incomplete_partitions,omitempty"`
}

// Compare orders positions by how recent their data is, as [History.FindPoint] does.
func (p Position) Compare(o Position) int {
	return Point{Oldest: p.Oldest, Ended: p.Ended}.compareTimes(Point{Oldest: o.Oldest, Ended: o.Ended})
}

// LeadsTo reports whether o is p, or follows it in the same chain.
func (p Position) LeadsTo(o Position) bool {
	return p.Link == o.Link || (p.Link.Chain != "" && p.Link.Chain == o.Link.Chain && p.Link.Number < o.Link.Number)
}

func locateBackup(file string, m *backup.Manifest) Position {
	p := Position{
		Cluster: m.Cluster, Partitions: m.Space(), Link: *cmp.Or(m.Chain, &backup.Link{File: file}),
		Oldest: m.Time, Ended: cmp.Or(m.Ended, m.Time), Records: m.Records,
	}
	for i, part := range m.Parts {
		if part.Gap != "" || m.MayLackRecords(i) {
			p.Gaps = append(p.Gaps, i)
		}
	}
	return p
}

// Route is a backup, and the last restore point that its segments lead to.
type Route struct {
	Base, Tip Position

	manifest    string
	isUndoPoint bool
}

// Tail finds the restore points of a repository as they appear. Unlike a [History], it reads each manifest only once, and lists
// only the ends of the chains. It is not safe for concurrent use.
type Tail struct {
	repo   *Repository
	routes map[string]*Route // by manifest file
}

// NewTail returns a tail that has read nothing yet.
func (v *Repository) NewTail() *Tail { return &Tail{repo: v, routes: make(map[string]*Route)} }

const (
	// listTimeout is far below the time for which a backend retries, so that an unreachable repository is reported soon.
	listTimeout = 10 * time.Second
	// segmentsPerListing is the number of segments whose numbers differ only in the last two digits.
	segmentsPerListing = 100
)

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
		if listed[f.Name], err = t.loadRoute(ctx, f.Name); err != nil && !IsLost(err) {
			return nil, err
		}
		if err == nil && !listed[f.Name].isUndoPoint {
			routes = append(routes, listed[f.Name])
		}
	}
	t.routes = listed
	return routes, err
}

func (t *Tail) loadRoute(ctx context.Context, file string) (*Route, error) {
	if t.routes[file] == nil {
		m, err := t.repo.loadManifest(ctx, file)
		if err != nil {
			return nil, err
		}
		base := locateBackup(file, m)
		t.routes[file] = &Route{Base: base, Tip: base, manifest: file, isUndoPoint: m.IsUndoPoint}
	}
	return t.routes[file], nil
}

// FindLatest returns the route to a cluster's latest restore point. An empty cluster selects that of the newest backup. A route
// may come with an error, which then says why a later point cannot be used.
func (t *Tail) FindLatest(ctx context.Context, cluster string) (best *Route, err error) {
	routes, err := t.listRoutes(ctx)
	if len(routes) == 0 {
		return nil, cmp.Or(err, fmt.Errorf("%w at %v: check the location, or start starling backup follow on the primary", ErrNoBackup, t.repo))
	}
	newest := routes[len(routes)-1].Base.Cluster
	if cluster = cmp.Or(cluster, newest); cluster != newest {
		err = fmt.Errorf("the newest backup is of cluster %s, not %s: to follow that cluster, start over with empty data directories",
			newest, cluster)
	}
	extended := make(map[string]bool)
	for _, r := range slices.Backward(routes) {
		chain := r.Base.Link.Chain
		if r.Base.Cluster != cluster || extended[chain] {
			continue
		}
		extended[chain] = chain != ""
		if err := t.extendRoute(ctx, r); err != nil && !IsLost(err) {
			return nil, err
		}
		if best == nil || r.Tip.Compare(best.Tip) > 0 {
			best = r
		}
	}
	return best, err
}

// extendRoute advances the tip. It needs only the names of the segments, unless it must find out which gaps they close.
func (t *Tail) extendRoute(ctx context.Context, r *Route) error {
	if len(r.Tip.Gaps) > 0 {
		return t.ReadSegments(ctx, r.Tip, nil, func(s *Step) error {
			r.Tip = s.Position
			return nil
		})
	}
	for {
		next, err := t.listNext(ctx, r.Tip.Link)
		if len(next) == 0 {
			return err
		}
		last := next[len(next)-1]
		r.Tip.Link, r.Tip.Oldest, r.Tip.Ended = last.Link, last.oldest, last.ended
	}
}

// FindRoute returns the route from the latest backup that leads to a given restore point.
func (t *Tail) FindRoute(ctx context.Context, to Position) (*Route, error) {
	routes, err := t.listRoutes(ctx)
	for _, r := range slices.Backward(routes) {
		if r.Base.LeadsTo(to) {
			return r, nil
		}
	}
	return nil, cmp.Or(err, fmt.Errorf("%w: the backup for the restore point of %s", ErrNoFile, to.Ended.Format(time.RFC3339)))
}

// listNext returns some of the segments that directly follow a position. It fails if the next one is missing but a later one exists.
func (t *Tail) listNext(ctx context.Context, after backup.Link) ([]segmentFile, error) {
	if after.Chain == "" {
		return nil, nil
	}
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	var all []segmentFile
	// In ascending order, a segment that is stored between two listings could seem to be missing.
	for _, block := range slices.Compact([]uint64{(after.Number + 2) / segmentsPerListing, (after.Number + 1) / segmentsPerListing}) {
		chains, err := t.repo.listSegments(ctx, fmt.Sprintf("%s-%08d", after.Chain, block))
		if err != nil {
			return nil, fmt.Errorf("list %v: %w", t.repo, err)
		}
		all = slices.Concat(chains[after.Chain], all)
	}
	next := History{chains: map[string][]segmentFile{after.Chain: all}}.findSuccessors(&backup.Manifest{Chain: &after})
	if len(next) == 0 && len(all) > 0 && all[len(all)-1].Number > after.Number {
		return nil, fmt.Errorf("%w: segment %d of chain %s is missing", backup.ErrDamaged, after.Number+1, after.Chain)
	}
	return next, nil
}
