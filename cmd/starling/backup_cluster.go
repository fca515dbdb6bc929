package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node"
	"github.com/starling-kv/starling/node/api/schema"
)

// savedCluster is a cluster that is backed up, or restored. Of each partition its first
// owner that answers is asked: it alone holds what was written with n=1. It implements
// [vault.Target].
type savedCluster struct {
	*roster

	manifest *backup.Manifest // that is restored
	deleted  bool             // with what may have been deleted since
	// oldNodeCounted is set if a node of release 0.3 replied, which counts deleted records as present.
	oldNodeCounted atomic.Bool

	mu   sync.Mutex
	said map[string]uint64
	told map[int]string // by partition, who was asked for its looks

	// unsettled has the partitions whose latest snapshot may hold a part of an atomic change.
	unsettled map[int]bool

	looked map[int]int // by the first partition, how often the cluster was looked at
}

const (
	wantsAtOnce   = 64 // partitions named by one request
	lookAtMost    = 3 * time.Minute
	releaseAtMost = 5 * time.Second
	// pardons is how often partitions are looked at again at an owner that has failed and answers again, before
	// another owner is asked. The other owner may lack records.
	pardons = 4
)

// saved finds the cluster.
func (r reach) saved(ctx context.Context, w *world) (*savedCluster, repository.Creation, error) {
	found, err := newRoster(ctx, r)
	if err != nil {
		return nil, repository.Creation{}, err
	}
	c := found.cluster
	s := &savedCluster{roster: found, said: make(map[string]uint64), told: make(map[int]string), looked: make(map[int]int)}
	s.unsettled = make(map[int]bool)
	return s, repository.Creation{
		Manifest: backup.Manifest{Cluster: c.ID, Time: w.now().UTC(), Release: node.Version()}, Space: backup.Space(len(c.Layout.Partitions)),
	}, nil
}

// from says which backup is restored.
func (s *savedCluster) from(m *backup.Manifest, deleted bool) { s.manifest, s.deleted = m, deleted }

func partitionOf(w backup.Want) int { return w.Partition }

// Look implements [vault.Source].
func (s *savedCluster) Look(ctx context.Context, first, last int) ([]backup.Look, error) {
	return s.lookAtAll(ctx, first, last, fetchLooks)
}

