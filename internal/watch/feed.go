package watch

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
)

// feed polls all nodes for the changes of one bucket, and reads each change once on behalf of all clients on
// this node. It keeps one log of recent events instead of a queue per client.
type feed struct {
	w      *Hub
	bucket string

	// clients is the number of watchers, and idleSince the time at which it dropped to zero. Both are guarded
	// by w.mu.
	clients   int
	idleSince time.Time

	mu      sync.Mutex
	log     []logEntry
	dropped int // number of entries evicted, which is also the index of log[0]
	size    int
	members map[kv.NodeID]*member
	changed chan struct{} // closed and replaced whenever the log or a member's state changes
	digests *digestCache
	// ticks is a logical clock that orders the start of the feed's reads relative to what clients have received.
	ticks    tick
	inFlight map[tick]struct{} // start ticks of the batches of reads that are not in the log yet
}

// tick is a reading of a feed's logical clock.
type tick uint64

// logEntry is an element of a feed's log, in one of two forms. With change set, it is a change that node
// reported; event is nil if, for example, another node reported it first. Without change, it is a checkpoint:
// a client that has reached the node's sequence number from advances to at.
type logEntry struct {
	node     kv.NodeID
	change   *change
	event    *Event
	from, at kv.Moment
	began    tick // when the read of the event began
}

// member is a feed's state for one node that it polls.
type member struct {
	tried      bool      // at least one poll has finished
	reachable  bool      // the last poll succeeded
	logStart   kv.Moment // sequence number after which the log has all of the node's changes
	logEnd     kv.Moment // sequence number of the node's last checkpoint in the log
	polledUpTo kv.Moment // sequence number up to which the node has no further changes
	floor      kv.Moment // the node's disk has no history before this sequence number
	cancel     context.CancelFunc
}

const (
	maxLogEntries       = 16 << 10
	maxLogBytes         = 4 << 20
	pollWait            = 10 * time.Second // how long a node may hold a poll open if nothing changes
	pollGrace           = 5 * time.Second
	memberCheckInterval = time.Second // how often a feed checks for new members
	minBackoff          = 50 * time.Millisecond
	maxBackoff          = time.Second
)

func newFeed(w *Hub, bucket string) *feed {
	return &feed{
		w: w, bucket: bucket, members: make(map[kv.NodeID]*member), changed: make(chan struct{}), digests: newDigestCache(),
		inFlight: make(map[tick]struct{}),
	}
}

// run polls all members until the feed has had no clients for feedLinger.
func (f *feed) run() {
	ctx, cancel := context.WithCancel(f.w.base)
	var following sync.WaitGroup
	defer following.Wait()
	defer cancel()
	for late := false; ; late = true {
		now := f.w.nodes.Members()
		f.mu.Lock()
		for _, id := range now {
			if f.members[id] != nil {
				continue
			}
			ctx, end := context.WithCancel(ctx)
			m := &member{cancel: end}
			f.members[id] = m
			following.Go(func() { f.followMember(ctx, id, m, late) })
		}
		for id, m := range f.members {
			if !slices.Contains(now, id) {
				m.cancel()
				delete(f.members, id)
			}
		}
		f.mu.Unlock()
		if deadline.Sleep(ctx, memberCheckInterval) != nil || f.w.removeIfIdle(f) {
			return
		}
	}
}

// followMember polls one member for changes until ctx is canceled. late is set for a member that joined after
// the feed started. All of its records are reported, because clients have no position for it.
func (f *feed) followMember(ctx context.Context, id kv.NodeID, m *member, late bool) {
	for pause := minBackoff; ctx.Err() == nil; {
		err := f.pollMember(ctx, id, m, late)
		if err == nil {
			pause = minBackoff
			continue
		}
		f.update(func() { m.tried, m.reachable = true, false })
		_ = deadline.Sleep(ctx, pause)
		pause = min(2*pause, maxBackoff)
	}
}

