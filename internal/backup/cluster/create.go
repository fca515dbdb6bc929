package cluster

import (
	"context"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/node/api/schema"
)

// NewCreateOptions returns the initial options for a backup of the cluster that begins now. They use the cluster's clock, for which
// the local time is only the first estimate.
func (s *Client) NewCreateOptions(ctx context.Context, local time.Time, release string) repository.CreateOptions {
	c := newClock(local)
	s.adjustClock(ctx, c, 1)
	return repository.CreateOptions{Manifest: backup.Manifest{Cluster: s.ID(), Time: c.Now(), Release: release}, Space: s.Space(), Now: c.Now}
}

// CreateBackup backs up the cluster into v, and notifies the nodes. recorded reports whether any node has noted the backup.
func (s *Client) CreateBackup(
	ctx context.Context, v *repository.Repository, creation repository.CreateOptions, withTokens bool,
) (m *backup.Manifest, recorded bool, err error) {
	if creation.Time, err = v.ChooseStart(ctx, creation.Now); err != nil {
		return nil, false, err
	}
	// Record how many times each bucket has been deleted; Summarize fetches these counts as a side effect. A
	// restore compares them with the current counts to find buckets that were deleted since. Fetch them
	// before any data, so that a delete during the backup is detected too.
	if _, err := s.Summarize(ctx, []int{0}); err != nil {
		return nil, false, err
	}
	catalog, err := s.fetchCatalog(ctx, withTokens)
	if err != nil {
		return nil, false, err
	}
	creation.SetCatalog(catalog)
	if m, err = v.Create(ctx, s, creation); err != nil {
		return nil, false, err
	}
	return m, s.reportBackup(ctx, schema.BackupInfo{Time: m.Time, Complete: len(m.Unreachable) == 0}, m.Gaps()), nil
}

// Follow stores restore points of the cluster in v until ctx is done, and notifies the nodes of them. It sets o.Source and o.Cluster,
// and replaces the local clock o.Now with the cluster's.
func (s *Client) Follow(ctx context.Context, v *repository.Repository, o repository.FollowOptions, withTokens bool) error {
	points := make(chan repository.PointReport, 1)
	var reporter sync.WaitGroup
	// The search for members outlasts ctx. Otherwise a follower that is stopped just after a node has returned would never read that
	// node again, and so could store no last point.
	searching, stopSearching := context.WithCancel(context.WithoutCancel(ctx))
	reporter.Go(func() { s.reportPoints(searching, points) })
	defer reporter.Wait()
	defer stopSearching()
	defer close(points)
	if o.Now == nil {
		o.Now = time.Now
	}
	c := newClock(o.Now())
	s.adjustClock(ctx, c, 1)
	tracking, stopTracking := context.WithCancel(ctx)
	defer stopTracking()
	reporter.Go(func() { s.trackClock(tracking, c) })
	onPoint := o.OnPoint
	o.Source = &stoppingSource{changeSource: changeSource{Client: s, withTokens: withTokens}, stop: ctx.Done()}
	o.Cluster, o.Now = s.ID(), c.Now
	o.OnPoint = func(p repository.PointReport) {
		onPoint(p)
		select {
		case points <- p:
		default: // a slow node must not delay the passes
		}
	}
	return v.Follow(ctx, o)
}

// stoppingSource looks for members that have returned before it reads a follower's last point. Otherwise a planned switch could
// lose a write:
//
//  1. A node returns, and stores a key that a request has written with n=1.
//  2. The follower is stopped before it has noticed the node. It reads the next replica, which cannot know of the key.
//  3. The point counts as complete, and is promoted.
type stoppingSource struct {
	changeSource

	stop     <-chan struct{}
	noteStop sync.Once
	seen     int // the generation of the cluster state when the stop was noticed
}

// TrySnapshot implements the ChangeSource interface of package repository.
func (s *stoppingSource) TrySnapshot(ctx context.Context, partitions []int) ([]backup.Summary, func(), error) {
	select {
	case <-s.stop:
		s.noteStop.Do(func() { s.seen, _ = s.failureState() })
		if s.hasUnreachable() {
			_ = s.refreshCluster(ctx, s.seen) // the snapshots report a lasting failure
		}
	default:
	}
	return s.changeSource.TrySnapshot(ctx, partitions)
}

// reportPoints notifies the members of each restore point. While points are incomplete, it also looks for members that have
// returned or joined, which no failed request would reveal.
func (s *Client) reportPoints(ctx context.Context, points <-chan repository.PointReport) {
	for p := range points {
		info := schema.BackupInfo{Time: p.Oldest, Complete: len(p.Unreachable) == 0, Point: &p.Oldest}
		s.reportBackup(context.WithoutCancel(ctx), info, p.Gaps)
		if seen, failed := s.failureState(); failed || !info.Complete || p.Lagging > 0 {
			_ = s.refreshCluster(ctx, seen) // the passes report a lasting failure
		}
	}
}
