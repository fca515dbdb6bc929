package cluster

import (
	"bytes"
	"cmp"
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

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/setting"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/api/schema"
)

// Client is a connection to a running cluster. It sends the requests for each partition to the first reachable
// node in its preference list. The order matters because writes made with n=1 exist only on the list's first
// node. Client implements the Source interface of package repository.
type Client struct {
	*router

	mu            sync.Mutex
	bucketDeletes map[string]uint64
	mergedBy      map[int]string    // for each partition, the node that merged the other replicas' data for this backup
	buckets       []json.RawMessage // the latest result of FetchBuckets

	settings        setting.Values // the latest result of FetchSettings
	settingsFetched time.Time
	links           linkChecks

	failedReads map[partitionReplica]int // counts the failed requests for records, by the first partition that they asked for
}

// partitionReplica identifies one node's copy of a partition.
type partitionReplica struct {
	partition int
	node      string
}

const (
	partitionsPerRequest = 64 // maximum number of partitions in one request
	// RequestTimeout limits a request that reads or writes records.
	RequestTimeout = 3 * time.Minute
	// maxFailedReads is how often a replica may fail to send a partition although it responds to other requests.
	// After that the backup uses the next replica in the preference list, which may lack some records.
	maxFailedReads = 4
	// defaultReplicas is assumed for a cluster that does not report its default replication factor.
	defaultReplicas = 3
)

// Connect finds the cluster and the admin ports of its members.
func Connect(ctx context.Context, network Network) (*Client, error) {
	c, err := network.FetchState(ctx, schema.Cluster{})
	if err != nil {
		return nil, err
	}
	if c.Layout == nil {
		return nil, errors.New("the cluster has no layout yet: wait, or see starling status")
	}
	members := network.FindMembers(ctx, c)
	if len(members) > 0 && !slices.ContainsFunc(members, func(o Member) bool { return o.Err == nil }) {
		return nil, members[0].Err
	}
	s := newClient(&router{network: network, refreshing: make(chan struct{}, 1)})
	s.setCluster(c, members)
	return s, nil
}

func newClient(r *router) *Client {
	return &Client{
		router: r, bucketDeletes: make(map[string]uint64), mergedBy: make(map[int]string),
		failedReads: make(map[partitionReplica]int),
	}
}

func partitionOf(w backup.Want) int { return w.Partition }

// Summarize makes one replica of each of the partitions merge the other replicas' data, and returns
// the resulting Merkle trees.
func (s *Client) Summarize(ctx context.Context, partitions []int) ([]backup.Summary, error) {
	return s.queryPartitions(ctx, partitions, s.fetchTrees)
}

// Snapshot is like Summarize, but the replicas also keep a snapshot of each partition for Read. The returned
// function releases the snapshots.
func (s *Client) Snapshot(ctx context.Context, partitions []int) ([]backup.Summary, func(), error) {
	taken := heldSnapshots{router: s.router}
	release := func() { taken.releaseAll(ctx) }
	fetch := func(ctx context.Context, o Member, wants []backup.Want) (schema.BackupTrees, error) {
		held := heldSnapshots{router: s.router}
		lastResort := s.isUnwritable(o.Name)
		got, err := s.fetchFromHomes(ctx, o, wants, &held)
		if len(held.targets) == 0 {
			return got, err
		}
		if err := s.checkSettled(got.Partitions); err != nil && !lastResort {
			held.releaseAll(ctx)
			return got, err
		}
		taken.addTargets(held.targets...)
		return got, err
	}
	looks, err := s.queryPartitions(ctx, partitions, fetch)
	if err == nil {
		err = s.markGaps(ctx, looks)
	}
	if err != nil {
		release()
		return nil, nil, err
	}
	return looks, release, nil
}

// errUnsettled means that a snapshot may hold only part of an atomic change, and that a retry may get a
// consistent one.
var errUnsettled = errors.New("no consistent snapshot")

// checkSettled returns an error if a snapshot may hold only part of an atomic change.
//
// There is one exception. If so many replicas are down that the partition has no quorum, the snapshot is
// accepted and the backup ends with a warning. An operator must be able to back up a failing cluster. Replicas
// that have only just failed may be restarting, so the backup waits for them first.
func (s *Client) checkSettled(snapshots []schema.PartitionTree) error {
	const remedy = "see starling status, and run the same command again once the members reach each other"
	smallestN := s.findSmallestN()
	for _, p := range snapshots {
		lacksData := p.NoQuorum || len(p.EarlierOwners) >= smallestN
		switch {
		case lacksData && slices.ContainsFunc(slices.Concat(p.EarlierOwners, p.Unreachable), s.mayBeRestarting):
			return fmt.Errorf("%w of partition %d, because its replicas keep failing: %s", errUnsettled, p.Partition, remedy)
		case !p.Unsettled:
		case !p.NoQuorum:
			return fmt.Errorf("%w of partition %d, because another node is its home: %s", errUnsettled, p.Partition, remedy)
		case s.missedLiveMember(p):
			return fmt.Errorf("%w of partition %d, because it could not be merged from %s: %s",
				errUnsettled, p.Partition, strings.Join(p.Unreachable, ", "), remedy)
		}
	}
	return nil
}

