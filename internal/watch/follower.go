package watch

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/fairshare"
	"github.com/starling-kv/starling/kv"
)

// Query selects the keys that a client watches.
type Query struct {
	Bucket string
	Prefix string // only keys whose names start with Prefix
	// User is the client, for sharing the limit on watched buckets.
	User fairshare.User
	// Now skips the initial events for keys that already exist, so that only later changes are sent. It
	// applies only if the watch starts from the zero cursor.
	Now bool
	// Synced requests an event with [Event.Synced] once the client has received every write that a quorum had acknowledged
	// when the watch began. The event is sent again after each reset.
	Synced bool
	// OnUnreadable, if set, receives the partitions that cannot be read: whenever that list changes, and periodically
	// while it is not empty. It runs on the goroutine that sends the events, and must not modify the list. An error ends
	// the watch.
	OnUnreadable func(partitions []uint16) error
}

const (
	// heartbeat is how long a watch may be silent before the client is sent its cursor again.
	heartbeat    = 10 * time.Second
	readyTimeout = time.Second // how long a new watch waits for a nearby member's first reply
)

// Follow watches the keys selected by q, starting at the cursor c. It calls send with each batch of events
// and the cursor from which to resume after that batch. It also calls send without events once the client has
// caught up, and periodically as a heartbeat. Follow returns the error of send or ctx, or an error if this
// node cannot watch the bucket.
func (w *Hub) Follow(ctx context.Context, q Query, c Cursor, send func(events []*Event, c Cursor) error) error {
	f, err := w.acquireFeed(q.Bucket, q.User)
	if err != nil {
		return err
	}
	defer w.releaseFeed(f)
	f.joinAudience(q.Prefix)
	defer f.leaveAudience(q.Prefix)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(w.base, func() { cancel(errShuttingDown) })()    //nolint:contextcheck // it also ends with the node
	defer context.AfterFunc(f.evicted, func() { cancel(errTooManyFeeds) })() //nolint:contextcheck // and with the feed
	if err := f.awaitReady(ctx); err != nil {
		return context.Cause(ctx)
	}
	c.Partial = false
	follower := &follower{w: w, f: f, q: q, c: c, start: c, logReader: logReader{logIndex: -1}, now: q.Now && c.IsZero(), owesCursor: true}
	follower.sync.wanted = q.Synced
	follower.resumed = resumePoint{positions: c.Delivered.Merge(c.Until), polls: f.pollCount()}
	f.pollMembersBehind(ctx, follower.resumed.positions)
	follower.send = func(events []*Event, c Cursor) error {
		c.Partial = c.Partial || follower.sync.goal != nil
		follower.sentAt, follower.owesCursor = time.Now(), c.Partial
		err := follower.reportUnreadable() // a long poll may end with these events
		if err == nil {
			err = send(events, c)
		}
		if err != nil {
			cancel(err)
		}
		return err
	}
	for ctx.Err() == nil {
		w.yieldToSim("follow", 0)
		if err := follower.reportUnreadable(); err != nil {
			return err
		}
		follower.runOnce(ctx)
	}
	return context.Cause(ctx)
}

// follower is the state of one watching client.
type follower struct {
	logReader

	w     *Hub
	f     *feed
	q     Query
	c     Cursor
	start Cursor // cursor with which this connection started
	// resumed is where the client resumed its watch. It is zero once the client has started over.
	resumed resumePoint
	// now is true if the client wants only future changes, and not the existing keys ([Query.Now]). A node
	// that is not in the client's cursor yet is then followed from its latest change on.
	now     bool
	send    sendFunc
	backoff time.Duration
	sync    syncProgress
	sleeper *sleeper // set between [feed.beginSleep] and [feed.endSleep]

	sentAt time.Time // time of the last call of send
	// owesCursor is true if the client must be sent its cursor even without new events. That is so at the
	// start of a watch, and when the last cursor sent did not cover all events delivered so far.
	owesCursor bool

	reported   []uint16 // the last argument of [Query.OnUnreadable]
	reportedAt time.Time
}

// runOnce sends the client its next batch of events, or waits for one.
func (r *follower) runOnce(ctx context.Context) {
	if r.f.isAheadOfMember(r.resumed) {
		r.startOver()
		return
	}
	r.setGoalIfDue(ctx)
	events, c, lacking, changed := r.f.readLog(r)
	defer r.f.endSleep(r)
	if len(lacking) > 0 || len(r.c.Until) > 0 {
		r.logReader = logReader{logIndex: -1}
		r.catchUpByScan(ctx, lacking)
		return
	}
	if len(r.missed) > 0 {
		var err error
		if events, err = r.f.readEvents(ctx, r.missed); err != nil { // if the read fails, retry from the client's previous cursor
			r.logReader = logReader{logIndex: -1}
			r.backOff(ctx)
			return
		}
		r.noteReread(r.f.currentTick())
	}
	r.deliverEvents(ctx, events, c, changed)
}