// pollMember requests a member's changes once, and adds them to the log.
func (f *feed) pollMember(ctx context.Context, id kv.NodeID, m *member, late bool) error {
	f.w.yieldToSim("ask", uint64(id))
	f.mu.Lock()
	since := m.polledUpTo
	f.mu.Unlock()
	pollCtx, cancel := context.WithTimeout(ctx, pollWait+pollGrace)
	defer cancel()
	r, err := f.w.nodes.Changes(pollCtx, id, ChangesRequest{Bucket: f.bucket, Since: since, Wait: pollWait})
	f.w.yieldToSim("hear", uint64(id))
	if err != nil {
		return err
	}
	f.update(func() { m.floor = r.Floor })
	switch {
	case since == 0 && !late:
		f.restartMember(m, r.Until)
		return nil
	case since == 0, !r.Complete:
		return f.scanMember(ctx, id, m, since)
	}
	changes := groupByKey(r.Changes, "")
	for ; len(changes) > maxBatchEvents; changes = changes[maxBatchEvents:] { // add checkpoints so that cursors advance within a long reply
		until := changes[maxBatchEvents-1].at
		err := f.logChanges(ctx, id, changes[:maxBatchEvents], func() {
			f.addCheckpoint(id, m, until)
			m.tried, m.reachable, m.polledUpTo = true, true, until
		})
		if err != nil {
			return err
		}
	}
	return f.logChanges(ctx, id, changes, func() {
		if len(r.Changes) > 0 {
			f.addCheckpoint(id, m, r.Until)
		}
		m.tried, m.reachable, m.polledUpTo = true, true, r.Until
	})
}

// restartMember restarts the log for a member at the sequence number now. Clients with an older position must
// scan.
func (f *feed) restartMember(m *member, now kv.Moment) {
	f.update(func() { m.tried, m.reachable, m.logStart, m.logEnd, m.polledUpTo = true, true, now, now, now })
}

