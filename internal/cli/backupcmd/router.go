package backupcmd

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// router says who is asked about a partition. What a node fails with is asked of another one,
// by the layout of then: a backup or a restore takes long, and a cluster changes meanwhile.
type router struct {
	rediscover func(context.Context, schema.Cluster) (schema.Cluster, error) // anew
	refreshing chan struct{}                                                 // holds a token while somebody does

	mu          sync.Mutex
	cluster     schema.Cluster
	members     map[string]base.AdminEndpoint
	unreachable map[string]bool // members that do not answer
	generation  int             // how often the cluster was found
	sawFailure  bool            // a member has failed since
}

const (
	// retryWindow is for how long the cluster is asked again while nothing goes well: a node
	// starts again within that time.
	retryWindow = 2 * time.Minute
	minBackoff  = 250 * time.Millisecond // before that
	maxBackoff  = 5 * time.Second
)

// errLayoutChanged says that the layout is another one by now.
var errLayoutChanged = errors.New("the layout has changed")

func newRouter(ctx context.Context, r base.ClusterFlags) (*router, error) {
	s := &router{refreshing: make(chan struct{}, 1), rediscover: func(ctx context.Context, known schema.Cluster) (schema.Cluster, error) {
		return rediscoverCluster(ctx, r, known)
	}}
	c, err := r.FetchCluster(ctx)
	if err != nil {
		return nil, err
	}
	if c.Layout == nil {
		return nil, errors.New("the cluster has no layout yet: wait, or see starling status")
	}
	members := base.FindAdminEndpoints(ctx, c, base.IsMember)
	s.setCluster(c, members)
	return s, base.CheckAnyReachable(members)
}

// rediscoverCluster finds the cluster by the seeds, or by any node that was known.
func rediscoverCluster(ctx context.Context, r base.ClusterFlags, known schema.Cluster) (schema.Cluster, error) {
	c, err := r.FetchCluster(ctx)
	for _, n := range known.Nodes {
		if err == nil || n.ClientAddr == "" {
			continue
		}
		err = base.GetJSON(ctx, base.URLFor(ctx, n.ClientAddr)+"/cluster", &c)
	}
	return c, err
}

// setCluster goes by what was found.
func (s *router) setCluster(c schema.Cluster, members []base.AdminEndpoint) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.cluster, s.members, s.unreachable = c, make(map[string]base.AdminEndpoint), make(map[string]bool)
	s.generation++
	s.sawFailure = false
	for _, o := range members {
		s.members[o.Name] = o
		s.unreachable[o.Name] = o.Err != nil
	}
}

// refreshCluster finds the cluster again, unless somebody has since it was found for the seen time.
func (s *router) refreshCluster(ctx context.Context, seen int) error {
	select {
	case s.refreshing <- struct{}{}:
		defer func() { <-s.refreshing }()
	case <-ctx.Done():
		return ctx.Err()
	}
	s.mu.Lock()
	known, found := s.cluster, s.generation
	s.mu.Unlock()
	if found != seen || s.rediscover == nil {
		return nil
	}
	c, err := s.rediscover(ctx, known)
	if err != nil || c.Layout == nil {
		return ctx.Err() // perhaps next time
	}
	if c.ID != known.ID || len(c.Layout.Partitions) != len(known.Layout.Partitions) {
		return errors.New("there answers another cluster by now")
	}
	s.setCluster(c, base.FindAdminEndpoints(ctx, c, base.IsMember))
	return ctx.Err()
}

// clusterID returns that of the cluster.
func (s *router) clusterID() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.cluster.ID
}

// PartitionOf returns that of a key.
func (s *router) PartitionOf(key kv.Key) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return backup.Space(len(s.cluster.Layout.Partitions)).Partition(key)
}

// firstReachableOwner returns the owner that is asked about a partition.
func (s *router) firstReachableOwner(partition int) (base.AdminEndpoint, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, name := range s.cluster.Layout.Partitions[partition] {
		if o, ok := s.members[name]; ok && !s.unreachable[name] {
			return o, nil
		}
	}
	return base.AdminEndpoint{}, base.WithExitCode(base.ExitNoResponse, fmt.Errorf("no owner of partition %d answers: see starling status", partition))
}

