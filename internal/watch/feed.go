package watch

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/fairshare"
	"github.com/starling-kv/starling/kv"
)

// feed polls all nodes for the changes of one bucket, and reads each change once on behalf of all clients on
// this node. It keeps one log of recent events instead of a queue per client.
type feed struct {
	w      *Hub
	bucket string

	// clients is the number of clients that watch the bucket. idleSince is the time at which that number
	// dropped to zero. Both are guarded by w.mu.
	clients   int
	idleSince time.Time

	place fairshare.Share // under maxFeeds
	// evicted ends when the feed has yielded to the feed of a smaller user.
	evicted context.Context
	evict   context.CancelFunc

	mu      sync.Mutex
	log     []logEntry
	dropped int // number of entries evicted from log, and so the absolute index of log[0]
	size    int
	members map[kv.NodeID]*member
	// changed is closed and replaced whenever log or members changes, to wake the few clients that need every
	// update. The others sleep in audiences.
	changed   chan struct{}
	audiences audiences
	digests   *digestCache
	// ticks is a logical clock that counts the batches of changed keys that were fetched from the replicas.
	// Each event is stamped with the count at which its fetch began. The stamp shows whether the event may be
	// older than a value that a client already has.
	ticks tick
	// inFlight is the set of batches of changed keys that are still being read. Each batch is identified by
	// the logical time at which it began.
	inFlight map[tick]struct{}
	polls    uint64 // number of polls of members that have begun
	outages  outages

	departed Positions // the logStart of each former member
	lostAt   time.Time // when a member last left with changes that the log may lack
	skips    int       // how often the log has skipped changes that may include a collected delete
}

// tick is a reading of the logical clock that orders a feed's reads of changed keys.
type tick uint64

// logEntry is an element of the log of recent events that all watchers of a bucket share. There are two kinds
// of entry:
//   - A changed key (change is not nil). The field event is what clients receive. It is nil if, for example,
//     another replica reported the same change first.
//   - A progress marker (change is nil). It says that the log has all of the node's changes between the
//     sequence numbers "from" and "at". A client whose cursor has reached the first number can move on to the
//     second.
type logEntry struct {
	node     kv.NodeID
	change   *change
	event    *Event
	from, at kv.Moment
	began    tick // value of the feed's logical clock when the quorum read for this event began
}

// member holds the state of one cluster node that a feed polls for changes.
type member struct {
	tried      bool      // at least one poll has finished
	reachable  bool      // the last poll succeeded
	silent     bool      // the node did not reply to the last poll; a poll can also fail later, while its keys are read
	logStart   kv.Moment // the feed's log has all of the node's changes after this sequence number
	logEnd     kv.Moment // the feed's log has all of the node's changes up to this sequence number
	polledUpTo kv.Moment // the next poll requests the changes after this sequence number
	floor      kv.Moment // the node's first change that it still has; earlier ones were lost with a former disk
	latest     kv.Moment // the node's current sequence number, according to its last reply
	latestPoll uint64    // value of feed.polls with which the poll for that reply began; 0 if there was no reply
	cancel     context.CancelFunc
	// loggedUpTo is polledUpTo as of the last reply that was logged completely. Partway through a reply, polledUpTo may have
	// passed a change whose key changed again, and therefore has its event in a later batch.
	loggedUpTo kv.Moment

	polledAt       time.Time // when polledUpTo was last set
	gap            kv.Moment // the node's latest gap, or its floor if that is later
	gapAtDeparture kv.Moment // the value of gap when another member last left
}

const (
	maxLogEntries       = 16 << 10
	maxLogBytes         = 4 << 20
	pollWait            = 10 * time.Second // how long a node may hold a poll open if nothing changes
	pollGrace           = 5 * time.Second
	memberCheckInterval = time.Second // how often to check for new cluster members to poll
	minBackoff          = 50 * time.Millisecond
	maxBackoff          = time.Second
)

func newFeed(w *Hub, bucket string) *feed {
	evicted, evict := context.WithCancel(context.Background())
	return &feed{
		w: w, bucket: bucket, members: make(map[kv.NodeID]*member), changed: make(chan struct{}), digests: newDigestCache(),
		inFlight: make(map[tick]struct{}), outages: outages{failedUntil: make(map[uint16]time.Time)},
		audiences: audiences{byPrefix: make(map[string]*audience)}, evicted: evicted, evict: evict,
	}
}

// run polls all cluster members for the bucket's changes, until no client has watched the bucket for
// feedLinger.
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
			f.wakeEveryone() // a sleeper would skip the new member's progress markers
			ctx, end := context.WithCancel(ctx)
			m := &member{cancel: end, polledAt: time.Now()}
			f.members[id] = m
			following.Go(func() { f.followMember(ctx, id, m, late) })
		}
		for id, m := range f.members {
			if !slices.Contains(now, id) {
				f.dropMember(id, m)
			}
		}
		f.audiences.dropAbandoned(time.Now())
		f.mu.Unlock()
		if deadline.Sleep(ctx, memberCheckInterval) != nil || f.w.removeIfIdle(f) {
			return
		}
	}
}

