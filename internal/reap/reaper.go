package reap

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/internal/reap/pledge"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Local gives a [Reaper] read access to this node's records.
type Local interface {
	// ReapNumber returns the number of the partition's latest known round of tombstone garbage collection.
	ReapNumber(partition uint16) uint64
	// Scan calls fn for each record of a partition, and passes the record's digest too. It skips hints and
	// quarantined records. It starts after the given key, or at the beginning if the key is zero, and stops
	// when fn returns an error.
	//
	// The order is that of the storage keys: by Merkle leaf, kind, bucket, name and item. So within a leaf,
	// top-level keys precede their collection items.
	Scan(partition uint16, after kv.Key, fn func(key kv.Key, r kv.Record, digest uint64) error) error
	// Get returns this node's record of a key, or an absent record if there is none. It ignores hints and
	// quarantined records.
	Get(partition uint16, key kv.Key) (kv.Record, error)
}

// Peers sends requests to the members of the cluster, including this node. Every context passed to it has a
// deadline. Different members are called concurrently.
type Peers interface {
	// Reserve durably raises the highest reserved number of each partition to its limit, and returns the previous ones.
	Reserve(ctx context.Context, at kv.NodeID, limits map[uint16]uint64) (previous map[uint16]uint64, err error)
	ConfirmAll(ctx context.Context, to kv.NodeID, requests Requests) (Replies, error)
	ApplyAll(ctx context.Context, to kv.NodeID, requests Requests) (Replies, error)
	// RaiseReapNumbers makes another member durably store the numbers of rounds in which it took no part.
	RaiseReapNumbers(ctx context.Context, at kv.NodeID, numbers map[uint16]uint64) error
	// Connected reports whether there is a connection to the node. It does not block.
	Connected(id kv.NodeID) bool
}

// Config configures a [Reaper]. Zero numbers and durations take their defaults.
type Config struct {
	Rules

	Self   kv.NodeID
	Local  Local
	Peers  Peers
	View   func() ring.View
	Starts func([]kv.NodeID) uint64 // returns a digest of the members' restart counts; see [Node.StartsDigest]
	Now    func() time.Time
	// LastWriteWins reports whether a bucket uses last write wins. It may be nil if no bucket does.
	LastWriteWins func(bucket string) bool
	// Buckets returns the properties of the buckets, whose ReapAfter overrides [Rules.After]. It may be nil.
	Buckets func() bucket.Table
	// Links may be nil if no bucket is linked.
	Links Links
	// Pledges returns the pledges on which rounds may rely. If it is nil, every round asks all members.
	Pledges func() pledge.Table
	// OldestRelease returns the oldest release in the cluster, and must not block. If it is nil, all members run this one.
	OldestRelease func() release.Number
	// FinishWrites makes the home of a log record apply that record's pending writes. It may be nil.
	FinishWrites func(ctx context.Context, log kv.Key) error
	// RoundTrip returns the network's round-trip time to a member. If it is nil, all members are nearby.
	RoundTrip func(kv.NodeID) time.Duration
	// Random returns random bits. They jitter Interval, and randomize the sequence number that identifies
	// each garbage collection round. Random is never called concurrently.
	Random func() uint64
	Log    *zap.Logger

	// Interval is the time between the starts of two cycles over all partitions, before jitter. Default 1
	// min.
	Interval time.Duration
	// Rescan is the delay before a changed record is scanned, if the record alone does not tell when it becomes
	// garbage. The default is a sixteenth of [Rules.After], but at most 10 min.
	Rescan time.Duration
	// Rate is the maximum number of records examined per second while they yield no garbage. Default 5,000.
	Rate int
	// Timeout limits each request to a nearby member. Default 5 s.
	Timeout time.Duration
}

// Result summarizes one garbage collection pass over a partition.
type Result struct {
	Rounds    int // garbage collection rounds started
	Narrow    int // confirmed rounds that left out a member
	Confirmed int // number of records whose removal all members agreed to
	Reaped    int // records that this node removed or shrank
	Refused   int // batches of records not collected because a member refused or was unreachable
	// Oldest is the timestamp of the oldest tombstone that was due for collection but was not removed, or
	// zero if there is none.
	Oldest time.Time
	// Missing lists the members that kept a garbage collection round from starting or finishing.
	Missing []kv.NodeID
	// Avoidable names some buckets whose garbage waits only for members that replicas_only would leave out.
	Avoidable []string
	// Stuck is true if both this pass and the previous one failed to collect the same record, of any kind.
	Stuck bool
}

