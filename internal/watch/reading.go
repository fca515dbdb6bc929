package watch

import (
	"maps"
	"slices"
	"strings"

	"github.com/starling-kv/starling/kv"
)

// logReader tracks how far a client has read a feed's log.
//
// A cursor does not say which values the client has seen: the client may have received part of the next
// batch, or an event that was newer than the change that caused it. So an event from the log is sent only if
// its read began after the client last received that key by another route: an earlier connection, a scan, or
// a read of its own. Otherwise the key is read again.
type logReader struct {
	logIndex int  // index of the next log entry; -1 if not determined yet
	from     int  // index at which the client started reading
	since    tick // tick at which the client started reading
	// missed lists the changes that must be read again for this client, one per key.
	missed []*change
	// reread has the tick at which each key was last read for this client. An entry is kept while an older
	// event may still reach the log.
	reread map[string]tick
}

const maxBatchEvents = 256 // maximum number of events taken from the log at a time

// noteReread records that the missed changes have been read.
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

// readLog returns the client's next events and the cursor after them, or adds keys to r.missed. If there is
// nothing to send, changed is closed when there may be more. lacking lists the members that need a scan,
// because the log does not reach back to the client's position for them.
func (f *feed) readLog(r *follower) (events []*Event, c Cursor, lacking []kv.NodeID, changed <-chan struct{}) {
	f.mu.Lock()
	defer f.mu.Unlock()
	c = r.c
	if r.logIndex < f.dropped {
		if lacking = f.findLagging(&c, r.now, func(m *member) kv.Moment { return m.logStart }); len(lacking) > 0 {
			return nil, c, lacking, nil
		}
		r.logReader = logReader{logIndex: f.dropped, from: f.dropped, since: f.ticks, reread: make(map[string]tick)}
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
	return nil, c, lacking, f.changed
}

// readOne processes one log entry for a client. It returns false if the batch must be sent first: either it
// is full, or it would mix events from the log with keys that are read again.
func (f *feed) readOne(r *follower, e logEntry, c *Cursor, events *[]*Event) bool {
	switch {
	case e.change == nil:
		if positionOf(c.Heard, e.node) >= e.from {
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
		r.scheduleReread(e.change)
	case len(r.missed) > 0:
		return false
	default:
		*events = append(*events, e.event)
	}
	return true
}

// scheduleReread schedules a key to be read again for this client.
func (r *logReader) scheduleReread(c *change) {
	i := slices.IndexFunc(r.missed, func(m *change) bool { return m.key.Name == c.key.Name })
	if i < 0 {
		r.missed = append(r.missed, c)
		return
	}
	both := &change{key: c.key, truncated: c.truncated || r.missed[i].truncated} // copy, because other clients share the log's changes
	for _, n := range slices.Concat(r.missed[i].records, c.records) {
		both.add(n)
	}
	r.missed[i] = both
}

// isDelivered reports whether the cursor c covers the report o, and o stems from the node's current disk.
func (f *feed) isDelivered(c Cursor, o origin) bool {
	m := f.members[o.node]
	return m != nil && o.at >= m.floor && positionOf(c.Heard, o.node) >= o.at
}

// isDeliveredViaOthers reports whether the client has received all of a change through other nodes' reports,
// either from the log or before its cursor.
func (f *feed) isDeliveredViaOthers(r *follower, c Cursor, all *change) bool {
	for _, o := range all.origins {
		if o.logIndex < r.from && !f.isDelivered(c, o) {
			return false
		}
	}
	return true
}

// findLagging returns the members for which c is behind the sequence number that until returns. If that
// number is a member's last checkpoint and c has reached it, c advances to the feed's position for that
// member.
func (f *feed) findLagging(c *Cursor, now bool, until func(*member) kv.Moment) (all []kv.NodeID) {
	for id, m := range f.members {
		heard := positionOf(c.Heard, id)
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
