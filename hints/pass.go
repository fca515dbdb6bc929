package hints

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/internal/diagnostics/repairlog"
	"github.com/starling-kv/starling/kv"
)

const (
	pageLen        = 1 << 14 // most hints or records read into memory at once for one replica
	pageBytes      = 4 << 20 // most bytes of hints or records read into memory at once
	firstBatchKeys = 64      // size of the first batch; the replica's reply sets the size of later batches
	maxBatchKeys   = 1 << 10
	requestTimeout = 10 * time.Second
	minBusyWait    = 10 * time.Millisecond // minimum delay before a busy replica is retried
	maxBusyWait    = 30 * time.Second
)

// pass is one iteration over the data that awaits handoff to one replica, the target. It covers either the
// target's hints, or the whole records stored on its behalf (fallback records). It runs in steps, and only
// one goroutine may use it at a time. A caller that abandons a pass must call releasePage.
type pass struct {
	*Replayer

	target   kv.NodeID
	fallback bool // the pass covers records stored on behalf of the target, not hints
	// targetDown is set if the target is unreachable. The pass then sends nothing to the target. It only
	// looks for keys that have moved to other replicas, and redirects their hints or records to those
	// replicas.
	targetDown bool

	begun           time.Time
	capacity        int     // number of keys that the target accepts in the next request
	page            []entry // hints or records that were read from the store but not yet sent
	lastPage        bool    // no entries follow the current page
	remaining       Usage   // count and size of the entries that this pass could not deliver; readPage skips them
	removed         int     // number of hints or records that this pass has removed from the store
	damaged         bool    // some entries could not be read
	undelivered     bool    // a replica has failed to take at least one fallback record
	includeFallback bool    // ask the receiver to fetch this node's fallback records too, not only its regular ones
}

// stepResult is the result of trying to deliver one batch of hints or records to a replica.
type stepResult struct {
	passDone bool          // all of the pass's entries have been visited
	progress bool          // at least one hint or record was removed from the store
	wait     time.Duration // the delay that a busy replica asked for
	err      error
}

func (r *Replayer) newPass(target kv.NodeID, fallback, targetDown bool) *pass {
	return &pass{Replayer: r, target: target, fallback: fallback, targetDown: targetDown, begun: r.cfg.Now(), capacity: firstBatchKeys}
}

// runStep delivers one batch of hints or records, as large as the target replica accepts in one request.
func (p *pass) runStep(ctx context.Context) stepResult {
	if len(p.page) == 0 && !p.lastPage {
		if err := p.readPage(ctx); err != nil {
			return stepResult{err: err}
		}
	}
	n := min(p.capacity, len(p.page))
	batch, before := p.page[:n:n], p.removed
	p.page = p.page[n:]
	wait, err := p.deliverBatch(ctx, batch)
	if err != nil {
		p.lastPage = false
	}
	over := p.lastPage && len(p.page) == 0
	if over {
		p.publishUsage()
	}
	if over || err != nil {
		p.releasePage()
	}
	return stepResult{passDone: over, progress: p.removed > before, wait: wait, err: err}
}

// releasePage discards the hints or records that were read into memory but not yet sent. For hints, it also
// tells the Log that delivery to this replica has stopped.
func (p *pass) releasePage() {
	p.page = nil
	if !p.fallback {
		p.cfg.Hints.endReplay(p.target)
	}
}

var errPageFull = errors.New("the page is full")

