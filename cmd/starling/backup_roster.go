package main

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
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// roster says who is asked about a partition. What a node fails with is asked of another one,
// by the layout of then: a backup or a restore takes long, and a cluster changes meanwhile.
type roster struct {
	find func(context.Context, schema.Cluster) (schema.Cluster, error) // anew
	turn chan struct{}                                                 // holds a token while somebody does

	mu      sync.Mutex
	cluster schema.Cluster
	members map[string]operator
	away    map[string]bool // members that do not answer
	found   int             // how often the cluster was found
	fell    bool            // a member has failed since
}

const (
	// stubborn is for how long the cluster is asked again while nothing goes well: a node
	// starts again within that time.
	stubborn  = 2 * time.Minute
	leastRest = 250 * time.Millisecond // before that
	mostRest  = 5 * time.Second
)

// errOutdated says that the layout is another one by now.
var errOutdated = errors.New("the layout has changed")

func newRoster(ctx context.Context, r reach) (*roster, error) {
	s := &roster{turn: make(chan struct{}, 1), find: r.anyCluster}
	c, err := r.cluster(ctx)
	if err != nil {
		return nil, err
	}
	if c.Layout == nil {
		return nil, errors.New("the cluster has no layout yet: wait, or see starling status")
	}
	members := operators(ctx, c, everyMember)
	s.take(c, members)
	return s, noneReached(members)
}

// anyCluster finds the cluster by the seeds, or by any node that was known.
func (r reach) anyCluster(ctx context.Context, known schema.Cluster) (schema.Cluster, error) {
	c, err := r.cluster(ctx)
	for _, n := range known.Nodes {
		if err == nil || n.ClientAddr == "" {
			continue
		}
		err = look(ctx, urlOf(ctx, n.ClientAddr)+"/cluster", &c)
	}
	return c, err
}

// take goes by what was found.
func (s *roster) take(c schema.Cluster, members []operator) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.cluster, s.members, s.away = c, make(map[string]operator), make(map[string]bool)
	s.found++
	s.fell = false
	for _, o := range members {
		s.members[o.name] = o
		s.away[o.name] = o.err != nil
	}
}

// renew finds the cluster again, unless somebody has since it was found for the seen time.
func (s *roster) renew(ctx context.Context, seen int) error {
	select {
	case s.turn <- struct{}{}:
		defer func() { <-s.turn }()
	case <-ctx.Done():
		return ctx.Err()
	}
	s.mu.Lock()
	known, found := s.cluster, s.found
	s.mu.Unlock()
	if found != seen || s.find == nil {
		return nil
	}
	c, err := s.find(ctx, known)
	if err != nil || c.Layout == nil {
		return ctx.Err() // perhaps next time
	}
	if c.ID != known.ID || len(c.Layout.Partitions) != len(known.Layout.Partitions) {
		return errors.New("there answers another cluster by now")
	}
	s.take(c, operators(ctx, c, everyMember))
	return ctx.Err()
}

// id returns that of the cluster.
func (s *roster) id() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.cluster.ID
}

// partition returns that of a key.
func (s *roster) partition(key kv.Key) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return backup.Space(len(s.cluster.Layout.Partitions)).Partition(key)
}

// owner returns the owner that is asked about a partition.
func (s *roster) owner(partition int) (operator, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, name := range s.cluster.Layout.Partitions[partition] {
		if o, ok := s.members[name]; ok && !s.away[name] {
			return o, nil
		}
	}
	return operator{}, &exitError{exitNoAnswer, fmt.Errorf("no owner of partition %d answers: see starling status", partition)}
}

// present returns the members that answer.
func (s *roster) present() (out []operator) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for name, o := range s.members {
		if !s.away[name] {
			out = append(out, o)
		}
	}
	return out
}

// before returns the owners of a partition that stand before one, by the layout.
func (s *roster) before(name string, partition int) []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	owners := s.cluster.Layout.Partitions[partition]
	return owners[:max(0, slices.Index(owners, name))]
}

// isAway reports whether a member does not answer. Nodes that are no members do not count.
func (s *roster) isAway(name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, member := s.members[name]
	return s.away[name] || !member
}

// failed notes that a member does not answer any more.
func (s *roster) failed(name string, err error) {
	if silentOwner(err) {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.away[name], s.fell = true, true
	}
}

// lapsed reports whether a member has failed since the cluster was found for the seen time.
func (s *roster) lapsed() (seen int, failed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.found, s.fell
}

// silentOwner reports whether an error says that the node which was asked does not answer,
// perhaps to the one that passes questions on.
func silentOwner(err error) bool {
	told, _ := errors.AsType[*kv.Error](err)
	return exitCode(err) == exitNoAnswer || told != nil && told.Code == schema.CodeUnreached
}

// passes reports whether an error may be gone by the next time, or at another node.
func passes(err error) bool {
	told, _ := errors.AsType[*kv.Error](err)
	return silentOwner(err) || errors.Is(err, errOutdated) || errors.Is(err, errUnsettled) || errors.Is(err, repository.ErrAgain) ||
		told != nil && slices.Contains([]kv.Code{kv.CodeNotReady, kv.CodeOverloaded, kv.CodeTimeout}, told.Code)
}

// asking asks one owner about some of a list.
type asking[T any] func(ctx context.Context, o operator, some []T) error

// deal asks the owners of the partitions of a list, most elements at a time. left is what is
// to be asked again, perhaps of others, and err the reason. With another error nothing is left.
func deal[T any](ctx context.Context, s *roster, list []T, of func(T) int, most int, ask asking[T]) (left []T, err error) {
	by, names := make(map[string][]T), make(map[string]operator)
	for _, x := range list {
		o, err := s.owner(of(x))
		if err != nil {
			return list, err
		}
		by[o.name], names[o.name] = append(by[o.name], x), o
	}
	var mu sync.Mutex
	var why error
	group, running := errgroup.WithContext(ctx)
	for _, name := range slices.Sorted(maps.Keys(by)) {
		group.Go(func() error {
			for rest := by[name]; len(rest) > 0; {
				some := rest[:min(most, len(rest))]
				err := ask(running, names[name], some)
				if err == nil {
					rest = rest[len(some):]
					continue
				}
				err = fmt.Errorf("%s: %w", name, err)
				if ctx.Err() != nil || !passes(err) {
					return err
				}
				s.failed(name, err)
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

// persist is deal until all is done. It gives up once nothing has gone well for a while.
func persist[T any](ctx context.Context, s *roster, list []T, of func(T) int, most int, ask asking[T]) error {
	last, rest := time.Now(), leastRest
	for {
		s.mu.Lock()
		seen := s.found
		s.mu.Unlock()
		left, err := deal(ctx, s, list, of, most, ask)
		switch {
		case len(left) == 0:
			return err
		case len(left) < len(list):
			last, rest = time.Now(), leastRest
		case time.Since(last) > stubborn:
			return err
		}
		list = left
		if err := deadline.Sleep(ctx, rest); err != nil {
			return err
		}
		if err := s.renew(ctx, seen); err != nil {
			return err
		}
		rest = min(2*rest, mostRest)
	}
}