// treeFetcher requests the Merkle trees of some partitions from a node's /backup/look route.
type treeFetcher func(ctx context.Context, o Member, wants []backup.Want) (schema.BackupTrees, error)

func wantsQuery(wants []backup.Want) string {
	return "?partition=" + url.QueryEscape(schema.FormatWants(wants))
}

// wantWhole selects all leaves of the partitions.
func wantWhole(partitions []int) []backup.Want {
	wants := make([]backup.Want, len(partitions))
	for i := range wants {
		wants[i] = backup.Want{Partition: partitions[i], Leaves: make([]uint8, merkle.Leaves)}
	}
	return wants
}

func (s *router) fetchTrees(ctx context.Context, o Member, wants []backup.Want) (schema.BackupTrees, error) {
	return s.requestTrees(ctx, o, wants, "")
}

func (s *router) requestTrees(ctx context.Context, o Member, wants []backup.Want, params string) (got schema.BackupTrees, err error) {
	err = s.network.Call(ctx, RequestTimeout, http.MethodGet, o.URL+"/backup/look"+wantsQuery(wants)+params, &got)
	return got, err
}

// queryPartitions fetches the Merkle trees of the partitions, each from its first reachable replica.
func (s *Client) queryPartitions(ctx context.Context, partitions []int, fetch treeFetcher) ([]backup.Summary, error) {
	if err := s.recheckFailedMembers(ctx, partitions); err != nil {
		return nil, err
	}
	s.forgetHomes(partitions)
	wants := wantWhole(partitions)
	out := make([]backup.Summary, len(wants))
	call := func(ctx context.Context, o Member, batch []backup.Want) error {
		looks, err := s.queryOwner(ctx, o, batch, fetch)
		for _, l := range looks {
			out[slices.Index(partitions, l.Partition)] = l
		}
		return err
	}
	err := callOwnersWithRetry(ctx, s.router, wants, partitionOf, partitionsPerRequest, call)
	return out, err
}