// logChanges adds the changes to the log, reading an event for each one that no node has reported before, and
// calls done with the last batch. If a key is already being read for another node, it waits: of two
// concurrent reads, the older result could otherwise be logged last.
func (f *feed) logChanges(ctx context.Context, id kv.NodeID, changes []*change, done func()) error {
	for {
		mine, theirs, reported, ready := f.digests.claimReads(changes, f.w.store.Now().UnixMilli())
		began := f.beginReads()
		events, err := f.w.readChanges(ctx, mine)
		f.update(func() {
			if delete(f.inFlight, began); err != nil {
				return
			}
			f.appendChanges(id, mine, events, began)
			f.appendChanges(id, reported, make([]*Event, len(reported)), began)
			if len(theirs) == 0 {
				done()
			}
		})
		f.digests.releaseReads(id, mine, events)
		if err != nil || len(theirs) == 0 {
			return err
		}
		changes = theirs
		select {
		case <-ready:
			f.w.yieldToSim("claim", uint64(id))
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// beginReads advances the feed's clock, and registers a batch of reads as in flight.
func (f *feed) beginReads() tick {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.ticks++
	f.inFlight[f.ticks] = struct{}{}
	return f.ticks
}

// currentTick returns the feed's logical clock. Every read that begins later has a higher tick.
func (f *feed) currentTick() tick {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.ticks
}

func (f *feed) appendChanges(id kv.NodeID, changes []*change, events []*Event, began tick) {
	for i, c := range changes {
		c.logIndex = f.dropped + len(f.log)
		f.appendEntry(logEntry{node: id, change: c, event: events[i], at: c.at, began: began})
	}
}

// scanMember has a member scan its records for changes that are too old for its in-memory change log.
func (f *feed) scanMember(ctx context.Context, id kv.NodeID, m *member, since kv.Moment) error {
	s := &scan{Hub: f.w, bucket: f.bucket, c: Cursor{Delivered: singlePosition(id, since)}}
	s.read = func(ctx context.Context, changes []*change) ([]*Event, error) {
		return nil, f.logChanges(ctx, id, changes, func() {})
	}
	s.send = func([]*Event, Cursor) error { return ctx.Err() } // the events are already in the feed's log
	c, err := s.run(ctx, []kv.NodeID{id})
	if errors.Is(err, errMustReset) {
		r, err := f.w.nodes.Changes(ctx, id, ChangesRequest{Bucket: f.bucket})
		if err == nil {
			f.restartMember(m, r.Until)
		}
		return err
	}
	if err != nil {
		return err
	}
	f.update(func() {
		f.addCheckpoint(id, m, positionOf(c.Delivered, id))
		m.tried, m.reachable, m.polledUpTo = true, true, m.logEnd
	})
	return nil
}

// update calls change with the feed locked, and wakes the feed's clients.
func (f *feed) update(change func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change()
	close(f.changed)
	f.changed = make(chan struct{})
}

// addCheckpoint records in the log that all of a member's changes up to a sequence number have been logged.
func (f *feed) addCheckpoint(id kv.NodeID, m *member, to kv.Moment) {
	f.appendEntry(logEntry{node: id, from: m.logEnd, at: to})
	m.logEnd = to
}

// appendEntry adds an entry to the log, and evicts the oldest entries if the log is full.
func (f *feed) appendEntry(e logEntry) {
	f.log = append(f.log, e)
	f.size += e.size()
	for len(f.log) > maxLogEntries || f.size > maxLogBytes {
		first := f.log[0]
		if m := f.members[first.node]; m != nil {
			m.logStart = max(m.logStart, first.at)
		}
		f.size -= first.size()
		f.log[0] = logEntry{}
		f.log = f.log[1:]
		f.dropped++
	}
}

func (e logEntry) size() int {
	n := 64
	if e.change != nil {
		n += 256 + e.change.key.Size()
	}
	if e.event != nil {
		n += e.event.size()
	}
	return n
}

// origin identifies the first report of a record version. A client whose cursor has reached this sequence
// number on this node has already received that version.
type origin struct {
	node     kv.NodeID
	at       kv.Moment
	logIndex int // index of the event in the feed's log
	// expires is when the event stops being true although the record stays the same, in Unix milliseconds; 0 means never.
	expires int64
}

// digestCache remembers which record versions already have an event, so that the same version reported by
// another replica is not read again. It is safe for concurrent use.
type digestCache struct {
	mu      sync.Mutex
	recent  [2]map[uint64]origin // current and previous generation, keyed by record digest
	reading map[string]struct{}  // names of the keys that are being read
	done    chan struct{}        // closed whenever a batch of reads finishes
}

const maxDigests = 16 << 10 // limit per generation of the digest cache

func newDigestCache() *digestCache {
	return &digestCache{recent: [2]map[uint64]origin{{}, {}}, reading: make(map[string]struct{}), done: make(chan struct{})}
}

// claimReads splits changes into three groups. The caller must read mine and then call releaseReads. Other
// goroutines are reading the keys of theirs, and done is closed when one of them finishes. The changes in
// reported already have events, and get their origins filled in.
func (d *digestCache) claimReads(changes []*change, now int64) (mine, theirs, reported []*change, done <-chan struct{}) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, c := range changes {
		switch origins, reads := d.findOrigins(c, now); {
		case reads:
			theirs = append(theirs, c)
		case len(origins) > 0:
			c.origins, reported = origins, append(reported, c)
		default:
			d.reading[c.key.Name] = struct{}{}
			mine = append(mine, c)
		}
	}
	return mine, theirs, reported, d.done
}

// findOrigins returns the earlier reports that cover all of c, or nil if c has something new. reads is true
// if c's key is being read.
func (d *digestCache) findOrigins(c *change, now int64) (all []origin, reads bool) {
	if _, reads := d.reading[c.key.Name]; reads {
		return nil, true
	}
	for _, digest := range c.digests {
		o, known := d.recent[0][digest]
		if !known {
			o, known = d.recent[1][digest]
		}
		if !known || o.expires != 0 && o.expires <= now {
			return nil, false
		}
		all = append(all, o)
	}
	return all, false
}

// releaseReads marks the reads of a node's changes as finished. events has one element for each change, or is
// nil if the reads failed. A change without an event is read again when the next node reports it.
func (d *digestCache) releaseReads(node kv.NodeID, changes []*change, events []*Event) {
	if len(changes) == 0 {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	for i, c := range changes {
		delete(d.reading, c.key.Name)
		if events == nil || events[i] == nil {
			continue
		}
		for _, digest := range c.digests {
			d.recent[0][digest] = origin{node: node, at: c.at, logIndex: c.logIndex, expires: events[i].expires}
		}
	}
	if len(d.recent[0]) > maxDigests {
		d.recent[0], d.recent[1] = map[uint64]origin{}, d.recent[0]
	}
	close(d.done)
	d.done = make(chan struct{})
}