// isBlocked reports whether garbage remains for a reason that may last.
func (r Result) isBlocked() bool { return r.Stuck || len(r.Missing) > 0 || !r.Oldest.IsZero() }

// Stats holds a reaper's statistics.
type Stats struct {
	// Rounds, Narrow, Confirmed, Reaped and Refused are the sums of the [Result] fields since the process started.
	Rounds, Narrow, Confirmed, Reaped, Refused uint64
	// Scanned is the number of records that were read in search of garbage.
	Scanned uint64

	// Oldest is the timestamp of the oldest tombstone that was due for removal but remained. Missing lists
	// the members that kept garbage collection from finishing. Both describe the last complete sweep of this
	// node's partitions.
	Oldest  time.Time
	Missing []kv.NodeID
	// Avoidable combines [Result.Avoidable] over that sweep. The caller must not modify it.
	Avoidable []string
	// BlockedSince is the time since which every sweep of the partitions has been unable to collect some garbage:
	// tombstones, expired data, receipts, or obsolete parts of clocks and counters. It is zero if the last sweep succeeded.
	BlockedSince time.Time
}

// Reaper garbage-collects tombstones and expired values in the partitions whose first replica is this node.
//
// It is safe for two Reapers to work on one partition. Their rounds of garbage collection are numbered, and a
// member agrees to each number at most once, in ascending order.
type Reaper struct {
	Config

	mu    sync.Mutex
	stats Stats

	schedules scheduleSet
	rescans   atomic.Uint64 // calls of ScanAllAgain, each of which outdates the schedules like a change of the buckets
	// isStarting is set during the first cycle of Run.
	isStarting atomic.Bool

	passLock chan struct{} // semaphore held by the running pass
	// The following fields are guarded by passLock.
	credit   int                  // records that may be examined without a pause
	numbers  map[uint16]uint64    // by partition, the highest garbage collection round that any member has reported
	vetoes   map[uint16]kv.NodeID // by partition, the member that made the last round fail
	reserved map[uint16]reservation
	// leftBehind holds, by partition, the digests of some due records that the last pass did not collect.
	leftBehind map[uint16][]uint64
}

// minSleep is the shortest wait that is worth a timer.
const minSleep = 10 * time.Millisecond

// maxAttempts limits the garbage collection rounds that are started for one batch of records. A member
// refuses a round if it already knows of one with the same or a higher sequence number. The reaper then
// retries with a higher number.
const maxAttempts = 3

// New returns a Reaper. It does nothing until Run or Reap is called.
func New(cfg Config) *Reaper {
	cfg.Rules = cfg.withDefaults()
	cfg.Interval = cmp.Or(cfg.Interval, time.Minute)
	cfg.Rescan = cmp.Or(cfg.Rescan, min(cfg.After/16, 10*time.Minute))
	cfg.Rate = cmp.Or(cfg.Rate, 5_000)
	cfg.Timeout = cmp.Or(cfg.Timeout, 5*time.Second)
	if cfg.Buckets == nil {
		cfg.Buckets = func() bucket.Table { return bucket.Table{} }
	}
	if cfg.Pledges == nil {
		cfg.Pledges = func() pledge.Table { return pledge.Table{} }
	}
	if cfg.RoundTrip == nil {
		cfg.RoundTrip = func(kv.NodeID) time.Duration { return 0 }
	}
	return &Reaper{
		Config: cfg, passLock: make(chan struct{}, 1), numbers: make(map[uint16]uint64),
		vetoes: make(map[uint16]kv.NodeID), leftBehind: make(map[uint16][]uint64), reserved: make(map[uint16]reservation),
		schedules: scheduleSet{byPartition: make(map[uint16]*schedule)},
	}
}

// randomBelow returns a random number in [0, below).
func (r *Reaper) randomBelow(below uint64) uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.Random() % below
}

// Run garbage-collects in cycles until ctx is canceled.
func (r *Reaper) Run(ctx context.Context) {
	for r.isStarting.Store(true); ctx.Err() == nil; r.isStarting.Store(false) {
		begun := time.Now() // not r.Now, which steps back if a wrong clock is corrected
		r.runCycle(ctx)
		every := r.Interval - time.Duration(r.randomBelow(uint64(max(1, r.Interval/8))))
		_ = deadline.Sleep(ctx, max(every-time.Since(begun), minSleep))
	}
}

// Stats returns the reaper's current statistics. It is safe for concurrent use.
func (r *Reaper) Stats() Stats {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := r.stats
	s.Missing = slices.Clone(s.Missing)
	return s
}

