package link

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const (
	scanInterval = 250 * time.Millisecond
	// maxScanBatches limits a scan's concurrent deliveries, and with that its memory.
	maxScanBatches = 3
)

var scanBackoff = deadline.Backoff{Initial: scanInterval, Max: 15 * time.Second}

// scanOwnBacklog sends the changes of the partitions that are behind, and of which this node is the first sender. New changes do
// not wait for it.
func (l *sender) scanOwnBacklog(ctx context.Context) {
	for deadline.Sleep(ctx, scanInterval) == nil {
		l.scanPartitions(ctx, l.listDue(true), true)
	}
}

// scanDeferredBacklog does the same for all other partitions.
func (l *sender) scanDeferredBacklog(ctx context.Context) {
	for deadline.Sleep(ctx, scanInterval) == nil {
		due := l.listDue(false)
		if _, headStart := l.readDelays(); len(due) > 0 && deadline.Sleep(ctx, heartbeatInterval+headStart) == nil {
			l.scanPartitions(ctx, due, false) // rule every-node
		}
	}
}

// listDue returns the partitions to scan, of which this node is or is not the first sender. The oldest positions come first, so that
// a node that keeps restarting still reaches every partition.
func (l *sender) listDue(isFirst bool) []int {
	if l.checkHeartbeat() != nil {
		return nil
	}
	var due []int
	now, view := time.Now(), l.cfg.View()
	l.mu.Lock()
	for p := range l.positions.partitions {
		if s := &l.positions.partitions[p]; s.isBehind && !now.Before(s.retryAt) {
			due = append(due, p)
		}
	}
	slices.SortStableFunc(due, func(a, b int) int { return cmp.Compare(l.positions.find(a).sequence, l.positions.find(b).sequence) })
	l.mu.Unlock()
	return slices.DeleteFunc(due, func(p int) bool { return l.isFirstSender(view, ring.Partition(p)) != isFirst })
}

// scan delivers the changes of several partitions in shared batches. Each partition advances once its own records are acknowledged.
type scan struct {
	*sender

	isFirst bool
	began   position
	slots   chan struct{}
	running sync.WaitGroup
	resumed time.Time // when the scan began to fill the current batch

	// The batch that is being filled, and the partition of each offer.
	offers  []Offer
	sources []*partitionScan
}

// partitionScan is guarded by sender.mu.
type partitionScan struct {
	partition  int
	since      kv.Moment
	misses     uint64
	unfinished int // unacknowledged records, plus one until the partition has been read
	failure    error
}

// scanPartitions stops early if the link is interrupted. It skips a partition whose first sender has changed to or from this node.
func (l *sender) scanPartitions(ctx context.Context, partitions []int, isFirst bool) {
	if len(partitions) == 0 {
		return
	}
	scans := make([]partitionScan, len(partitions))
	l.mu.Lock()
	for i, p := range partitions {
		scans[i] = partitionScan{partition: p, since: l.positions.find(p).sequence, misses: l.positions.partitions[p].misses, unfinished: 1}
	}
	l.mu.Unlock()
	s := &scan{sender: l, began: position{at: time.Now(), sequence: l.cfg.Store.Sequence()}, slots: make(chan struct{}, maxScanBatches)}
	s.isFirst, s.resumed = isFirst, s.began.at
	defer s.running.Wait()
	scanner := l.cfg.Store.NewScanner(l.bucket)
	for i := range scans {
		p := &scans[i]
		if l.isFirstSender(l.cfg.View(), ring.Partition(p.partition)) != isFirst {
			continue
		}
		err := scanner(uint16(p.partition), p.since, func(page []Offer) error { return s.addPage(ctx, p, page) })
		if cmp.Or(ctx.Err(), l.checkHeartbeat()) != nil {
			return
		}
		l.mu.Lock()
		s.finishPart(p, err)
		l.mu.Unlock()
	}
	s.startBatch(ctx)
}

func (s *scan) addPage(ctx context.Context, p *partitionScan, page []Offer) error {
	page = slices.DeleteFunc(page, func(o Offer) bool { return !crossesLinks(o.Key) })
	s.mu.Lock()
	p.unfinished += len(page)
	s.mu.Unlock()
	for _, o := range page {
		if s.offers, s.sources = append(s.offers, o), append(s.sources, p); len(s.offers) == MaxRecords {
			s.startBatch(ctx)
		}
	}
	return cmp.Or(ctx.Err(), s.checkHeartbeat())
}

func (s *scan) startBatch(ctx context.Context) {
	offers, sources := s.offers, s.sources
	s.offers, s.sources = nil, nil
	_ = s.cfg.Budget.Pause(ctx, budget.LinkScan, uint64(s.began.at.UnixNano()), time.Since(s.resumed))
	if s.readPace().isSlow() {
		s.running.Wait()
	}
	s.slots <- struct{}{}
	_ = deadline.Sleep(ctx, startGap)
	s.resumed = time.Now()
	s.running.Go(func() {
		failed := s.deliverBatch(ctx, offers, s.isFirst)
		s.mu.Lock()
		defer s.mu.Unlock()
		for i, p := range sources {
			s.finishPart(p, failed[offers[i].Key])
		}
		<-s.slots
	})
}

// finishPart counts one of a partition's unfinished parts as done. The new position dates from before the scan, which may have
// passed a record before a later change. The caller must hold mu.
func (s *scan) finishPart(p *partitionScan, err error) {
	p.unfinished, p.failure = p.unfinished-1, cmp.Or(p.failure, err)
	switch state := &s.positions.partitions[p.partition]; {
	case p.unfinished > 0, errors.Is(p.failure, errReassigned):
	case p.failure == nil:
		s.positions.finishScan(p.partition, s.began, p.misses) // rule position-first
		s.positions.scannedAt = time.Now()
	default:
		state.failures++
		state.failure, state.retryAt = p.failure, time.Now().Add(scanBackoff.Delay(state.failures))
	}
}
