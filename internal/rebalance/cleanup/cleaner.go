package cleanup

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Local gives access to this node's records. Implementations must be safe for concurrent use.
type Local interface {
	// Count returns how many of a partition's records have NMax < below. NMax is the highest replication
	// factor that a record was written with. Count does not read the disk.
	Count(partition uint16, below uint8) uint64
	// Scan calls fn for each record of a partition and its digest, excluding hints and quarantined records.
	// The order is stable. It starts after the given key, or at the beginning if the key is zero. It skips
	// unreadable records, and stops when fn returns an error.
	Scan(partition uint16, after kv.Key, fn func(key kv.Key, r kv.Record, digest uint64) error) error
	// Remove deletes those of the records that are unchanged, provided that the digest of the node's ring
	// layouts still equals view. It returns the number of deleted records.
	Remove(ctx context.Context, view uint64, records []Record) (int, error)
}

// Peers sends requests to other nodes. Every context passed to it has a deadline.
type Peers interface {
	// Connected reports whether there is a connection to the node. It does not block.
	Connected(id kv.NodeID) bool
	// RoundTrip returns the network's round-trip time to a node, or 0 if it is unknown. It must not block.
	RoundTrip(id kv.NodeID) time.Duration
	// Holds asks a node which of the records it stores with the same digest. The digest of that node's ring
	// layouts must equal view. The records may not have been synced to its disk yet.
	Holds(ctx context.Context, to kv.NodeID, view uint64, records []Record) ([]bool, error)
	// Take asks a node to fetch the records of the keys from this node. It reports for each key whether the
	// node has merged the record and synced it to disk, along with all earlier writes.
	Take(ctx context.Context, to kv.NodeID, keys []kv.Key) ([]bool, error)
}

// Config configures a [Cleaner]. Zero numbers and durations take their defaults.
type Config struct {
	Self kv.NodeID
	// View returns the active ring layouts plus any proposed one, as anti-entropy sees them; see
	// [ring.View.Ahead].
	View  func() ring.View
	Local Local
	Peers Peers
	// Budget paces the removals. If it is nil, they never pause.
	Budget *budget.Budget
	Log    *zap.Logger

	// Interval is the longest time between two cleanup passes over the store. Passes are more frequent right
	// after a topology change. Default 10 s.
	Interval time.Duration
	// Timeout limits each request to a nearby peer, and grows with the distance. Default 10 s.
	Timeout time.Duration
}

// Cleaner removes the records that this node stores but does not own.
type Cleaner struct {
	Config

	woken           chan struct{} // signaled when the ring layouts have changed
	dropped, failed atomic.Uint64
}

// New returns a Cleaner. It does nothing until Run is called.
func New(c Config) *Cleaner {
	c.Interval = cmp.Or(c.Interval, 10*time.Second)
	c.Timeout = cmp.Or(c.Timeout, 10*time.Second)
	return &Cleaner{Config: c, woken: make(chan struct{}, 1)}
}

// Wake notifies the cleaner that the ring layouts have changed.
func (h *Cleaner) Wake() { notify.Set(h.woken) }

// Stats holds a cleaner's statistics. Dropped and Failed count from the start of the process.
type Stats struct {
	Unowned uint64 // records that the node currently stores but does not own
	Dropped uint64 // records removed
	Failed  uint64 // batches for which a replica did not reply or lacked a record
}

// Stats returns the cleaner's current statistics.
func (h *Cleaner) Stats() Stats {
	return Stats{Unowned: h.Unowned(), Dropped: h.dropped.Load(), Failed: h.failed.Load()}
}

// Unowned returns the number of records that the node stores but does not own.
func (h *Cleaner) Unowned() uint64 {
	var all uint64
	v := h.View()
	for p := range v.Partitions() {
		all += h.Local.Count(uint16(p), minOwnedN(v, h.Self, ring.Partition(p)))
	}
	return all
}

// Run removes unowned records until ctx is canceled.
func (h *Cleaner) Run(ctx context.Context) {
	for rest := initialInterval; ctx.Err() == nil; rest = min(2*rest, h.Interval) {
		if v := h.View(); isStableMember(v, h.Self) || IsLeaving(v, h.Self) {
			h.runPass(ctx, v)
		}
		select {
		case <-time.After(rest):
		case <-h.woken:
			rest = initialInterval / 2
		case <-ctx.Done():
		}
	}
}

const (
	// initialInterval is the wait before the second cleanup pass after a topology change. It is short because
	// the first pass may fail if the replicas do not know of the change yet.
	initialInterval = 500 * time.Millisecond
	// batchLen is the number of records removed together. A batch blocks writes to the store for a few
	// milliseconds.
	batchLen = 256
	// idleBatchLen replaces batchLen on a node without clients, so that round trips and the replicas' syncs do not limit the rate.
	idleBatchLen = 2048
	// retryDelay follows a request that a replica has refused, and a batch of which nothing could be removed.
	retryDelay = 50 * time.Millisecond
	// maxAttempts is the maximum number of times that a request is sent to an overloaded replica.
	maxAttempts = 10
	// confirmTrips is the number of round trips in which a replica confirms a batch: two requests, and its own pull.
	confirmTrips = 3
)

