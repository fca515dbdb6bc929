package antientropy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/diagnostics/repairlog"
	"github.com/starling-kv/starling/kv"
)

// A BulkCopy stores records for a nearly empty node much faster than merges do. It may omit any record, and so counts as no merge:
// the ordinary catch-up follows it, and only that declares the node in sync.
type BulkCopy interface {
	// NewStream may be called concurrently, for ranges of partitions that do not overlap.
	NewStream() BulkStream
	// Check returns an error that wraps [ErrOutdated] if the copy can no longer be used. It is safe for concurrent use.
	Check() error
	// Finish adds the records of all closed streams to the node's store. It calls onProgress often.
	Finish(ctx context.Context, onProgress func()) error
	// Close discards the records, unless Finish has succeeded.
	Close() error
}

// A BulkStream copies ascending partitions, page by page.
type BulkStream interface {
	// CopyPage copies the next records of a partition, behind the key after. Unless the error wraps [ErrNotStored], a failed call has
	// stored nothing, and may be repeated with any source.
	CopyPage(ctx context.Context, from kv.NodeID, partition uint16, after kv.Key) (Pulled, error)
	Close() error
}

var (
	// ErrOutdated means that a [BulkCopy] must be discarded, but that a new one may succeed.
	ErrOutdated = errors.New("the copy is outdated")
	// ErrNotStored means that a [BulkCopy] has failed on this node.
	ErrNotStored = errors.New("cannot store the copy")
)

const (
	// BulkFactor says how many times as many records a node must lack as it has, because a bulk copy rewrites those.
	BulkFactor = 4
	// bulkStreams is the number of pages in flight. Each stream also holds a table in memory.
	bulkStreams = 4
	// maxBulkAttempts limits the outdated copies and the failed surveys under one view.
	maxBulkAttempts = 3
)

// bulkPart is one partition of a bulk copy.
type bulkPart struct {
	partition uint16
	records   uint64
	sources   []kv.NodeID // best first
}

// rankSources returns the sources from which a partition can be copied, and its size. They keep their order, but those with less
// than half of the records come last. Such a source is being rebuilt too, or stores only the keys with a larger n.
func rankSources(sources []kv.NodeID, counts map[kv.NodeID]uint64) (ranked []kv.NodeID, records uint64) {
	for _, id := range sources {
		records = max(records, counts[id])
	}
	var smaller []kv.NodeID
	for _, id := range sources {
		switch count := counts[id]; {
		case count == 0:
		case 2*count >= records:
			ranked = append(ranked, id)
		default:
			smaller = append(smaller, id)
		}
	}
	return append(ranked, smaller...), records
}

// isWorthBulk reports whether a node that holds some records should copy the offered ones in bulk.
func isWorthBulk(offered, held, minimum uint64) bool {
	return offered >= held+max(minimum, BulkFactor*held)
}

// divideParts cuts a plan into at most count runs of consecutive partitions, with about equal numbers of records.
func divideParts(plan []bulkPart, total uint64, count int) (runs [][]bulkPart) {
	var sum uint64
	first := 0
	for i, p := range plan {
		if sum += p.records; sum*uint64(count) >= total*uint64(len(runs)+1) {
			runs, first = append(runs, plan[first:i+1]), i+1
		}
	}
	return runs
}

// rebuildOnce runs a bulk copy before the first catch-up under a view, if that pays. Only [Exchanger.Run] calls it.
func (x *Exchanger) rebuildOnce(ctx context.Context, s *schedule) {
	if x.MinBulkRecords > 0 && x.rebuildView != s.ownership.digest {
		x.rebuildView, x.rebuildsLeft = s.ownership.digest, maxBulkAttempts
	}
	for x.rebuildsLeft > 0 && x.View().Digest() == x.rebuildView {
		x.rebuildsLeft--
		r := &rebuild{Exchanger: x, ownership: s.ownership}
		plan, total := r.planCopy(ctx, s.distances)
		if len(plan) == 0 && r.surveyErr != nil { // try again before the next catch-up, which may be the one from that source
			x.Log.Info("cannot tell whether a bulk copy would pay; copying record by record meanwhile", zap.Error(r.surveyErr))
			return
		}
		if len(plan) == 0 {
			x.rebuildsLeft = 0
			return
		}
		began := x.Now()
		x.Log.Info("copying this node's records in bulk", zap.Uint64("records", total), zap.Int("partitions", len(plan)))
		switch err := r.run(ctx, plan, total); {
		case err == nil:
			x.Log.Info("finished the bulk copy; catching up on the rest", zap.Duration("took", x.Now().Sub(began)))
		case ctx.Err() != nil:
		case errors.Is(err, ErrOutdated) && x.rebuildsLeft > 0:
			x.Log.Info("discarded the bulk copy; starting over", zap.Error(err))
			continue
		default:
			x.Log.Warn("discarded the bulk copy; copying record by record, which is slower", zap.Error(err))
		}
		x.rebuildsLeft = 0
	}
}