// Snapshot implements [vault.Source].
func (s *savedCluster) Snapshot(ctx context.Context, first, last int) ([]backup.Look, func(), error) {
	var taken sync.Map // the URLs that release the snapshots
	release := func() {
		for target := range taken.Range {
			releaseSnapshots(ctx, fmt.Sprint(target))
		}
	}
	looks, err := s.lookAtAll(ctx, first, last, func(ctx context.Context, o operator, wants []backup.Want) (schema.LookJSON, error) {
		got, err := fetchSnapshot(ctx, o, wants)
		var held []backup.Want
		for _, p := range got.Partitions {
			if p.Snapshot != 0 && !slices.ContainsFunc(held, func(w backup.Want) bool { return w.Snapshot == p.Snapshot }) {
				held = append(held, backup.Want{Partition: p.Partition, Snapshot: p.Snapshot})
			}
		}
		if len(held) == 0 {
			return got, err
		}
		target := o.url + "/backup/release" + wantsQuery(held)
		if err := s.checkSettled(got.Partitions); err != nil {
			releaseSnapshots(ctx, target)
			return got, err
		}
		taken.Store(target, true)
		return got, err
	})
	if err != nil {
		release()
		return nil, nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for i := range looks {
		if delete(s.unsettled, looks[i].Partition); looks[i].Unsettled {
			s.unsettled[looks[i].Partition] = true
		}
	}
	return looks, release, nil
}

func releaseSnapshots(ctx context.Context, target string) {
	_ = askFor(context.WithoutCancel(ctx), releaseAtMost, http.MethodPost, target, &struct{}{}) // otherwise they expire
}

// errUnsettled says that a snapshot may hold a part of an atomic change, and that a later one may not.
var errUnsettled = errors.New("no consistent snapshot")

// checkSettled refuses snapshots that may hold a part of an atomic change. It accepts one whose quorum is down, because an
// operator must be able to save what is left of a cluster. The backup then ends with a warning.
func (s *savedCluster) checkSettled(snapshots []schema.PartitionLookJSON) error {
	const remedy = "see starling status, and run the same command again once the members reach each other"
	for _, p := range snapshots {
		switch {
		case !p.Unsettled:
		case !p.NoQuorum:
			return fmt.Errorf("%w of partition %d, because another node is its home: %s", errUnsettled, p.Partition, remedy)
		case slices.ContainsFunc(p.Away, func(name string) bool { return !s.isAway(name) }):
			return fmt.Errorf("%w of partition %d, because it could not be merged from %s: %s",
				errUnsettled, p.Partition, strings.Join(p.Away, ", "), remedy)
		}
	}
	return nil
}

// lookFetcher sends a request to /backup/look.
type lookFetcher func(ctx context.Context, o operator, wants []backup.Want) (schema.LookJSON, error)

func wantsQuery(wants []backup.Want) string {
	return "?partition=" + url.QueryEscape(schema.FormatWants(wants))
}

func fetchLooks(ctx context.Context, o operator, wants []backup.Want) (got schema.LookJSON, err error) {
	err = askFor(ctx, lookAtMost, http.MethodGet, o.url+"/backup/look"+wantsQuery(wants), &got)
	return got, err
}

// fetchSnapshot asks for a snapshot. A node of release 0.3 refuses the parameter, and is read without a snapshot.
func fetchSnapshot(ctx context.Context, o operator, wants []backup.Want) (got schema.LookJSON, err error) {
	err = askFor(ctx, lookAtMost, http.MethodGet, o.url+"/backup/look"+wantsQuery(wants)+"&snapshot=true", &got)
	if refusal, ok := errors.AsType[*kv.Error](err); !ok || refusal.Code != kv.CodeBadRequest {
		return got, err
	}
	got, err = fetchLooks(ctx, o, wants)
	for i := range got.Partitions {
		got.Partitions[i].Unsettled = true
	}
	return got, err
}

// warnOfUnsettled says whether the backup may hold a part of an atomic change.
func (s *savedCluster) warnOfUnsettled(to io.Writer) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if n := len(s.unsettled); n > 0 {
		sayf(to, "warning: %s could not be read at one moment, so buckets with homes may show a part of an atomic change: "+
			"run the same command again once all members are reachable and run this release\n", english.Plural(n, "partition", ""))
	}
}

// lookAtAll has the partitions from first to last merged, each by its first owner that responds.
func (s *savedCluster) lookAtAll(ctx context.Context, first, last int, fetch lookFetcher) ([]backup.Look, error) {
	if err := s.pardon(ctx, first); err != nil {
		return nil, err
	}
	wants := make([]backup.Want, last-first+1)
	for i := range wants {
		wants[i] = backup.Want{Partition: first + i, Leaves: make([]uint8, merkle.Leaves)}
	}
	out := make([]backup.Look, len(wants))
	err := persist(ctx, s.roster, wants, partitionOf, wantsAtOnce, func(ctx context.Context, o operator, some []backup.Want) error {
		looks, err := s.lookAt(ctx, o, some, fetch)
		for _, l := range looks {
			out[l.Partition-first] = l
		}
		return err
	})
	return out, err
}

// pardon finds out whether members that have failed answer again: a connection may break while
// both its ends are well.
func (s *savedCluster) pardon(ctx context.Context, first int) error {
	s.mu.Lock()
	s.looked[first]++
	again := s.looked[first] <= pardons
	s.mu.Unlock()
	if seen, failed := s.lapsed(); failed && again {
		return s.renew(ctx, seen)
	}
	return nil
}

