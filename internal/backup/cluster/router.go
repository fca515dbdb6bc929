package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// router chooses the node that gets the requests for a partition. When a node fails, the router fetches the
// current ring layout and picks another replica. This matters because a cluster can change during a long
// backup or restore.
type router struct {
	network    Network
	refreshing chan struct{} // semaphore of size 1, held during a refresh
	OnRetry    func(error)   // if set, receives each error that is about to be retried

	mu          sync.Mutex
	cluster     schema.Cluster
	members     map[string]Member
	unreachable map[string]time.Time // the members that do not respond, with the time at which that was first noticed
	generation  int                  // number of times that the cluster state was fetched
	sawFailure  bool                 // whether a member has failed since the cluster state was last fetched

	// unwritable holds the members that have failed a backup request because their disks take no writes, as they
	// described themselves at the time. They cannot fetch the writes that they have missed, so other replicas are preferred.
	unwritable map[string]schema.Node
	// homes names the node that keeps a partition's latest snapshot, if that is not its first replica.
	homes map[int]string
}

// restartGrace is how long a backup waits for failed members before it accepts a partition without a quorum.
const restartGrace = 5 * time.Second

// errLayoutChanged means that the cluster's ring layout has changed since the router fetched it.
var errLayoutChanged = errors.New("the layout has changed")

// errUnwritable means that a member's disk has just been found to take no writes, so a retry may use another replica.
var errUnwritable = errors.New("its disk takes no writes: see starling doctor")

var errReplaced = errors.New("the endpoints now belong to a different cluster: check them, and give a new cluster its own repository")

// setCluster replaces the router's cluster state and member list.
func (s *router) setCluster(c schema.Cluster, members []Member) {
	s.mu.Lock()
	defer s.mu.Unlock()
	before := s.unreachable
	s.cluster, s.members, s.unreachable = c, make(map[string]Member), make(map[string]time.Time)
	s.generation++
	s.sawFailure = false
	for _, o := range members {
		s.members[o.Name] = o
		if o.Err != nil {
			s.unreachable[o.Name] = cmp.Or(before[o.Name], time.Now())
		} else if then := s.unwritable[o.Name]; o.Self.Store != then.Store || o.Self.Incarnation != then.Incarnation {
			delete(s.unwritable, o.Name)
		}
	}
}

// refreshCluster fetches the cluster state again, unless another goroutine has already done so. The argument
// seen is the value of s.generation that the caller last read.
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
	if found != seen {
		return nil
	}
	c, err := s.network.FetchState(ctx, known)
	if err != nil || c.Layout == nil {
		return ctx.Err() // keep the old cluster state; the next retry fetches it again
	}
	if c.ID != known.ID || len(c.Layout.Partitions) != len(known.Layout.Partitions) {
		return errReplaced
	}
	s.setCluster(c, s.network.FindMembers(ctx, c))
	return ctx.Err()
}

// checkIdentity returns an error unless the member still belongs to the cluster. Call it after reading from the member, because a
// new cluster with the same addresses and secret can replace the old one without any request failing.
func (s *router) checkIdentity(ctx context.Context, o Member) error {
	if s.ID() == "" {
		return nil
	}
	_, err := s.fetchCheckedState(ctx, o)
	return err
}

func (s *router) fetchCheckedState(ctx context.Context, o Member) (state schema.Cluster, err error) {
	err = SendWithinRate(ctx, func() error { return s.GetJSON(ctx, o.URL+"/cluster", &state) })
	if err == nil && state.ID != s.ID() {
		err = errReplaced
	}
	return state, err
}

// ID returns the ID of the cluster.
func (s *router) ID() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.cluster.ID
}

// PartitionOf returns the number of the partition that holds key.
func (s *router) PartitionOf(key kv.Key) int { return s.Space().Partition(key) }

// Space returns the cluster's number of partitions.
func (s *router) Space() backup.Space {
	s.mu.Lock()
	defer s.mu.Unlock()
	return backup.Space(len(s.cluster.Layout.Partitions))
}

// firstReachableOwner returns the admin endpoint of the first node in a partition's preference list that
// is usable, unless that node has redirected the latest snapshot.
func (s *router) firstReachableOwner(partition int) (Member, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if home := s.homes[partition]; home != "" && s.isUsableLocked(partition, home) {
		return s.members[home], nil
	}
	for _, name := range s.cluster.Layout.Partitions[partition] {
		if s.isUsableLocked(partition, name) {
			return s.members[name], nil
		}
	}
	err := fmt.Errorf("no replica of partition %d responds: see starling status", partition)
	return Member{}, &NoResponseError{err}
}

func (s *router) setHome(partition int, name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.homes == nil {
		s.homes = make(map[int]string)
	}
	s.homes[partition] = name
}

// forgetHomes sends the next requests to the first replicas again. Only they know whether a home has all records of a partition.
func (s *router) forgetHomes(partitions []int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range partitions {
		delete(s.homes, p)
	}
}

func (s *router) findMember(name string) (o Member, reachable bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	o, member := s.members[name]
	return o, member && s.unreachable[name].IsZero()
}

// isUsable reports whether the named member may get the requests for a partition. It must respond. If its disk takes no
// writes, it is usable only as a last resort.
func (s *router) isUsable(partition int, name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.isUsableLocked(partition, name)
}

func (s *router) isUsableLocked(partition int, name string) bool {
	responds := func(name string) bool {
		_, member := s.members[name]
		return member && s.unreachable[name].IsZero()
	}
	isHealthy := func(name string) bool {
		_, unwritable := s.unwritable[name]
		return responds(name) && !unwritable
	}
	owners := s.cluster.Layout.Partitions[partition]
	return isHealthy(name) || responds(name) && !slices.ContainsFunc(owners[:min(len(owners), s.defaultNLocked())], isHealthy)
}