// rebuild is one attempt at a bulk copy.
type rebuild struct {
	*Exchanger

	ownership *ownershipMap
	copy      BulkCopy
	surveyErr error // why the size of a source's partitions is unknown

	mu       sync.Mutex
	received map[kv.NodeID]uint64
}

// newExchange returns an exchange whose calls are paced and counted as a refill.
func (r *rebuild) newExchange(peer kv.NodeID, shares ...sharedPartition) *exchange {
	return &exchange{Exchanger: r.Exchanger, peer: peer, ownership: r.ownership, shares: shares, purpose: forRefill}
}

// planCopy asks the sources for the sizes of the pending partitions. It returns no plan if a bulk copy does not pay.
func (r *rebuild) planCopy(ctx context.Context, d distances) (plan []bulkPart, total uint64) {
	var held uint64
	shares := make(map[kv.NodeID][]sharedPartition)
	for _, o := range r.ownership.owned {
		_, count := r.Node.Summary(o.partition, 0)
		held += count
		sources := r.listSources(o, d)
		for _, id := range sources {
			minN, _ := r.ownership.minSharedN(id, o.partition)
			shares[id] = append(shares[id], sharedPartition{o.partition, minN})
		}
		plan = append(plan, bulkPart{partition: o.partition, sources: sources})
	}
	counts := make(map[uint16]map[kv.NodeID]uint64)
	for _, peer := range slices.Sorted(maps.Keys(shares)) {
		for _, diff := range r.surveySource(ctx, peer, shares[peer]) {
			if counts[diff.Partition] == nil {
				counts[diff.Partition] = make(map[kv.NodeID]uint64)
			}
			counts[diff.Partition][peer] = diff.Count
		}
	}
	for i := range plan {
		p := &plan[i]
		p.sources, p.records = rankSources(p.sources, counts[p.partition])
		total += p.records
	}
	if !isWorthBulk(total, held, r.MinBulkRecords) {
		return nil, 0
	}
	return slices.DeleteFunc(plan, func(p bulkPart) bool { return p.records == 0 }), total
}

// surveySource returns the partitions in which a source differs from this node. It waits for a source that has yet to learn the view.
func (r *rebuild) surveySource(ctx context.Context, peer kv.NodeID, shares []sharedPartition) (diffs []PartitionDiff) {
	var err error
	if !r.Peers.Connected(peer) {
		err = errors.New("not connected")
	}
	for refusals := 0; len(shares) > 0 && err == nil; {
		some := shares[:min(len(shares), compareBatch)]
		var reply CompareReply
		switch reply, err = r.newExchange(peer, some...).requestRoots(ctx); {
		case err == nil:
			diffs, shares = append(diffs, reply.Differ...), shares[len(some):]
		case errors.Is(err, ErrView) && refusals < maxBusyReplies && r.View().Digest() == r.ownership.digest:
			refusals++
			err = deadline.Sleep(ctx, backoffDelay(refusals, 0))
		}
	}
	if err != nil {
		r.surveyErr = fmt.Errorf("node %v: %w", peer, err)
	}
	return diffs
}

// run copies the planned partitions concurrently, and adds them to the store.
func (r *rebuild) run(ctx context.Context, plan []bulkPart, total uint64) (err error) {
	if r.copy, err = r.BeginBulkCopy(r.ownership.digest, total); err != nil {
		return err
	}
	defer func() {
		if closeErr := r.copy.Close(); closeErr != nil {
			r.Log.Warn("could not delete the files that the bulk copy has left; the next start deletes them", zap.Error(closeErr))
		}
	}()
	began, sources := r.Now(), make(map[kv.NodeID]bool)
	r.received = make(map[kv.NodeID]uint64)
	r.progress.begin(began, total)
	defer r.progress.end()
	for _, p := range plan {
		r.newExchange(p.sources[0]).updateMeter(p.partition, func(m *transferMeter) { m.setLacking(p.partition, p.records) })
		for _, id := range p.sources {
			sources[id] = true
		}
	}
	var stops []func()
	for _, id := range slices.Sorted(maps.Keys(sources)) {
		stops = append(stops, r.followSource(ctx, id))
	}
	err = r.copyRuns(ctx, divideParts(plan, total, bulkStreams))
	for _, stop := range stops {
		stop()
	}
	if err != nil {
		return err
	}
	r.progress.finishCopying()
	if err := r.copy.Finish(ctx, func() { r.collector.rebalanced.Add(1) }); err != nil {
		return err
	}
	r.addToRepairLog(plan, r.Now().Sub(began))
	return nil
}