// readPage reads the next hints or records to deliver into memory. It scans from the start each time, because
// delivered entries have been removed from the store. It skips the entries that this pass has already failed
// to deliver.
func (p *pass) readPage(ctx context.Context) error {
	if !p.fallback {
		p.cfg.Hints.beginReplay(p.target)
	}
	var bytes int64
	skip := p.remaining.Count
	visit := func(d entry) error {
		if skip > 0 {
			skip--
			return nil
		}
		if p.targetDown && targetIsOwner(d, p.cfg.Ownership.Owners) {
			p.keepEntry(d)
			return ctx.Err()
		}
		if bytes += entrySize(d.Key); len(p.page) == pageLen || bytes > pageBytes && len(p.page) > 0 {
			return errPageFull
		}
		p.page = append(p.page, d)
		return nil
	}
	err := p.scanEntries(visit)
	// Decide whether the receiver should also fetch the records that this node holds on behalf of other
	// replicas. Such a record may be this node's only copy of a hinted key. Decide after the scan, so that a
	// record stored during the scan is included.
	p.includeFallback = p.fallback || p.hasFallbackRecords()
	if errors.Is(err, errPageFull) {
		return nil
	}
	p.lastPage, p.damaged = true, err != nil
	if ctx.Err() == nil && background.Hints.ReportFor(p.cfg.Log, p.target, err) != nil {
		p.cfg.Log.Warn("some hints or fallback records for a node are unreadable", zap.Stringer("node", p.target), zap.Error(err))
	}
	return ctx.Err()
}

func (p *pass) scanEntries(visit func(entry) error) error {
	if !p.fallback {
		return p.cfg.Store.ScanMissed(p.target, func(m Missed) error { return visit(entry{Missed: m, bytes: entrySize(m.Key)}) })
	}
	return p.cfg.Fallback.ScanHints(p.target, func(slot kv.Slot, r kv.Record) error { return visit(fallbackEntry(slot, r)) })
}

func fallbackEntry(slot kv.Slot, r kv.Record) entry {
	encoded := kv.AppendRecord(nil, r)
	d := entry{
		Missed:   Missed{Target: slot.Target, Partition: slot.Partition, Key: slot.Key, Since: r.LatestStamp().Time()},
		fallback: true, digest: kv.Digest(slot.Key, encoded), n: int(r.NMax), bytes: entrySize(slot.Key) + int64(len(encoded)),
	}
	for _, v := range r.Live {
		if v.Value.External {
			d.bytes += int64(v.Value.Length)
		}
	}
	return d
}

// keepEntry records that d stays in the store after this pass.
func (p *pass) keepEntry(d entry) { p.remaining.addEntry(d.bytes, d.Since) }

// deliverBatch hands off a batch of hints, or of records held for another replica. It asks the replicas that
// should receive them to fetch the keys, and deletes the entries that those replicas confirm. If the intended
// replica is busy, deliverBatch returns how long to wait.
func (p *pass) deliverBatch(ctx context.Context, batch []entry) (wait time.Duration, err error) {
	if len(batch) == 0 {
		return 0, nil
	}
	requests, misrouted := routeBatch(batch, p.cfg.Ownership.Owners)
	lacking := make([]int, len(batch)) // per entry, the number of replicas that have not confirmed it
	for _, a := range requests {
		for _, i := range a.entries {
			lacking[i]++
		}
	}
	for i, d := range batch {
		if d.fallback && lacking[i] == 0 {
			lacking[i] = 1 // there is no replica to send this record to; count it as unconfirmed so that it is kept
		}
	}
	for _, a := range requests {
		began := time.Now()
		held, pause, err := p.requestRepair(ctx, a, batch)
		p.logDelivery(a.to, held, time.Since(began))
		if a.to == p.target {
			if err != nil {
				return 0, err
			}
			wait = pause
		}
		for at, i := range a.entries {
			if err == nil && held[at] {
				lacking[i]--
			}
		}
	}
	return wait, p.applyReplies(batch, lacking, misrouted, wait > 0)
}

// logDelivery adds the keys that a replica has confirmed to the repair log.
func (p *pass) logDelivery(to kv.NodeID, held []bool, took time.Duration) {
	e := repairlog.Entry{Kind: repairlog.Hints}
	if p.fallback {
		e.Reason = repairlog.Fallback
	}
	for _, ok := range held {
		if ok {
			e.Sent++
		}
	}
	if e.Sent > 0 {
		p.cfg.RepairLog.Add(e, took, to)
	}
}

// hasFallbackRecords reports whether this node may be storing records on behalf of any other replica.
func (p *pass) hasFallbackRecords() bool {
	targets, err := p.cfg.Fallback.HintTargets()
	return len(targets) > 0 || err != nil
}

var errBadReply = errors.New("the reply to a repair request has the wrong number of keys")