// runCycle garbage-collects each partition whose first replica in the newest ring layout is this node.
func (r *Reaper) runCycle(ctx context.Context) {
	v := r.View()
	var all Result
	var failed []int
	var lastErr error
	var own []uint16
	for p := range v.Partitions() {
		if owners := v.Owners(ring.Partition(p), 1); len(owners) > 0 && owners[0] == r.Self {
			own = append(own, uint16(p))
		} else {
			r.schedules.drop(uint16(p))
		}
	}
	for len(own) > 0 {
		passes := r.reapPartitions(ctx, own)
		if ctx.Err() != nil {
			return
		}
		own = own[len(passes):]
		for _, p := range passes {
			if p.err != nil {
				failed, lastErr = append(failed, int(p.partition)), p.err
			}
			all.Oldest = earlierOf(all.Oldest, p.Oldest)
			all.Missing = append(all.Missing, p.Missing...)
			all.Avoidable = addBuckets(all.Avoidable, p.Avoidable...)
			all.Stuck = all.Stuck || p.Stuck
		}
	}
	_ = background.Reaping.Report(r.Log, lastErr)
	if n := len(failed); n > 0 { // log one line, because a single unreachable node makes hundreds of partitions fail
		r.Log.Warn("tombstone garbage collection failed; will retry",
			zap.Int("failed_partitions", n), zap.Int("partition", failed[n-1]), zap.Error(lastErr))
	}
	slices.Sort(all.Missing)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.stats.Oldest, r.stats.Missing, r.stats.Avoidable = all.Oldest, slices.Compact(all.Missing), all.Avoidable
	switch {
	case !all.isBlocked():
		r.stats.BlockedSince = time.Time{}
	case r.stats.BlockedSince.IsZero():
		r.stats.BlockedSince = r.Now()
	}
}

// Reap garbage-collects a partition immediately, even if this node is not its first replica. It continues
// after errors, and returns the last one.
func (r *Reaper) Reap(ctx context.Context, partition uint16) (Result, error) {
	passes := r.reapPartitions(ctx, []uint16{partition})
	if len(passes) == 0 {
		return Result{}, ctx.Err()
	}
	return passes[0].Result, passes[0].err
}

// maxBatchDelay is the time after which no further partition is scanned for a batch, because the records found may change.
const maxBatchDelay = time.Second

// reapPartitions garbage-collects as many of the partitions as fill one batch of rounds, starting with the first. It returns
// one pass for each of those, and none only if ctx is done.
func (r *Reaper) reapPartitions(ctx context.Context, partitions []uint16) (passes []*pass) {
	select {
	case r.passLock <- struct{}{}:
		defer func() { <-r.passLock }()
	case <-ctx.Done():
		return nil
	}
	begun, rounds, items := time.Now(), 0, 0
	for _, partition := range partitions {
		p := r.scanPartition(ctx, partition)
		passes, rounds, items = append(passes, p), rounds+min(1, len(p.pending)), items+len(p.pending)
		if rounds == MaxRounds || items >= MaxItems || time.Since(begun) >= maxBatchDelay {
			break
		}
	}
	for slices.ContainsFunc(passes, func(p *pass) bool { return len(p.pending) > 0 }) {
		r.runBatch(ctx, passes)
	}
	for _, p := range passes {
		r.leftBehind[p.partition] = p.left
		r.addStats(p)
	}
	return passes
}

// scanPartition begins a pass, and scans the spans that are due.
func (r *Reaper) scanPartition(ctx context.Context, partition uint16) *pass {
	buckets := r.Buckets()
	p := &pass{Reaper: r, partition: partition, linksDigest: buckets.LinksDigest()}
	p.schedule = r.schedules.beginPass(partition, buckets.Digest()+r.rescans.Load(), r.Now(), r.Skew)
	p.scanRecords(ctx)
	return p
}

// addStats adds the progress of a pass since the last call, because one pass can take many minutes.
func (r *Reaper) addStats(p *pass) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.stats.Rounds += uint64(p.Rounds - p.counted.Rounds)
	r.stats.Narrow += uint64(p.Narrow - p.counted.Narrow)
	r.stats.Confirmed += uint64(p.Confirmed - p.counted.Confirmed)
	r.stats.Reaped += uint64(p.Reaped - p.counted.Reaped)
	r.stats.Refused += uint64(p.Refused - p.counted.Refused)
	r.stats.Scanned += uint64(p.uncountedRecords)
	p.counted, p.uncountedRecords = p.Result, 0
}

// earlierOf returns the earlier of two times, ignoring a zero time.
func earlierOf(a, b time.Time) time.Time {
	if a.IsZero() || !b.IsZero() && b.Before(a) {
		return b
	}
	return a
}