// lookAt has one owner merge some partitions.
func (s *savedCluster) lookAt(ctx context.Context, o operator, some []backup.Want, fetch lookFetcher) ([]backup.Look, error) {
	got, err := fetch(ctx, o, some)
	if err != nil {
		return nil, err
	}
	if got.Hashes != merkle.HashVersion || len(got.Partitions) != len(some) {
		return nil, errors.New("it is of a release that this command does not know: use the command of its release")
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.Copy(s.said, got.Deletes)
	out := make([]backup.Look, len(some))
	for i, p := range got.Partitions {
		tree, err := merkle.DecodeTree(p.Tree)
		if err != nil {
			return nil, err
		}
		if p.Partition != some[i].Partition {
			return nil, fmt.Errorf("it tells of partition %d, of which it was not asked", p.Partition)
		}
		// Owners before this one are named as away, too: it has nothing of what was written to
		// them alone. One that is there shows that the layout has changed.
		before := p.Before
		if before == nil { // it is of a release that does not tell
			before = s.before(o.name, p.Partition)
		}
		if there := slices.IndexFunc(before, func(name string) bool { return !s.isAway(name) }); there >= 0 {
			return nil, fmt.Errorf("%w: %s owns partition %d before it", errOutdated, before[there], p.Partition)
		}
		for _, name := range before {
			if !slices.Contains(p.Away, name) {
				p.Away = append(p.Away, name)
			}
		}
		s.told[p.Partition] = o.name
		out[i] = backup.Look{Partition: p.Partition, Reap: p.Reap, Tree: tree, Away: p.Away, Snapshot: p.Snapshot, Unsettled: p.Unsettled}
	}
	return out, nil
}

// merged returns an error unless a node is the one that has merged partitions for this
// backup: another one may lack some of their records.
func (s *savedCluster) merged(o operator, wants []backup.Want) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, w := range wants {
		if told := s.told[w.Partition]; told != o.name {
			return fmt.Errorf("%w: %s has merged partition %d, and does not answer any more", repository.ErrAgain, told, w.Partition)
		}
	}
	return nil
}

// Deletes returns how often buckets were deleted, as owners have told.
func (s *savedCluster) Deletes() map[string]uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.said)
}

// anybody has the request of fn answered by an owner of the first partition.
func (s *savedCluster) anybody(ctx context.Context, fn func(ctx context.Context, o operator) error) error {
	return persist(ctx, s.roster, []backup.Want{{}}, partitionOf, 1, func(ctx context.Context, o operator, _ []backup.Want) error {
		return fn(ctx, o)
	})
}

// buckets returns the properties of buckets.
func (s *savedCluster) buckets(ctx context.Context) ([]json.RawMessage, error) {
	var all struct {
		Buckets []json.RawMessage `json:"buckets"`
	}
	err := s.anybody(ctx, func(ctx context.Context, o operator) error { return look(ctx, o.url+"/buckets", &all) })
	return all.Buckets, err
}

// makeBuckets gives buckets the properties that a backup has of them, where the cluster
// never had any. With --deleted, it also creates the buckets that were deleted since.
func (s *savedCluster) makeBuckets(ctx context.Context, saved []json.RawMessage) error {
	present, err := s.buckets(ctx)
	if err != nil {
		return err
	}
	name := func(properties json.RawMessage) string {
		var b struct {
			Bucket string `json:"bucket"`
		}
		_ = json.Unmarshal(properties, &b) // without a name, it is none
		return b.Bucket
	}
	for _, b := range saved {
		is := func(p json.RawMessage) bool { return name(p) == name(b) }
		if name(b) == "" || slices.ContainsFunc(present, is) || !s.deleted && s.Deletes()[name(b)] > 0 {
			continue
		}
		var made struct{}
		err := s.anybody(ctx, func(ctx context.Context, o operator) error { return exchange(ctx, o.url+"/buckets/"+name(b), b, &made) })
		if err != nil {
			return fmt.Errorf("make bucket %s as it was: %w", name(b), err)
		}
	}
	return nil
}