// requestRepair asks the node a.to to fetch some keys of a batch, and reports which of them the node has
// stored. If the node is busy, requestRepair returns how long to wait. A successful reply from p.target also
// updates p.capacity, the size of the next batch.
func (p *pass) requestRepair(ctx context.Context, a repairRequest, batch []entry) (held []bool, wait time.Duration, err error) {
	if !p.cfg.Peers.Connected(a.to) {
		return nil, 0, fmt.Errorf("node %v is not connected", a.to)
	}
	keys := make([]kv.Key, len(a.entries))
	for at, i := range a.entries {
		keys[at] = batch[i].Key
	}
	// The request takes one round trip, and the pull that it causes takes another.
	ctx, cancel := context.WithTimeout(ctx, deadline.AddDistance(requestTimeout, 2*p.cfg.Peers.RoundTrip(a.to)))
	defer cancel()
	held, capacity, pause, err := p.cfg.Peers.RequestRepair(ctx, a.to, p.cfg.Self, keys, p.includeFallback)
	if e, ok := errors.AsType[*kv.Error](err); ok && e.Code == kv.CodeOverloaded {
		held, capacity, pause, err = make([]bool, len(keys)), 0, e.RetryAfter, nil
	}
	switch {
	case err != nil:
		return nil, 0, err
	case len(held) != len(keys):
		return nil, 0, errBadReply
	case capacity <= 0:
		return held, min(max(pause, minBusyWait), maxBusyWait), nil
	case a.to == p.target:
		p.capacity = min(capacity, maxBatchKeys)
	}
	return held, 0, nil
}

// applyReplies decides what happens to each entry (hint or fallback record) of a batch after delivery:
//
//   - A hint whose target no longer owns the key is readdressed to the key's current replicas.
//   - An entry that every receiver has stored is deleted.
//   - Any other entry is retried in this pass if the target was busy, and otherwise stays in the store.
func (p *pass) applyReplies(batch []entry, lacking, misrouted []int, busy bool) error {
	var held, toRedirect, again []entry
	for i, d := range batch {
		switch {
		case slices.Contains(misrouted, i):
			toRedirect = append(toRedirect, d)
		case lacking[i] == 0:
			held = append(held, d)
		case busy:
			again = append(again, d)
		case d.fallback:
			p.keepEntry(d)
			// A record without replicas needs a new layout. Retries would only build up a backoff that delays it then.
			p.undelivered = p.undelivered || len(p.cfg.Ownership.Owners(d.Partition, d.n)) > 0
		default:
			toRedirect = append(toRedirect, d)
		}
	}
	p.page = slices.Concat(again, p.page)
	if p.fallback {
		return p.dropFallback(held)
	}
	return p.dropMissed(held, toRedirect)
}

// dropFallback removes the records that were stored on behalf of another replica and are now delivered. It
// keeps any that changed after they were read.
func (p *pass) dropFallback(delivered []entry) error {
	done := make(chan error, len(delivered))
	var errs []error
	sent := 0
	for _, d := range delivered {
		slot := kv.Slot{Target: d.Target, Partition: d.Partition, Key: d.Key}
		if err := p.cfg.Fallback.DropHint(slot, d.digest, func(err error) { done <- err }); err != nil {
			errs = append(errs, err)
			continue
		}
		sent++
	}
	for range sent {
		errs = append(errs, <-done)
	}
	err := errors.Join(errs...)
	if err == nil {
		p.removed += len(delivered)
		p.replayed.Add(uint64(len(delivered)))
	}
	return err
}

// dropMissed deletes hints from the store. The hints listed in "held" have been delivered, and are simply
// deleted. Each hint in toRedirect is replaced by hints for the key's current replicas, unless its target is
// still a replica.
func (p *pass) dropMissed(held, toRedirect []entry) error {
	var add, remove []Missed
	for _, d := range held {
		remove = append(remove, d.Missed)
	}
	for _, d := range toRedirect {
		replacements, keep := p.redirectHint(d.Missed)
		if keep {
			p.keepEntry(d)
			continue
		}
		add, remove = append(add, replacements...), append(remove, d.Missed)
	}
	if len(remove) == 0 {
		return nil
	}
	if err := p.cfg.Hints.replaceEntries(add, remove); err != nil {
		return err
	}
	p.removed += len(remove)
	p.replayed.Add(uint64(len(held)))
	p.redirected.Add(uint64(len(remove) - len(held)))
	return nil
}