// copyRuns copies each run in a stream of its own. The first error ends all of them.
func (r *rebuild) copyRuns(ctx context.Context, runs [][]bulkPart) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var running sync.WaitGroup
	for _, parts := range runs {
		running.Go(func() {
			s := &partStream{rebuild: r, stream: r.copy.NewStream(), waitLeft: r.Interval}
			var err error
			for i := 0; i < len(parts) && err == nil; i++ {
				err = s.copyPart(ctx, parts[i])
			}
			if err := cmp.Or(err, s.stream.Close()); err != nil {
				cancel(err)
			}
		})
	}
	running.Wait()
	return context.Cause(ctx)
}

// partStream copies one run of partitions.
type partStream struct {
	*rebuild

	stream BulkStream
	// waitLeft is how much longer the stream waits for a source. A page renews it.
	waitLeft time.Duration
	failed   map[kv.NodeID]time.Time // when each source last failed
}

// copyPart copies one partition. If a source fails, the next one continues. If all fail for too long, the rest is left to the catch-up.
func (s *partStream) copyPart(ctx context.Context, p bulkPart) error {
	for after := (kv.Key{}); ; {
		if err := cmp.Or(context.Cause(ctx), s.copy.Check()); err != nil {
			return err
		}
		began := s.Now()
		pulled, err := s.copyPage(ctx, p, after)
		switch {
		case errors.Is(err, ErrNotStored):
			return err
		case err == nil && pulled.Next == kv.Key{}:
			s.waitLeft = s.Interval
			return nil
		case err == nil:
			after, s.waitLeft = pulled.Next, s.Interval
		case s.waitLeft <= 0:
			s.Log.Debug("left a partition out of the bulk copy", zap.Uint16("partition", p.partition), zap.Error(err))
			return nil
		default:
			_ = deadline.Sleep(ctx, s.ShortInterval/4) // the loop checks ctx
			s.waitLeft -= s.Now().Sub(began)
		}
	}
}

// copyPage tries the connected sources in turn. Those that have failed lately come last, because one that hangs costs a timeout.
func (s *partStream) copyPage(ctx context.Context, p bulkPart, after kv.Key) (pulled Pulled, err error) {
	hasFailed := func(id kv.NodeID) bool { return s.Now().Sub(s.failed[id]) < s.Interval }
	sources := appendMissing(slices.DeleteFunc(slices.Clone(p.sources), hasFailed), p.sources)
	err = fmt.Errorf("no replica of partition %d is connected", p.partition)
	for _, id := range slices.DeleteFunc(sources, func(id kv.NodeID) bool { return !s.Peers.Connected(id) }) {
		e, wasStored := s.newExchange(id, sharedPartition{partition: p.partition}), false
		err = e.callThrottled(ctx, e.transferTimeout(id), func(ctx context.Context) (err error) {
			pulled, err = s.stream.CopyPage(ctx, id, p.partition, after)
			wasStored = err == nil
			return err
		})
		if wasStored {
			s.countPage(e, p.partition, pulled)
			return pulled, nil
		}
		if errors.Is(err, ErrNotStored) {
			break
		}
		if s.failed == nil {
			s.failed = make(map[kv.NodeID]time.Time)
		}
		s.failed[id] = s.Now()
	}
	return pulled, err
}

func (r *rebuild) countPage(e *exchange, partition uint16, pulled Pulled) {
	got := exchangeStats{records: uint64(pulled.Added), bytes: uint64(pulled.Bytes)}
	if !e.isRebalancing(partition) {
		got.bulkRepaired = got.records
	}
	e.countFetched(partition, pulled.Added, pulled.Bytes)
	r.collector.addStreamed(got, true)
	r.progress.addCopied(r.Now(), uint64(pulled.Records))
	r.mu.Lock()
	defer r.mu.Unlock()
	r.received[e.peer] += got.records
}

// addToRepairLog adds one entry for each source.
func (r *rebuild) addToRepairLog(plan []bulkPart, took time.Duration) {
	for _, peer := range slices.Sorted(maps.Keys(r.received)) {
		entry := repairlog.Entry{Kind: repairlog.AntiEntropy, Reason: repairlog.CatchUp, Received: r.received[peer]}
		for _, p := range plan {
			if p.sources[0] == peer {
				entry.Partitions++
			}
		}
		if r.newExchange(peer).isRebalancing(plan[0].partition) {
			entry.Reason = repairlog.Rebalancing
		}
		r.RepairLog.Add(entry, took, peer)
	}
}
