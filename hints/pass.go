package hints

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/kv"
)

const (
	pageLen        = 1 << 14 // debts in memory per target
	pageBytes      = 4 << 20 // of these
	firstBatchKeys = 64      // keys that a target is asked to take before it has said how many
	maxBatchKeys   = 1 << 10
	requestTimeout = 10 * time.Second
	minBusyWait    = 10 * time.Millisecond // for a target that is busy
	maxBusyWait    = 30 * time.Second
)

// pass is one walk over what a target is owed of one kind. It is used by one
// goroutine at a time. Whoever drops it calls end.
type pass struct {
	*Replayer

	target     kv.NodeID
	fallback   bool // kept for the target; otherwise writes that it missed
	targetDown bool // the target is not asked: only what it owns no longer moves

	begun           time.Time
	capacity        int     // keys that the target takes next
	page            []entry // read, and not tried yet
	lastPage        bool    // nothing comes after the page
	remaining       Amount  // what was tried and stays: the next page begins after so many
	removed         int     // what is no longer owed
	damaged         bool    // some could not be read
	undelivered     bool    // an owner did not take a kept record
	includeFallback bool    // kept records may be among what the target is told to fetch
}

// stepResult is how a turn ended.
type stepResult struct {
	passDone bool          // the pass is
	progress bool          // something is no longer owed
	wait     time.Duration // what the target asks for
	err      error
}

func (r *Replayer) newPass(target kv.NodeID, fallback, targetDown bool) *pass {
	return &pass{Replayer: r, target: target, fallback: fallback, targetDown: targetDown, begun: r.cfg.Now(), capacity: firstBatchKeys}
}

// runStep tries as much as the target takes at once.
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

// releasePage forgets what was read.
func (p *pass) releasePage() {
	p.page = nil
	if !p.fallback {
		p.cfg.Hints.endReplay(p.target)
	}
}

var errPageFull = errors.New("the page is full")

// readPage reads the next page. What stays of those before is at the beginning of
// what the scan finds.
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
		if p.targetDown && targetIsOwner(d, p.cfg.Places.Owners) {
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
	// Asked after the scan: a kept record that the page refers to was there before.
	p.includeFallback = p.fallback || p.hasFallbackRecords()
	if errors.Is(err, errPageFull) {
		return nil
	}
	p.lastPage, p.damaged = true, err != nil
	if err != nil && ctx.Err() == nil {
		p.cfg.Log.Warn("some of what is owed to a node cannot be read", zap.Stringer("node", p.target), zap.Error(err))
	}
	return ctx.Err()
}

func (p *pass) scanEntries(visit func(entry) error) error {
	if !p.fallback {
		return p.cfg.Store.ScanMissed(p.target, func(m Missed) error { return visit(entry{Missed: m, bytes: entrySize(m.Key)}) })
	}
	return p.cfg.Kept.ScanHints(p.target, func(slot kv.Slot, r kv.Record) error { return visit(fallbackEntry(slot, r)) })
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

// keepEntry notes that d was tried, or need not be, and is still owed.
func (p *pass) keepEntry(d entry) { p.remaining.addEntry(d.bytes, d.Since) }

// deliverBatch has a batch fetched by whom it is owed to, and removes what these hold
// then. It returns how long the target asks to be left alone.
func (p *pass) deliverBatch(ctx context.Context, batch []entry) (wait time.Duration, err error) {
	if len(batch) == 0 {
		return 0, nil
	}
	requests, misrouted := routeBatch(batch, p.cfg.Places.Owners)
	lacking := make([]int, len(batch)) // by debt: how many do not hold it yet
	for _, a := range requests {
		for _, i := range a.entries {
			lacking[i]++
		}
	}
	for i, d := range batch {
		if d.fallback && lacking[i] == 0 {
			lacking[i] = 1 // its owners are gone, and no layout has named others yet
		}
	}
	for _, a := range requests {
		held, pause, err := p.requestRepair(ctx, a, batch)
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

// hasFallbackRecords reports whether this node may keep records for anyone.
func (p *pass) hasFallbackRecords() bool {
	targets, err := p.cfg.Kept.HintTargets()
	return len(targets) > 0 || err != nil
}

var errBadReply = errors.New("the answer to a nudge is not about the keys that were asked")

// requestRepair asks one node, and heeds for how many keys the target says that it has
// room, or how long it is busy.
func (p *pass) requestRepair(ctx context.Context, a repairRequest, batch []entry) (held []bool, wait time.Duration, err error) {
	if !p.cfg.Peers.Connected(a.to) {
		return nil, 0, fmt.Errorf("node %v is not connected", a.to)
	}
	keys := make([]kv.Key, len(a.entries))
	for at, i := range a.entries {
		keys[at] = batch[i].Key
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	held, capacity, pause, err := p.cfg.Peers.Nudge(ctx, a.to, p.cfg.Self, keys, p.includeFallback)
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

// applyReplies removes what nobody lacks. Of the rest, what a busy target was
// asked to take is tried again in this pass; missed writes that it owns no longer
// are redirected; all else stays.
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
			p.undelivered = true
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

// dropFallback removes the kept records that their owners hold now, unless they have
// changed since they were read.
func (p *pass) dropFallback(delivered []entry) error {
	done := make(chan error, len(delivered))
	var errs []error
	sent := 0
	for _, d := range delivered {
		slot := kv.Slot{Target: d.Target, Partition: d.Partition, Key: d.Key}
		if err := p.cfg.Kept.DropHint(slot, d.digest, func(err error) { done <- err }); err != nil {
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

// dropMissed removes the missed writes that the target holds now, and has the
// others fetched by the present owners, where the target is none of these.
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

// redirectHint redirects a missed write to the present owners of its key. They are as
// many as the record asks for; without a record nothing is owed.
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
	return redirectToOwners(m, p.cfg.Places.Owners(m.Partition, n), p.cfg.Self)
}

// publishUsage makes known what a pass has left.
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

// entry is one thing that a target is owed: a write that it missed, or a record
// that this node keeps as its stand-in.
type entry struct {
	Missed

	fallback bool
	digest   uint64 // of the kept record
	n        int    // the kept record's n_max
	bytes    int64  // as stored, about
}

// repairRequest is what one node is asked to fetch: debts, by their place in a batch.
type repairRequest struct {
	to      kv.NodeID
	entries []int
}

// routeBatch says who must hold what before it is no longer owed, each node once and
// in the order of the batch. Of a missed write that is the target, of a kept
// record the owner for which it was made, or, once that owns the key no longer, every
// present owner. strays are missed writes of keys that the target owns no longer.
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

// targetIsOwner reports whether the target of d is an owner of its key at present, as far
// as d tells: only a kept record tells how many owners its key has.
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

// redirectToOwners is what takes the place of a missed write: one for each present owner
// but this node, or nil if the target still is one of them, or there are none yet.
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