// followMember polls one cluster member for changes until ctx is canceled. late is true if the member joined
// the cluster after the polling of this bucket began. No client has received anything from such a member, so
// all of its records count as changed.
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

// pollMember requests a cluster member's changes once, and adds them to the feed's log of recent events.
func (f *feed) pollMember(ctx context.Context, id kv.NodeID, m *member, late bool) error {
	f.w.yieldToSim("ask", uint64(id))
	f.mu.Lock()
	since := m.polledUpTo
	f.mu.Unlock()
	r, err := f.requestChanges(ctx, id, m, since)
	if err != nil {
		return err
	}
	switch {
	case since == 0 && !late:
		f.restartMember(m, r.Until, false)
		return nil
	case since == 0, !r.Complete:
		return f.scanMember(ctx, id, m, since)
	case r.Gap > since:
		if err := f.checkGap(ctx, id, m); err != nil {
			return f.skipIfCollected(ctx, id, m, err)
		}
	}
	changes := groupByKey(r.Changes, "")
	// If the node reported many changes, append them to the feed's log in batches, so that the clients'
	// cursors can advance after each batch.
	for ; len(changes) > maxBatchEvents; changes = changes[maxBatchEvents:] {
		until := changes[maxBatchEvents-1].at
		err := f.logChanges(ctx, id, changes[:maxBatchEvents], func() {
			f.addCheckpoint(id, m, until)
			f.notePolled(m, until)
		})
		if err != nil {
			return err
		}
	}
	return f.logChanges(ctx, id, changes, func() {
		if len(r.Changes) > 0 {
			f.addCheckpoint(id, m, r.Until)
		}
		f.notePolled(m, r.Until)
		m.loggedUpTo = r.Until
	})
}

// notePolled records that a member's changes were polled up to a sequence number. The caller must hold f.mu.
func (f *feed) notePolled(m *member, until kv.Moment) {
	if !m.reachable {
		f.wakeEveryone() // some clients may need a scan of this member
	}
	m.tried, m.reachable, m.polledUpTo, m.polledAt = true, true, until, time.Now()
}

// requestChanges asks a member for its changes after a sequence number, and notes the number that it has reached. If since
// is 0, the member replies immediately.
func (f *feed) requestChanges(ctx context.Context, id kv.NodeID, m *member, since kv.Moment) (ChangesReply, error) {
	f.mu.Lock()
	f.polls++
	poll, wait := f.polls, pollWait
	if m.silent { // notice its return immediately, even if it has no changes
		wait = 0
	}
	f.mu.Unlock()
	call, cancel := context.WithTimeout(ctx, pollWait+f.w.addDistance(pollGrace))
	defer cancel()
	r, err := f.w.nodes.Changes(call, id, ChangesRequest{Bucket: f.bucket, Since: since, Wait: wait})
	f.w.yieldToSim("hear", uint64(id))
	if ctx.Err() == nil {
		f.noteResponse(m, err == nil)
	}
	if err != nil {
		return r, err
	}
	f.update(func() {
		m.floor, m.gap = r.Floor, min(max(r.Floor, r.Gap, m.gap), r.Until)
		if poll > m.latestPoll {
			m.latest, m.latestPoll = r.Until, poll
		}
	})
	return r, nil
}

// restartMember skips ahead in a node's changes: the next poll of that node starts at the sequence number
// "now". The log of recent events will lack the skipped changes. If a client needs them, the node must search
// its stored records. If mayLackDelete is set, clients do that before they read on, because the log could otherwise
// take them past the gaps of other members.
func (f *feed) restartMember(m *member, now kv.Moment, mayLackDelete bool) {
	f.update(func() {
		if mayLackDelete {
			f.skips++
		}
		f.wakeEveryone() // a sleeper must not be moved across the gap
		f.notePolled(m, now)
		m.logStart, m.logEnd, m.loggedUpTo = now, now, now
	})
}

// logChanges turns a node's changes into events, and appends them to the feed's log. Each key's current state
// is read from the cluster, unless another node has already reported the same change or no client watches the
// key. The callback done runs together with the final append.
//
// A key that another goroutine is reading has to wait for that read. Otherwise an older state could be logged
// after a newer one.
func (f *feed) logChanges(ctx context.Context, id kv.NodeID, changes []*change, done func()) error {
	layout := f.w.nodes.SettledLayout()
	holders := []kv.NodeID{id}
	for _, c := range changes {
		c.holders = holders
	}
	changes, unread := f.splitByAudience(changes)
	if len(unread) > 0 {
		f.update(func() { f.appendChanges(id, unread, make([]*Event, len(unread)), 0) })
	}
	for {
		mine, theirs, reported, ready := f.digests.claimReads(changes, f.w.store.Now().UnixMilli())
		began := f.beginReads()
		events, err := f.readChanges(ctx, mine)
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
		f.digests.releaseReads(id, layout, mine, events)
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

// beginReads records that the feed is about to read a batch of changed keys. It returns a new logical
// timestamp for the batch, which later tells which of two reads of a key began first.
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
		for a := range f.audiences.matchKey(c.key.Name) {
			f.wakeAudience(a)
		}
		c.logIndex = f.dropped + len(f.log)
		f.appendEntry(logEntry{node: id, change: c, event: events[i], at: c.at, began: began})
	}
}