// reachableMembers returns the members that answer.
func (s *router) reachableMembers() (out []base.AdminEndpoint) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for name, o := range s.members {
		if !s.unreachable[name] {
			out = append(out, o)
		}
	}
	return out
}

// isUnreachable reports whether a member does not answer. Nodes that are no members do not count.
func (s *router) isUnreachable(name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, member := s.members[name]
	return s.unreachable[name] || !member
}

// recordFailure notes that a member does not answer any more.
func (s *router) recordFailure(name string, err error) {
	if isNoResponse(err) {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.unreachable[name], s.sawFailure = true, true
	}
}

// failureState reports whether a member has failed since the cluster was found for the seen time.
func (s *router) failureState() (seen int, failed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.generation, s.sawFailure
}

// isNoResponse reports whether an error says that the node which was asked does not answer,
// perhaps to the one that passes questions on.
func isNoResponse(err error) bool {
	reported, _ := errors.AsType[*kv.Error](err)
	return base.ExitCode(err) == base.ExitNoResponse || reported != nil && reported.Code == schema.CodeUnreached
}

// isRetryable reports whether an error may be gone by the next time, or at another node.
func isRetryable(err error) bool {
	reported, _ := errors.AsType[*kv.Error](err)
	return isNoResponse(err) || errors.Is(err, errLayoutChanged) || errors.Is(err, errUnsettled) || errors.Is(err, repository.ErrAgain) ||
		reported != nil && slices.Contains([]kv.Code{kv.CodeNotReady, kv.CodeOverloaded, kv.CodeTimeout}, reported.Code)
}

// ownerCall asks one owner about some of a list.
type ownerCall[T any] func(ctx context.Context, o base.AdminEndpoint, batch []T) error

// callOwners asks the owners of the partitions of a list, most elements at a time. left is what is
// to be asked again, perhaps of others, and err the reason. With another error nothing is left.
func callOwners[T any](ctx context.Context, s *router, list []T, of func(T) int, limit int, ask ownerCall[T]) (left []T, err error) {
	by, names := make(map[string][]T), make(map[string]base.AdminEndpoint)
	for _, x := range list {
		o, err := s.firstReachableOwner(of(x))
		if err != nil {
			return list, err
		}
		by[o.Name], names[o.Name] = append(by[o.Name], x), o
	}
	var mu sync.Mutex
	var why error
	group, running := errgroup.WithContext(ctx)
	for _, name := range slices.Sorted(maps.Keys(by)) {
		group.Go(func() error {
			for rest := by[name]; len(rest) > 0; {
				batch := rest[:min(limit, len(rest))]
				err := ask(running, names[name], batch)
				if err == nil {
					rest = rest[len(batch):]
					continue
				}
				err = fmt.Errorf("%s: %w", name, err)
				if ctx.Err() != nil || !isRetryable(err) {
					return err
				}
				s.recordFailure(name, err)
				mu.Lock()
				left, why = append(left, rest...), err
				mu.Unlock()
				return nil
			}
			return nil
		})
	}
	if err := group.Wait(); err != nil {
		return nil, err
	}
	return left, why
}

// callOwnersWithRetry is deal until all is done. It gives up once nothing has gone well for a while.
func callOwnersWithRetry[T any](ctx context.Context, s *router, list []T, of func(T) int, limit int, ask ownerCall[T]) error {
	last, rest := time.Now(), minBackoff
	for {
		s.mu.Lock()
		seen := s.generation
		s.mu.Unlock()
		left, err := callOwners(ctx, s, list, of, limit, ask)
		switch {
		case len(left) == 0:
			return err
		case len(left) < len(list):
			last, rest = time.Now(), minBackoff
		case time.Since(last) > retryWindow:
			return err
		}
		list = left
		if err := deadline.Sleep(ctx, rest); err != nil {
			return err
		}
		if err := s.refreshCluster(ctx, seen); err != nil {
			return err
		}
		rest = min(2*rest, maxBackoff)
	}
}