// deliverEvents sends the client the events, together with its new cursor c. Without events, it usually waits
// for the next change. But if r.owesCursor is set, it sends the cursor by itself.
func (r *follower) deliverEvents(ctx context.Context, events []*Event, c Cursor, changed <-chan struct{}) {
	r.c = Cursor{Delivered: c.Delivered}
	switch {
	case len(events) > 0:
		c.Partial = c.Partial || c.Equal(r.start)
		_ = r.send(events, c) // the error is handled: r.send cancels ctx with it
	case changed == nil: // more log entries are ready, so do not wait for a new change
	// The client wants only future changes, but no node has replied yet, so there is no starting point to put
	// into the client's cursor. Wait for a reply.
	case r.now && c.IsZero():
		select {
		case <-changed:
		case <-ctx.Done():
		}
	case r.sync.goal != nil:
		r.pursueGoal(ctx, changed)
	case r.owesCursor && (r.sentAt.IsZero() || !c.Equal(r.start)):
		_ = r.send(nil, c)
	default:
		r.awaitChange(ctx, changed)
	}
}

// awaitChange waits until the bucket's feed changes or a heartbeat is due. Changes that do not concern this
// client do not postpone its heartbeat, because proxies close silent connections.
func (r *follower) awaitChange(ctx context.Context, changed <-chan struct{}) {
	left := heartbeat - time.Since(r.sentAt)
	if left <= 0 {
		_ = r.send(nil, r.c)
		return
	}
	if r.sync.wanted && r.sync.goal == nil {
		left = min(left, time.Until(r.sync.retryAt))
	}
	idle := time.NewTimer(left)
	defer idle.Stop()
	for ; ; idle.Reset(heartbeat) {
		select {
		case <-changed:
		case <-idle.C:
		case <-ctx.Done():
		}
		if !r.sendHeartbeatAsleep(ctx) {
			return
		}
	}
}

// catchUpByScan asks the given nodes to scan their records for changes that the client has missed and that
// are not in the log of recent events.
func (r *follower) catchUpByScan(ctx context.Context, lacking []kv.NodeID) {
	s := &scan{Hub: r.w, bucket: r.q.Bucket, prefix: r.q.Prefix, c: r.c, read: r.f.readEvents, send: r.send, isSilent: r.f.isSilent}
	var err error
	r.c, err = s.run(ctx, lacking)
	switch {
	case err == nil:
		r.backoff = 0
	case errors.Is(err, errMustReset):
		r.startOver()
	default:
		r.backOff(ctx)
	}
}

// startOver sends the client a reset event. The client then discards all that it has received, so it must be sent the
// existing keys too.
func (r *follower) startOver() {
	r.c, r.now, r.resumed, r.logReader = Cursor{}, false, resumePoint{}, logReader{logIndex: -1}
	r.sync = syncProgress{wanted: r.q.Synced}
	_ = r.send([]*Event{{Reset: true}}, r.c)
}

// resumePoint holds the sequence numbers in the cursor with which a client connected, and the number of polls that the
// feed had begun by then.
type resumePoint struct {
	positions Positions
	polls     uint64
}

func (f *feed) pollCount() uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.polls
}

// pollMembersBehind fetches the current sequence numbers of the reachable members that seem to be behind a client's cursor.
// The regular polls can take longer than a long-polling client stays connected, so [feed.isAheadOfMember] would never have
// evidence for such a client.
func (f *feed) pollMembersBehind(ctx context.Context, cursor Positions) {
	ctx, cancel := context.WithTimeout(ctx, f.w.addDistance(readyTimeout))
	defer cancel()
	var polls sync.WaitGroup
	defer polls.Wait()
	f.mu.Lock()
	defer f.mu.Unlock()
	for id, m := range f.members {
		if m.reachable && m.latest < positionOf(cursor, id) {
			polls.Go(func() {
				f.w.yieldToSim("verify", uint64(id))
				_, _ = f.requestChanges(ctx, id, m, 0) // after a failure, a regular poll or the next connection decides
			})
		}
	}
}

// isAheadOfMember reports whether a client has resumed from a sequence number that a member has not reached. That happens
// if the member's disk was rolled back or replaced, and no node has noticed, as in a restore of all disks from snapshots.
// The member then uses sequence numbers again, and the client would take its new changes for delivered ones.
//
// Only a poll that began after the client connected is evidence. The cursor may be newer than any earlier reply.
func (f *feed) isAheadOfMember(p resumePoint) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	for id, m := range f.members {
		if m.latestPoll > p.polls && m.latest < positionOf(p.positions, id) {
			return true
		}
	}
	return false
}

