package watch

import (
	"maps"
	"slices"
	"strings"

	"github.com/starling-kv/starling/kv"
)

// reading is how far a client has read the log of a feed.
//
// A cursor does not say which values the client has seen: the client may have received part of the next batch, or an event
// that was newer than the change that caused it. So an event of the log is sent only if its read began after the client last
// received that key by another route: an earlier connection, a scan, or a read of its own. Otherwise the key is read again.
type reading struct {
	place int  // of the next entry; -1: it is to be found
	from  int  // where it began
	since tick // when it began
	// missed are the changes that must be read again for this client, each key once.
	missed []*change
	// reread has the time at which each key was last read for this client, while the log may still get an older event.
	reread map[string]tick
}

const eventsAhead = 256 // that are taken from the log at once

// noteReread records that the missed changes have been read.
func (r *reading) noteReread(now tick) {
	if len(r.reread) > mostEntries {
		r.since = now
		clear(r.reread)
	}
	for _, c := range r.missed {
		r.reread[c.key.Name] = now
	}
	r.missed = nil
}

// read returns the next events for a client, and its cursor behind them; or notes what it missed. If
// there is nothing, changed is closed when there may be. Members are lacking if the log does not reach
// back to the client's position with them.
func (f *feed) read(r *follower) (events []*Event, c Cursor, lacking []kv.NodeID, changed <-chan struct{}) {
	f.mu.Lock()
	defer f.mu.Unlock()
	c = r.c
	if r.place < f.dropped {
		if lacking = f.lacking(&c, r.now, func(m *member) kv.Moment { return m.began }); len(lacking) > 0 {
			return nil, c, lacking, nil
		}
		r.reading = reading{place: f.dropped, from: f.dropped, since: f.ticks, reread: make(map[string]tick)}
	}
	end := f.dropped + len(f.log)
	for ; r.place < end; r.place++ {
		if !f.readOne(r, f.log[r.place-f.dropped], &c, &events) {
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
	lacking = f.lacking(&c, r.now, func(m *member) kv.Moment { return m.logged })
	return nil, c, lacking, f.changed
}

// readOne reads an entry. It returns false if the batch must be sent first: either it is full, or it would mix events of
// the log with keys that are read again.
func (f *feed) readOne(r *follower, e entry, c *Cursor, events *[]*Event) bool {
	switch {
	case e.change == nil:
		if at(c.Heard, e.node) >= e.from {
			*c = c.hears(e.node, e.at)
		}
	case f.told(*c, origin{node: e.node, at: e.at}), !strings.HasPrefix(e.change.key.Name, r.q.Prefix):
	case e.event == nil && f.toldElsewhere(r, *c, e.change):
	case len(*events)+len(r.missed) >= eventsAhead:
		return false
	case e.event == nil || e.began <= max(r.since, r.reread[e.event.Key]):
		if len(*events) > 0 {
			return false
		}
		r.miss(e.change)
	case len(r.missed) > 0:
		return false
	default:
		*events = append(*events, e.event)
	}
	return true
}

// miss schedules a key to be read for this client.
func (r *reading) miss(c *change) {
	i := slices.IndexFunc(r.missed, func(m *change) bool { return m.key.Name == c.key.Name })
	if i < 0 {
		r.missed = append(r.missed, c)
		return
	}
	both := &change{key: c.key, truncated: c.truncated || r.missed[i].truncated} // the log shares its changes with other clients
	for _, n := range slices.Concat(r.missed[i].records, c.records) {
		both.add(n)
	}
	r.missed[i] = both
}

// told reports whether a client has heard so much of a node, on the disk that the node has now.
func (f *feed) told(c Cursor, o origin) bool {
	m := f.members[o.node]
	return m != nil && o.at >= m.floor && at(c.Heard, o.node) >= o.at
}

// toldElsewhere reports whether a client was told all of a change as news of other nodes: it has read
// that in the log, or heard so much of them.
func (f *feed) toldElsewhere(r *follower, c Cursor, all *change) bool {
	for _, o := range all.told {
		if o.place < r.from && !f.told(c, o) {
			return false
		}
	}
	return true
}

// lacking lists the members of which a client has not heard all until a moment. With the others it is
// as far as the feed, if that moment is the last.
func (f *feed) lacking(c *Cursor, now bool, until func(*member) kv.Moment) (all []kv.NodeID) {
	for id, m := range f.members {
		heard := at(c.Heard, id)
		switch {
		case !m.present:
		case heard == 0 && now, heard >= until(m) && until(m) == m.logged:
			*c = c.hears(id, m.heard)
		case heard < until(m):
			all = append(all, id)
		}
	}
	slices.Sort(all)
	return all
}