// redirectHint readdresses the hint m if its target is no longer a replica of the key. It returns new hints
// for the current replicas, or keep = true if m must stay. If this node has no record of the key, there is
// nothing to deliver, and it returns neither.
func (p *pass) redirectHint(m Missed) (replacements []Missed, keep bool) {
	n := 0
	for _, target := range []kv.NodeID{0, m.Target} {
		r, err := p.cfg.Store.Get(kv.Slot{Target: target, Partition: m.Partition, Key: m.Key})
		if err != nil {
			return nil, true
		}
		n = max(n, int(r.NMax))
	}
	if n == 0 {
		return nil, false
	}
	return redirectToOwners(m, p.cfg.Ownership.Owners(m.Partition, n), p.cfg.Self)
}

// publishUsage updates the backlog statistics with the hints or records that are still stored after a
// finished pass.
func (p *pass) publishUsage() {
	if !p.fallback {
		p.cfg.Hints.setOldest(p.target, p.remaining.Oldest, p.begun)
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.Replayer.fallbackUsage[p.target] = p.remaining; p.remaining.Count == 0 {
		delete(p.Replayer.fallbackUsage, p.target)
	}
}

// entry is one item to hand off to a replica: either a hint, or a whole record that is stored on its behalf
// (a fallback record).
type entry struct {
	Missed

	fallback bool
	digest   uint64 // the fallback record's digest; unused if fallback is false
	n        int    // the fallback record's replication factor; unused if fallback is false
	bytes    int64  // approximate size on disk
}

// repairRequest lists the entries that one node is asked to pull, as indexes into a batch.
type repairRequest struct {
	to      kv.NodeID
	entries []int
}

// routeBatch divides a batch into one repair request per node, in batch order. The batch holds hints, which
// only name a key, or fallback records, which hold the data. Each normally goes to its Target.
//
// If the Target no longer owns the key, a fallback record goes to all of the key's current replicas. A hint
// goes to no node, and routeBatch returns its index in misrouted.
func routeBatch(batch []entry, owners func(partition uint16, n int) []kv.NodeID) (requests []repairRequest, misrouted []int) {
	for i, d := range batch {
		takers := []kv.NodeID{d.Target}
		if !targetIsOwner(d, owners) {
			if !d.fallback {
				misrouted = append(misrouted, i)
				continue
			}
			takers = owners(d.Partition, d.n)
		}
		for _, to := range takers {
			requests = addToRequest(requests, to, i)
		}
	}
	return requests, misrouted
}

// targetIsOwner reports whether the node that d is addressed to is still a replica of d's key. A hint does
// not store the key's replication factor, so the check assumes the largest possible one.
func targetIsOwner(d entry, owners func(partition uint16, n int) []kv.NodeID) bool {
	n := kv.MaxN
	if d.fallback {
		n = d.n
	}
	return slices.Contains(owners(d.Partition, n), d.Target)
}

func addToRequest(requests []repairRequest, to kv.NodeID, index int) []repairRequest {
	at := slices.IndexFunc(requests, func(a repairRequest) bool { return a.to == to })
	if at < 0 {
		return append(requests, repairRequest{to: to, entries: []int{index}})
	}
	requests[at].entries = append(requests[at].entries, index)
	return requests
}

// redirectToOwners readdresses a hint whose target no longer owns the key. It returns one new hint for each
// node in owners, except this node. If m.Target is among the owners, or there are no owners yet, it returns
// keep = true and no hints.
func redirectToOwners(m Missed, owners []kv.NodeID, self kv.NodeID) (replacements []Missed, keep bool) {
	if slices.Contains(owners, m.Target) || len(owners) == 0 {
		return nil, true
	}
	for _, id := range owners {
		if id != self {
			replacements = append(replacements, Missed{Target: id, Partition: m.Partition, Key: m.Key, Since: m.Since})
		}
	}
	return replacements, false
}