// runPass removes unowned records from every partition once. It stops early if the ring layouts change from
// those in v.
func (h *Cleaner) runPass(ctx context.Context, v ring.View) {
	batch := make([]Record, 0, batchLen)
	for p := range v.Partitions() {
		least := minOwnedN(v, h.Self, ring.Partition(p))
		if h.Local.Count(uint16(p), least) == 0 {
			continue
		}
		for after, more := (kv.Key{}), true; more; {
			after, more = h.fillBatch(uint16(p), least, after, &batch)
			if !more {
				break
			}
			h.cleanBatch(ctx, v, batch)
			batch = batch[:0]
			if ctx.Err() != nil || h.View().Digest() != v.Digest() {
				return
			}
		}
	}
	h.cleanBatch(ctx, v, batch)
}

var errFull = errors.New("the batch is full")

// fillBatch scans partition p, and appends to the batch the records that this node does not own. The node
// owns a record only if the record's replication factor (NMax) is >= least. If the batch fills up, more is
// true, and the scan can resume after the returned key.
func (h *Cleaner) fillBatch(p uint16, least uint8, after kv.Key, batch *[]Record) (last kv.Key, more bool) {
	last, limit := after, batchLen
	if h.Budget.ShareOf(budget.Cleanup) == budget.Unlimited {
		limit = idleBatchLen
	}
	err := h.Local.Scan(p, after, func(key kv.Key, r kv.Record, digest uint64) error {
		if len(*batch) >= limit {
			return errFull
		}
		last = key
		if r.NMax < least {
			*batch = append(*batch, Record{Partition: p, Key: key, Digest: digest, NMax: r.NMax})
		}
		return nil
	})
	if more = errors.Is(err, errFull); !more && background.Cleanup.ReportFor(h.Log, p, err) != nil {
		h.Log.Warn("failed to scan for unowned records", zap.Uint16("partition", p), zap.Error(err))
	}
	return last, more
}

// cleanBatch has the replicas fetch any records of the batch that they lack, and then removes the records
// that all of their replicas hold.
func (h *Cleaner) cleanBatch(ctx context.Context, v ring.View, batch []Record) {
	if len(batch) == 0 || ctx.Err() != nil {
		return
	}
	began := time.Now()
	votes, waited, errs := h.collectVotes(ctx, v, batch)
	passed := votes.confirmedRecords(batch)
	dropped, err := h.removeRecords(ctx, v, passed)
	h.dropped.Add(uint64(dropped))
	err = background.Cleanup.Report(h.Log, errors.Join(append(errs, err)...))
	if ctx.Err() == nil && (err != nil || len(passed) < len(batch)) {
		h.failed.Add(1)
		h.Log.Debug("keeping unowned records until their replicas have them", zap.Int("records", len(batch)-dropped), zap.Error(err))
	}
	_ = h.Budget.Pause(ctx, budget.Cleanup, 0, time.Since(began)-waited)
	if dropped == 0 { // while a replica is down, scanning for its records must not occupy a processor
		_ = deadline.Sleep(ctx, retryDelay)
	}
}

// collectVotes asks the replicas to confirm a batch: nearby ones in turn, and distant ones concurrently. It also returns how
// long it waited only for the network.
func (h *Cleaner) collectVotes(ctx context.Context, v ring.View, batch []Record) (votes ballot, waited time.Duration, errs []error) {
	all := groupByReplica(v, batch)
	held, errs := make([][]bool, len(all)), make([]error, len(all))
	var distant sync.WaitGroup
	for i, a := range all {
		confirm := func() { held[i], errs[i] = h.confirmRecords(ctx, v, a, batch) }
		if roundTrip := h.Peers.RoundTrip(a.to); deadline.IsDistant(roundTrip) {
			waited = max(waited, confirmTrips*roundTrip)
			distant.Go(confirm)
		} else {
			confirm()
		}
	}
	began := time.Now()
	distant.Wait()
	votes = newBallot(all, len(batch))
	for i, a := range all {
		if errs[i] == nil {
			votes.addReply(a, held[i])
		}
	}
	return votes, min(waited, time.Since(began)), errs
}

func (h *Cleaner) removeRecords(ctx context.Context, v ring.View, records []Record) (int, error) {
	if len(records) == 0 {
		return 0, nil
	}
	return h.Local.Remove(ctx, v.Digest(), records)
}

var (
	errNotConnected = errors.New("replica is not connected")
	errReplyLength  = errors.New("reply has the wrong number of results")
)