// recheckFailedMembers checks again which members are reachable after one has failed, because it may have restarted,
// or only its connection may have broken. A member that keeps failing to send one of the partitions stays excluded.
func (s *Client) recheckFailedMembers(ctx context.Context, partitions []int) error {
	if seen, failed := s.failureState(); failed {
		if err := s.refreshCluster(ctx, seen); err != nil {
			return err
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for replica, failures := range s.failedReads {
		if failures >= maxFailedReads && slices.Contains(partitions, replica.partition) {
			s.markUnreachable(replica.node)
		}
	}
	return nil
}

// queryOwner asks one replica to merge a batch of partitions from the other replicas, and returns their
// Merkle trees.
func (s *Client) queryOwner(ctx context.Context, o Member, batch []backup.Want, fetch treeFetcher) ([]backup.Summary, error) {
	got, err := s.fetchAndCheckDisk(ctx, o, batch, fetch)
	if err == nil {
		err = s.checkIdentity(ctx, o)
	}
	if err != nil {
		return nil, err
	}
	if got.HashVersion != merkle.HashVersion || len(got.Partitions) != len(batch) {
		return nil, errors.New("the node runs an incompatible release: run this command with that release")
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.Copy(s.bucketDeletes, got.Deletes)
	out := make([]backup.Summary, len(batch))
	for i, p := range got.Partitions {
		tree, err := merkle.DecodeTree(p.Tree)
		if err != nil {
			return nil, err
		}
		if p.Partition != batch[i].Partition {
			return nil, fmt.Errorf("the node returned partition %d, which was not requested", p.Partition)
		}
		// The backup must read from the first reachable replica in the preference list. If a replica ahead of
		// this node is reachable, the backup chose this node from an outdated ring layout.
		//
		// If all replicas ahead of this node are unreachable, list them as such in the summary. The backup
		// may lack writes that only they hold, such as a write with n=1.
		before := p.EarlierOwners
		if there := slices.IndexFunc(before, func(name string) bool { return s.isUsable(p.Partition, name) }); there >= 0 {
			return nil, fmt.Errorf("%w: %s is an earlier replica of partition %d", errLayoutChanged, before[there], p.Partition)
		}
		for _, name := range before {
			if !slices.Contains(p.Unreachable, name) {
				p.Unreachable = append(p.Unreachable, name)
			}
		}
		s.mergedBy[p.Partition] = cmp.Or(p.Home, o.Name)
		out[i] = backup.Summary{
			Partition: p.Partition, Reap: p.Reap, Tree: tree, Unreachable: p.Unreachable, Snapshot: p.Snapshot, Unsettled: p.Unsettled,
			NoQuorum: p.NoQuorum, NoQuorumN: collectFactors(p.NoQuorumN), Unread: backup.Unread{N: collectFactors(p.UnreadN)},
		}
	}
	for _, p := range got.Partitions {
		s.setHome(p.Partition, p.Home)
	}
	return out, nil
}

func collectFactors(list []int) (factors bucket.Factors) {
	for _, n := range list {
		factors |= bucket.FactorsOf(n)
	}
	return factors
}

// fetchAndCheckDisk calls fetch. If the replica fails, or cannot merge from a member that is up, its own disk may be the
// reason. The error is then errUnwritable. A replica that succeeds and has missed nothing is used even if its disk is
// full, because only it has the writes that were made with n=1.
func (s *Client) fetchAndCheckDisk(
	ctx context.Context, o Member, batch []backup.Want, fetch treeFetcher,
) (schema.BackupTrees, error) {
	began, known := time.Now(), s.isUnwritable(o.Name)
	got, err := fetch(ctx, o, batch)
	if known || err == nil && !slices.ContainsFunc(got.Partitions, s.missedLiveMember) {
		return got, err
	}
	return got, cmp.Or(s.checkDisk(ctx, o, time.Since(began) >= RequestTimeout), err)
}

// missedLiveMember reports whether the partition could not be merged from a member that responds to this command.
func (s *Client) missedLiveMember(p schema.PartitionTree) bool {
	return slices.ContainsFunc(p.Unreachable, func(name string) bool { return !s.isUnreachable(name) })
}

// selectMergedBy returns the wants whose partitions o summarized earlier in this backup, and an error if there are
// others. The summarizing node first fetched the other replicas' records, so only that node is sure to have them all.
func (s *Client) selectMergedBy(o Member, wants []backup.Want) (merged []backup.Want, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, w := range wants {
		if merger := s.mergedBy[w.Partition]; merger == o.Name {
			merged = append(merged, w)
		} else {
			err = fmt.Errorf("%s has merged partition %d but is no longer its first reachable replica", merger, w.Partition)
		}
	}
	return merged, err
}

// Deletes returns how many times each bucket has been deleted, as reported by the nodes queried so far.
func (s *Client) Deletes() map[string]uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.bucketDeletes)
}

// CallAnyOwner calls fn with a reachable node, and fails over to others. It is for requests that any member
// can handle, and uses the replicas of partition 0.
func (s *Client) CallAnyOwner(ctx context.Context, fn func(ctx context.Context, o Member) error) error {
	call := func(ctx context.Context, o Member, _ []backup.Want) error {
		return SendWithinRate(ctx, func() error { return fn(ctx, o) })
	}
	return callOwnersWithRetry(ctx, s.router, []backup.Want{{}}, partitionOf, 1, call)
}

// FetchBuckets returns the properties of all buckets, each as a JSON document.
func (s *Client) FetchBuckets(ctx context.Context) ([]json.RawMessage, error) {
	all, err := s.fetchBucketList(ctx)
	return all.Buckets, err
}

// bucketList is the response to GET /buckets.
type bucketList struct {
	Buckets []json.RawMessage `json:"buckets"`
	Linked  map[string]string `json:"linked"`
}

func (s *Client) fetchBucketList(ctx context.Context) (all bucketList, err error) {
	err = s.CallAnyOwner(ctx, func(ctx context.Context, o Member) error {
		return s.GetJSON(ctx, o.URL+"/buckets", &all)
	})
	if err == nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.buckets = all.Buckets
	}
	return all, err
}

// findSmallestN returns the smallest replication factor of any bucket that the client knows, or of the cluster's default.
func (s *Client) findSmallestN() int {
	s.router.mu.Lock()
	all := bucket.FactorsOf(s.defaultNLocked())
	s.router.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, factors := range backup.ParseBucketFactors(s.buckets, all).ByName {
		all |= factors
	}
	return slices.Min(all.All())
}

// ReadChunkBytes is how many bytes of records Read fetches from a node before it closes the response and
// passes them to its callback. The callback may take minutes to upload them, and the node would not keep a
// response open for that long.
const ReadChunkBytes = 8 << 20