// backOff sleeps after a failure, longer each time, and sends a heartbeat if one is due.
func (r *follower) backOff(ctx context.Context) {
	if !r.sentAt.IsZero() && time.Since(r.sentAt) >= heartbeat {
		_ = r.send(nil, r.c)
	}
	r.backoff = min(max(2*r.backoff, minBackoff), maxBackoff)
	_ = deadline.Sleep(ctx, r.backoff)
}

// awaitReady waits until every cluster member has been polled for changes once, but no longer than
// readyTimeout and an allowance for distance.
func (f *feed) awaitReady(ctx context.Context) error {
	timer := time.NewTimer(f.w.addDistance(readyTimeout))
	defer timer.Stop()
	for {
		f.mu.Lock()
		changed, ready := f.changed, len(f.members) > 0
		for _, m := range f.members {
			ready = ready && m.tried
		}
		f.mu.Unlock()
		if ready {
			return nil
		}
		select {
		case <-changed:
		case <-timer.C:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// logReader is one client's position in the log of recent events, which all watchers of a bucket share.
//
// It also keeps the client from receiving an older value of a key after a newer one. The client may have
// received a newer value from elsewhere, for example on an earlier connection, and its cursor does not show
// that. So if a logged value might be older than the client's, the key is read again for this client.
type logReader struct {
	logIndex   int    // index of the next entry to read in the log of events; -1 if not determined yet
	from       int    // index in the log of events at which the client started reading
	fromCursor Cursor // the client's cursor at that time
	// since is when the client started to read the shared log of events, by a logical clock. Values that were
	// fetched from the replicas before then may be older than those that the client already has.
	since tick
	// missed lists the changed keys that must be read again for this client, one entry per key. For these
	// keys, the log either has no event, or has an event that may be older than the client's value.
	missed []*change
	// reread records when keys were fetched from the replicas just for this client, by a logical clock. An
	// event for such a key that was fetched earlier could carry an older value, and must not be sent. An
	// entry is removed once all earlier fetches have finished.
	reread map[string]tick
	skips  int // the value of feed.skips when the client started reading
	// frozen lists the nodes for which the log does not advance the cursor: see [feed.prepareReread].
	frozen []kv.NodeID
}

const maxBatchEvents = 256 // maximum number of events taken from the log at a time

// noteReread records that the keys in r.missed have been read again at the given logical time, and clears
// r.missed.
func (r *logReader) noteReread(now tick) {
	if len(r.reread) > maxLogEntries {
		r.since = now
		clear(r.reread)
	}
	for _, c := range r.missed {
		r.reread[c.key.Name] = now
	}
	r.missed = nil
}

// readLog returns the client's next events from the shared log of recent events, and the cursor from which to
// resume after them. If an event may be outdated for this client, its key is added to r.missed instead, to be
// read again.
//
// lacking lists the nodes that have changes which the client needs but the log does not hold. Those nodes
// must search their stored records. If there is nothing to send, the channel changed is closed when there may
// be more.
func (f *feed) readLog(r *follower) (events []*Event, c Cursor, lacking []kv.NodeID, changed <-chan struct{}) {
	f.mu.Lock()
	defer f.mu.Unlock()
	c = r.c
	if r.logIndex < f.dropped || r.skips != f.skips {
		if lacking = f.findLagging(&c, r.now, f.findEntryPoints(c)); len(lacking) > 0 {
			return nil, c, lacking, nil
		}
		r.logReader = logReader{logIndex: f.dropped, from: f.dropped, fromCursor: c, since: f.ticks, reread: make(map[string]tick)}
		r.skips = f.skips
	}
	end := f.dropped + len(f.log)
	for ; r.logIndex < end; r.logIndex++ {
		if !f.readOne(r, f.log[r.logIndex-f.dropped], &c, &events) {
			c.Partial = true
			return events, c, nil, nil
		}
	}
	if len(events)+len(r.missed) > 0 {
		return events, c, nil, nil
	}
	oldest := f.ticks + 1
	for began := range f.inFlight {
		oldest = min(oldest, began)
	}
	maps.DeleteFunc(r.reread, func(_ string, at tick) bool { return at < oldest })
	lacking = f.findLagging(&c, r.now, func(m *member) kv.Moment { return m.logEnd })
	if len(lacking) > 0 || len(c.Until) > 0 {
		return nil, c, lacking, nil
	}
	return nil, c, nil, f.beginSleep(r, c)
}

// readOne processes one entry of the shared event log for a client. It appends the event to the client's next
// batch or, if the event is missing or may be outdated, notes that the key must be read again.
//
// It returns false if the caller must send the batch first. That happens when the batch is full, and because
// a batch cannot mix ready events with keys to be read again.
func (f *feed) readOne(r *follower, e logEntry, c *Cursor, events *[]*Event) bool {
	switch {
	case e.change == nil:
		if positionOf(c.Delivered, e.node) >= e.from && !slices.Contains(r.frozen, e.node) {
			*c = c.advanceNode(e.node, e.at)
		}
	case f.isDelivered(*c, origin{node: e.node, at: e.at}), !strings.HasPrefix(e.change.key.Name, r.q.Prefix):
	case e.event == nil && f.isDeliveredViaOthers(r, *c, e.change):
	case len(*events)+len(r.missed) >= maxBatchEvents:
		return false
	case e.event == nil || e.began <= max(r.since, r.reread[e.event.Key]):
		if len(*events) > 0 {
			return false
		}
		r.scheduleReread(f.prepareReread(r, e))
	case len(r.missed) > 0:
		return false
	default:
		*events = append(*events, e.event)
	}
	return true
}

// prepareReread returns a logged change in a form that can be read without the nodes that are down, even if it has been
// garbage-collected since. If the feed has read the change, it has reached a quorum, and its reporter is not needed. Otherwise
// only the reporter may have it. If that node is down, the client gets the quorum's state now, and scans the node on its return.
func (f *feed) prepareReread(r *follower, e logEntry) *change {
	c := *e.change
	if m := f.members[e.node]; c.unread && m != nil {
		if !m.silent {
			return e.change
		}
		if !slices.Contains(r.frozen, e.node) {
			r.frozen = append(r.frozen, e.node)
		}
	}
	c.holders = nil
	return &c
}

// scheduleReread adds a changed key to r.missed, so that its current state is read again for this client.
func (r *logReader) scheduleReread(c *change) {
	i := slices.IndexFunc(r.missed, func(m *change) bool { return m.key.Name == c.key.Name })
	if i < 0 {
		r.missed = append(r.missed, c)
		return
	}
	// Combine the two changes in a new value, because other clients use the originals too.
	both := &change{key: c.key, truncated: c.truncated || r.missed[i].truncated}
	both.holders = slices.Compact(slices.Sorted(slices.Values(slices.Concat(c.holders, r.missed[i].holders))))
	for _, n := range slices.Concat(r.missed[i].records, c.records) {
		both.add(n)
	}
	r.missed[i] = both
}

// isDelivered reports whether a client with the cursor c has already received a change. o gives the change's
// node and sequence number. If that node has lost its disk since the change, the cursor proves nothing, and
// the result is false.
func (f *feed) isDelivered(c Cursor, o origin) bool {
	m := f.members[o.node]
	return m != nil && o.at >= m.floor && positionOf(c.Delivered, o.node) >= o.at
}

// isDeliveredViaOthers reports whether a change is a duplicate for this client: other replicas reported the
// same writes earlier, and the client has received those reports.
func (f *feed) isDeliveredViaOthers(r *follower, c Cursor, all *change) bool {
	for _, o := range all.origins {
		sentFromLog := o.logIndex >= r.from && !f.isDelivered(r.fromCursor, o)
		if !sentFromLog && (!f.isDelivered(c, o) || f.mayHaveDropped(c, o, all.key)) {
			return false
		}
	}
	return !all.unread
}

// mayHaveDropped reports whether the node that reported a change may have lost the record in a restart, or handed it off
// in a rebalancing. A scan of that node then moves the cursor c past the change without delivering it, so the client
// depends on the reports of the other replicas.
//
// It is not enough that the node is a replica now: it may have handed the record off, and become its replica again.
func (f *feed) mayHaveDropped(c Cursor, o origin, key kv.Key) bool {
	restarted := !positionOf(c.Delivered, o.node).SharesStart(o.at)
	rebalanced := o.layout == 0 || o.layout != f.w.nodes.SettledLayout()
	return restarted || rebalanced || !slices.Contains(f.w.nodes.Owners(key.Bucket, f.w.nodes.Partition(key)), o.node)
}

// findLagging returns the reachable nodes that have changes which the client has missed. For each node, it
// compares the client's position in the cursor c with the sequence number that the function until returns.
//
// As a side effect, it moves the cursor to the node's latest known change if the client needs nothing from
// that node. That is so if the client has received all of the node's logged changes. It is also so if the
// client wants only future changes (now is true) and the node is not in its cursor yet.
func (f *feed) findLagging(c *Cursor, now bool, until func(*member) kv.Moment) (all []kv.NodeID) {
	for id, m := range f.members {
		heard := positionOf(c.Delivered, id)
		switch {
		case !m.reachable:
		case heard == 0 && now, heard >= until(m) && until(m) == m.logEnd:
			*c = c.advanceNode(id, m.polledUpTo)
		case heard < until(m):
			all = append(all, id)
		}
	}
	slices.Sort(all)
	return all
}