// confirmRecords makes a replica fetch the records that it lacks, and reports which records the replica then
// has on disk. If the replica lacks none, it is asked to fetch one anyway. The fetch forces a disk sync,
// which also makes the replica's other records durable.
func (h *Cleaner) confirmRecords(ctx context.Context, v ring.View, a replicaQuery, batch []Record) ([]bool, error) {
	if !h.Peers.Connected(a.to) {
		return nil, errNotConnected
	}
	ctx, cancel := context.WithTimeout(ctx, deadline.AddDistance(h.Timeout, confirmTrips*h.Peers.RoundTrip(a.to)))
	defer cancel()
	records := make([]Record, len(a.records))
	for at, i := range a.records {
		records[at] = batch[i]
	}
	held, err := retryIfOverloaded(ctx, func() ([]bool, error) { return h.Peers.Holds(ctx, a.to, v.Digest(), records) })
	if err != nil {
		return nil, err
	}
	if len(held) != len(records) {
		return nil, errReplyLength
	}
	var places []int
	var keys []kv.Key
	for i, r := range records {
		if !held[i] || i == len(records)-1 && len(keys) == 0 {
			places, keys = append(places, i), append(keys, r.Key)
		}
	}
	taken, err := retryIfOverloaded(ctx, func() ([]bool, error) { return h.Peers.Take(ctx, a.to, keys) })
	if err != nil {
		return nil, err
	}
	if len(taken) != len(keys) {
		return nil, errReplyLength
	}
	for at, i := range places {
		held[i] = taken[at]
	}
	return held, nil
}

// retryIfOverloaded calls send up to maxAttempts times while the peer reports that it is overloaded.
func retryIfOverloaded(ctx context.Context, send func() ([]bool, error)) (held []bool, err error) {
	for range maxAttempts {
		held, err = send()
		busy, ok := errors.AsType[*kv.Error](err)
		if !ok || busy.Code != kv.CodeOverloaded {
			break
		}
		_ = deadline.Sleep(ctx, max(busy.RetryAfter, retryDelay))
	}
	return held, err
}

// Record identifies a record that this node stores but does not own.
type Record struct {
	Partition uint16
	Key       kv.Key
	Digest    uint64
	NMax      uint8
}

// isStableMember reports whether self is a member and no topology change is pending: no ring layout is
// proposed or waiting to be retired, and none names a permanently removed node other than a placeholder.
func isStableMember(v ring.View, self kv.NodeID) bool {
	_, member := v.Member(self)
	return member && len(v.Active()) == 1 && !slices.ContainsFunc(v.Newest().Members(), func(m ring.Member) bool {
		_, present := v.Member(m.ID)
		return !present && !m.IsPlaceholder()
	})
}

// IsLeaving reports whether a node is in one of the ring layouts of v, but not in the newest. The topology
// change waits until a leaving node has handed off its records, because it may have the last copy of some.
func IsLeaving(v ring.View, self kv.NodeID) bool {
	_, member := v.Member(self)
	newest := v.Newest()
	if !member || newest == nil {
		return false
	}
	_, stays := newest.Member(self)
	return !stays
}

// minOwnedN returns the smallest replication factor at which a node is a replica of a partition. The node
// also owns all records with a larger factor. The result exceeds [kv.MaxN] if the node is never a replica.
func minOwnedN(v ring.View, id kv.NodeID, p ring.Partition) uint8 {
	least := uint8(1)
	for least <= kv.MaxN && !v.Owns(id, p, int(least)) {
		least++
	}
	return least
}

// replicaQuery asks one replica whether it stores certain records. The records are given as indexes into a
// batch.
type replicaQuery struct {
	to      kv.NodeID
	records []int
}

// groupByReplica returns one query for each node that is a replica of some record in the batch.
func groupByReplica(v ring.View, batch []Record) []replicaQuery {
	var all []replicaQuery
	for i, r := range batch {
		for _, id := range v.Owners(ring.Partition(r.Partition), int(r.NMax)) {
			at := slices.IndexFunc(all, func(a replicaQuery) bool { return a.to == id })
			if at < 0 {
				at = len(all)
				all = append(all, replicaQuery{to: id})
			}
			all[at].records = append(all[at].records, i)
		}
	}
	return all
}

// ballot counts, for each record of a batch, the replicas that have not confirmed it yet.
type ballot []int

func newBallot(all []replicaQuery, records int) ballot {
	b := make(ballot, records)
	for _, a := range all {
		for _, i := range a.records {
			b[i]++
		}
	}
	for i, owners := range b {
		if owners == 0 {
			b[i] = 1 // the record has no replicas; a count that can never drop to 0 keeps the record from being deleted
		}
	}
	return b
}

// addReply counts a replica's reply. held has one element for each record in the query.
func (b ballot) addReply(a replicaQuery, held []bool) {
	for at, i := range a.records {
		if held[at] {
			b[i]--
		}
	}
}

// confirmedRecords returns the records that all of their replicas have confirmed.
func (b ballot) confirmedRecords(batch []Record) []Record {
	var out []Record
	for i, r := range batch {
		if b[i] == 0 {
			out = append(out, r)
		}
	}
	return out
}