// scanMember asks a cluster member to scan its records for changes that are no longer in its in-memory list
// of recent changes.
func (f *feed) scanMember(ctx context.Context, id kv.NodeID, m *member, since kv.Moment) error {
	s, isComplete := f.newScan(ctx, m)
	if s.c = s.c.advanceNode(id, since); since == 0 && isComplete {
		s.c = Cursor{} // a new member needs nobody to vouch for it, and its predecessors may have handed over already
	}
	s.read = func(ctx context.Context, changes []*change) ([]*Event, error) {
		return nil, f.logChanges(ctx, id, changes, func() {})
	}
	// Send nothing. The events are already in the shared log, where the clients will find them.
	s.send = func([]*Event, Cursor) error { return ctx.Err() }
	c, err := s.run(ctx, []kv.NodeID{id})
	if err != nil {
		return f.skipIfCollected(ctx, id, m, err)
	}
	f.update(func() {
		f.addCheckpoint(id, m, positionOf(c.Delivered, id))
		f.notePolled(m, m.logEnd)
		m.loggedUpTo = m.logEnd
	})
	return nil
}

// update calls the given function with f.mu held, and then wakes the clients that need every update.
func (f *feed) update(change func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change()
	close(f.changed)
	f.changed = make(chan struct{})
}

// addCheckpoint appends a marker to the feed's log, which says that the log has all of a member's changes up
// to the given sequence number.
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
		} else {
			f.departed = f.departed.Merge(singlePosition(first.node, first.at))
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

// origin identifies the node that first reported a version of a record, and the sequence number of that
// report. A client whose cursor has reached this number for this node has already received that version,
// unless the node has dropped the record since (see [feed.mayHaveDropped]).
type origin struct {
	node     kv.NodeID
	at       kv.Moment
	logIndex int    // where the event for this record version is in the feed's log
	layout   uint64 // result of [Nodes.SettledLayout] at the time of the report
	// expires is when the key or one of its values expires, in Unix milliseconds; 0 means never. An expiry
	// does not change the record. So a report of the same record after this time announces the expiry, and
	// must not be dropped as a duplicate.
	expires int64
}

// digestCache remembers which record versions already have an event, so that the same version reported by
// another replica is not read again. It is safe for concurrent use.
type digestCache struct {
	mu sync.Mutex
	// recent maps each record digest to the first report of that record version. It has two generations: when
	// recent[0] is full, it moves to recent[1], whose old entries are dropped.
	recent  [2]map[uint64]origin
	reading map[string]struct{} // names of the keys that are being read
	done    chan struct{}       // closed whenever a batch of reads finishes
}

const maxDigests = 16 << 10 // number of digests in digestCache.recent[0] above which a new map is started

func newDigestCache() *digestCache {
	return &digestCache{recent: [2]map[uint64]origin{{}, {}}, reading: make(map[string]struct{}), done: make(chan struct{})}
}

// claimReads decides which changed keys the caller has to read. It splits changes into three lists:
//
//   - mine: the caller must read these keys, and then call releaseReads.
//   - theirs: other goroutines are reading these keys. The channel done is closed when one of them finishes.
//   - reported: these changes already have events, and need no read. Their origins field is filled in.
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

// findOrigins checks whether the change c is a duplicate. Every replica reports the same change, but only the
// first report needs a quorum read and an event. There are three results:
//
//   - For a duplicate, it returns the node that first reported each record version in c.
//   - For a new change, it returns nil and false.
//   - If another goroutine is doing the quorum read for the same key, it cannot tell yet, and returns nil and
//     true.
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

// releaseReads records that the caller has finished reading the changed keys, so that other goroutines may
// read them. events holds the result for each change, or is nil if the reads failed.
//
// If an event shows a change, the cache remembers that the given node reported it first, under the given
// ring layout. Later reports of it count as duplicates. Otherwise the next report causes another read.
func (d *digestCache) releaseReads(node kv.NodeID, layout uint64, changes []*change, events []*Event) {
	if len(changes) == 0 {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	for i, c := range changes {
		delete(d.reading, c.key.Name)
		if events == nil || events[i] == nil || events[i].isPresumed {
			continue
		}
		for _, digest := range c.digests {
			d.recent[0][digest] = origin{node: node, at: c.at, logIndex: c.logIndex, layout: layout, expires: events[i].expires}
		}
	}
	if len(d.recent[0]) > maxDigests {
		d.recent[0], d.recent[1] = map[uint64]origin{}, d.recent[0]
	}
	close(d.done)
	d.done = make(chan struct{})
}