// defaultNLocked returns the cluster's default replication factor. Later nodes in a preference list usually lack the partition's data.
func (s *router) defaultNLocked() int { return cmp.Or(s.cluster.Layout.Copies.Wanted, defaultReplicas) }

func (s *router) isUnwritable(name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, unwritable := s.unwritable[name]
	return unwritable
}

// checkDisk asks a member that has failed a request for the state of its disk. If the disk takes no writes, it
// remembers that and returns errUnwritable. A node does not report a disk that hangs, so the caller says whether
// the request hung.
func (s *router) checkDisk(ctx context.Context, o Member, hung bool) error {
	var state schema.Cluster
	responds := s.GetJSON(ctx, o.URL+"/cluster", &state) == nil
	self := findSelf(state, o.Name)
	if !responds || !hung && (self.Store == "ok" || self.Store == "") {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.unwritable == nil {
		s.unwritable = make(map[string]schema.Node)
	}
	s.unwritable[o.Name] = self
	return errUnwritable
}

// ReachableMembers returns the members that respond, sorted by name.
func (s *router) ReachableMembers() (out []Member) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, name := range slices.Sorted(maps.Keys(s.members)) {
		if s.unreachable[name].IsZero() {
			out = append(out, s.members[name])
		}
	}
	return out
}

// isUnreachable reports whether the named node does not respond, or is not a member.
func (s *router) isUnreachable(name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, member := s.members[name]
	return !s.unreachable[name].IsZero() || !member
}

func (s *router) hasUnreachable() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.unreachable) > 0
}

// mayBeRestarting reports whether the named member stopped responding only a moment ago.
func (s *router) mayBeRestarting(name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	since, down := s.unreachable[name]
	return down && time.Since(since) < restartGrace
}

// RecordFailure marks a member as unreachable if err means that it did not respond.
func (s *router) RecordFailure(name string, err error) {
	if isNoResponse(err) {
		s.markUnreachable(name)
	}
}

// markUnreachable keeps requests away from a member until the cluster state is fetched again.
func (s *router) markUnreachable(name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unreachable[name], s.sawFailure = cmp.Or(s.unreachable[name], time.Now()), true
}

// failureState returns how many times the cluster state has been fetched, and whether a member has failed
// since the last fetch.
func (s *router) failureState() (seen int, failed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.generation, s.sawFailure
}

// isNoResponse reports whether err means that the target node did not respond, either to this process or to
// the node that proxied the request.
func isNoResponse(err error) bool {
	reported, _ := errors.AsType[*kv.Error](err)
	_, silent := errors.AsType[*NoResponseError](err)
	return silent || (reported != nil && reported.Code == schema.CodeUnreached)
}

// IsRetryable reports whether a request that failed with err may succeed later or at another node.
func IsRetryable(err error) bool {
	reported, _ := errors.AsType[*kv.Error](err)
	return isNoResponse(err) || errors.Is(err, errLayoutChanged) || errors.Is(err, errUnsettled) || errors.Is(err, errUnwritable) ||
		reported != nil && slices.Contains([]kv.Code{kv.CodeNotReady, kv.CodeOverloaded, kv.CodeTimeout}, reported.Code)
}

// ownerCall sends one request for a batch of elements to a replica of their partitions.
type ownerCall[T any] func(ctx context.Context, o Member, batch []T) error

// callOwners groups the elements of list by the replica that serves their partition. It calls ask for each
// replica concurrently, with at most limit elements in a call. After a retryable failure, it returns the
// unprocessed elements and the error. After any other error, it returns no elements.
func callOwners[T any](ctx context.Context, s *router, list []T, of func(T) int, limit int, ask ownerCall[T]) (left []T, err error) {
	by, names := make(map[string][]T), make(map[string]Member)
	for _, x := range list {
		o, err := s.firstReachableOwner(of(x))
		if err != nil {
			return list, err
		}
		by[o.Name], names[o.Name] = append(by[o.Name], x), o
	}
	unprocessed, failures := make([][]T, len(by)), make([]error, len(by))
	group, running := errgroup.WithContext(ctx)
	for i, name := range slices.Sorted(maps.Keys(by)) {
		group.Go(func() error {
			for rest := by[name]; len(rest) > 0; {
				batch := rest[:min(limit, len(rest))]
				err := ask(running, names[name], batch)
				if err == nil {
					rest = rest[len(batch):]
					continue
				}
				err = fmt.Errorf("%s: %w", name, err)
				if ctx.Err() != nil || !IsRetryable(err) {
					return err
				}
				s.RecordFailure(name, err)
				unprocessed[i], failures[i] = rest, err
				return nil
			}
			return nil
		})
	}
	if err := group.Wait(); err != nil {
		return nil, err
	}
	return slices.Concat(unprocessed...), cmp.Or(failures...)
}

// callOwnersWithRetry repeats callOwners with backoff until all elements are processed.
func callOwnersWithRetry[T any](ctx context.Context, s *router, list []T, of func(T) int, limit int, ask ownerCall[T]) error {
	return s.retryWithRefresh(ctx, func() (attemptResult, error) {
		left, err := callOwners(ctx, s, list, of, limit, ask)
		if len(left) == 0 {
			return finished, err
		}
		if s.OnRetry != nil {
			s.OnRetry(err)
		}
		hasProgressed := len(left) < len(list) || errors.Is(err, errUnwritable)
		list = left
		return classifyProgress(hasProgressed), err
	})
}
