package cluster

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

const (
	// partitionsPerBatch is large, because a snapshot takes several round trips between the replicas whatever its size.
	partitionsPerBatch = 256
	// followRequestTimeout is how long a follower waits for a node before it turns to another replica.
	followRequestTimeout = 20 * time.Second
	snapshotAttempts     = 2
)

// changeSource implements the ChangeSource interface of package repository.
type changeSource struct {
	*Client

	withTokens bool
}

func limitRequest(ctx context.Context) (context.Context, context.CancelFunc) {
	return withTimeout(ctx, followRequestTimeout)
}

// GroupPartitions divides partitions by their first reachable replicas.
func (s changeSource) GroupPartitions(partitions []int) (batches [][]int) {
	s.forgetHomes(partitions)
	byNode := make(map[string][]int)
	for _, p := range partitions {
		o, _ := s.firstReachableOwner(p) // the partitions without a replica form a batch, for which TrySnapshot reports the error
		byNode[o.Name] = append(byNode[o.Name], p)
	}
	for _, name := range slices.Sorted(maps.Keys(byNode)) {
		batches = slices.AppendSeq(batches, slices.Chunk(byNode[name], partitionsPerBatch))
	}
	return batches
}

// TrySnapshot takes snapshots of the partitions, consistent or not. If a node fails, it tries the next replicas once.
func (s changeSource) TrySnapshot(ctx context.Context, partitions []int) (summaries []backup.Summary, release func(), err error) {
	held, release := s.startLeases(ctx)
	var hung atomic.Pointer[string]
	var mu sync.Mutex
	fetch := func(ctx context.Context, o Member, wants []backup.Want) (schema.BackupTrees, error) {
		ctx, cancel := limitRequest(ctx)
		defer cancel()
		got, err := s.fetchFromHomes(ctx, o, wants, held)
		if err != nil && ctx.Err() != nil {
			hung.Store(&o.Name)
		}
		return got, err
	}
	call := func(ctx context.Context, o Member, batch []backup.Want) error {
		some, err := s.queryOwner(ctx, o, batch, fetch)
		mu.Lock()
		defer mu.Unlock()
		summaries = append(some, summaries...) // in this order, the usual single response is not copied
		return err
	}
	left := wantWhole(partitions)
	for attempt := 0; attempt < snapshotAttempts && len(left) > 0; attempt++ {
		seen, _ := s.failureState()
		if left, err = callOwners(ctx, s.router, left, partitionOf, partitionsPerBatch, call); len(left) > 0 {
			err = cmp.Or(s.refreshCluster(ctx, seen), err)
		}
		if name := hung.Load(); name != nil { // a node whose disk hangs still responds to the refresh
			s.markUnreachable(*name)
		}
	}
	if len(summaries) > 0 {
		check, cancel := limitRequest(ctx)
		defer cancel()
		if failure := s.markGaps(check, summaries); failure != nil {
			summaries, err = nil, failure
		}
	}
	return summaries, release, err
}

// ReadChanges calls fn with the changes that the nodes have listed, and returns the other leaves.
func (s changeSource) ReadChanges(
	ctx context.Context, wants []backup.ChangeWant, fn func(backup.Record) error,
) (whole []backup.Want, err error) {
	var mu sync.Mutex
	deliver := func(page backup.ChangePage) error {
		mu.Lock()
		defer mu.Unlock()
		whole = append(whole, page.Whole...)
		return backup.NewReader(bytes.NewReader(page.Records)).VisitSent(fn)
	}
	call := func(ctx context.Context, o Member, rest []backup.ChangeWant) error {
		for len(rest) > 0 {
			page, err := s.fetchChangePage(ctx, o, rest)
			if err == nil {
				err = deliver(page)
			}
			if err != nil {
				return err
			}
			rest = page.Rest
		}
		return nil
	}
	_, err = callOwners(ctx, s.router, wants, func(w backup.ChangeWant) int { return w.Partition }, partitionsPerBatch, call)
	return whole, err
}

func (s changeSource) fetchChangePage(ctx context.Context, o Member, wants []backup.ChangeWant) (page backup.ChangePage, err error) {
	ctx, cancel := limitRequest(ctx)
	defer cancel()
	body, err := s.network.Put(ctx, o.URL+"/backup/changes", backup.AppendChangeWants(nil, wants))
	if _, refused := errors.AsType[*kv.Error](err); refused && !IsRetryable(err) {
		// Reading the whole leaves gives the right result, whatever the node has refused.
		for _, w := range wants {
			page.Whole = append(page.Whole, w.Want)
		}
		return page, nil
	}
	if err != nil {
		return page, err
	}
	return backup.DecodeChangePage(body)
}

// FetchCatalog returns the buckets' properties, how often each was deleted and, on request, the access table.
func (s changeSource) FetchCatalog(ctx context.Context) (backup.Catalog, error) {
	ctx, cancel := limitRequest(ctx)
	defer cancel()
	return s.fetchCatalog(ctx, s.withTokens)
}

// fetchCatalog checks the cluster's ID last, so that the check covers all earlier responses.
func (s *Client) fetchCatalog(ctx context.Context, withTokens bool) (c backup.Catalog, err error) {
	c.Deletes, c.Settings = s.Deletes(), s.FetchSettings(ctx)
	list, err := s.fetchBucketList(ctx)
	if err != nil {
		return c, err
	}
	c.Buckets, c.Peers = list.Buckets, s.checkLinks(ctx, list)
	if withTokens {
		table, _, err := s.FetchAccess(ctx)
		if err != nil {
			return c, err
		}
		c.Access = table.Append(nil)
	}
	err = s.CallAnyOwner(ctx, func(ctx context.Context, o Member) error {
		state, err := s.fetchCheckedState(ctx, o)
		c.IsOpen = state.Access == string(access.Open) || state.Access == string(access.LocalOnly)
		return err
	})
	return c, err
}