// Read calls fn with each record in the requested Merkle leaves.
//
// The caller must have requested the partitions' Merkle trees first. The replica that computed a tree has
// merged in the other replicas' records, so Read uses only that replica. If that replica fails, the error
// tells the caller to request the trees again, which makes another replica do the merge. Read first delivers all
// the records that it can get, so that the next attempt has less to do.
func (s *Client) Read(ctx context.Context, wants []backup.Want, fn func(backup.Record) error) error {
	var deliverMu sync.Mutex // serializes calls of fn, because several replicas are read concurrently
	var failed error         // the first error that fn returned
	deliver := func(records []backup.Record) error {
		deliverMu.Lock()
		defer deliverMu.Unlock()
		for _, r := range records {
			if failed == nil {
				failed = fn(r)
			}
		}
		return failed
	}
	var skipped atomic.Pointer[error] // why a partition was left out
	call := func(ctx context.Context, o Member, batch []backup.Want) error {
		merged, err := s.selectMergedBy(o, batch)
		if err != nil {
			skipped.Store(&err)
		}
		return s.readFrom(ctx, o, merged, deliver)
	}
	left, err := callOwners(ctx, s.router, wants, partitionOf, partitionsPerRequest, call)
	switch {
	case failed != nil:
		return failed
	case len(left) > 0:
		return fmt.Errorf("%w: %w", repository.ErrAgain, err)
	case err == nil && skipped.Load() != nil:
		return fmt.Errorf("%w: %w", repository.ErrAgain, *skipped.Load())
	}
	return err
}

// readFrom reads records from one replica, and passes them to deliver in chunks.
func (s *Client) readFrom(ctx context.Context, o Member, wants []backup.Want, deliver func([]backup.Record) error) error {
	for rest := newRecordCursor(s, wants); len(rest.wants) > 0; {
		replica := partitionReplica{rest.wants[0].Partition, o.Name}
		records, readErr := rest.readChunk(ctx, o)
		if err := deliver(records); err != nil {
			return err
		}
		if readErr != nil {
			s.mu.Lock()
			s.failedReads[replica]++
			s.mu.Unlock()
			return readErr
		}
	}
	return nil
}

// recordCursor tracks which records the backup has yet to read from one replica.
type recordCursor struct {
	*Client

	wants []backup.Want
}

func newRecordCursor(s *Client, wants []backup.Want) *recordCursor {
	return &recordCursor{Client: s, wants: slices.Clone(wants)}
}

// openRest requests the remaining records. A large collection is one leaf, so the request continues behind the last record.
// The idle timeout is long, because a node pauses for its clients.
func (r *recordCursor) openRest(ctx context.Context, o Member) (io.ReadCloser, error) {
	target := o.URL + "/backup/records" + wantsQuery(r.wants)
	if after := r.wants[0].After; after != (kv.Key{}) {
		target += "&after=" + schema.FormatAfter(after)
	}
	return r.network.Open(ctx, RequestTimeout, target)
}

// readChunk reads about ReadChunkBytes of records and then closes the response. If the response breaks, it returns
// the complete records together with the error.
func (r *recordCursor) readChunk(ctx context.Context, o Member) (out []backup.Record, err error) {
	body, err := r.openRest(ctx, o)
	if err != nil {
		return nil, err
	}
	defer body.Close() //nolint:errcheck // the body is only read
	records := backup.NewReader(body)
	for size := 0; size < ReadChunkBytes; {
		record, err := records.NextSent()
		switch {
		case errors.Is(err, io.EOF):
			r.wants = nil
			return out, nil
		case errors.Is(err, io.ErrUnexpectedEOF):
			return out, &NoResponseError{fmt.Errorf("the response was cut short: %w", err)}
		case err != nil:
			return out, err
		}
		if err := r.advanceTo(record.Key); err != nil {
			return nil, err
		}
		record.Raw = bytes.Clone(record.Raw)
		out, size = append(out, record), size+len(record.Raw)
	}
	return out, nil
}

// advanceTo moves the cursor to a record that has just arrived. Replicas send Merkle leaves in order, so all leaves before
// the one that contains key are complete. advanceTo removes those leaves from r.wants.
func (r *recordCursor) advanceTo(key kv.Key) error {
	for partition := r.PartitionOf(key); len(r.wants) > 0; {
		w := &r.wants[0]
		inPartition := w.Partition == partition && len(w.Leaves) > 0
		switch {
		case inPartition && w.Leaves[0] == key.Leaf():
			w.After = key
			return nil
		case inPartition:
			w.Leaves = w.Leaves[1:]
		default:
			r.wants = r.wants[1:]
		}
	}
	return fmt.Errorf("the node sent %v, which was not requested", key)
}
