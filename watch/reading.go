package watch

import (
	"slices"
	"strings"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// reading is how far a client has read the log of a feed.
type reading struct {
	place int // of the next entry; -1: it is to be found
	from  int // where it began
	// ahead are positions at which the client was before it began to read, and the feed was not yet at
	// place: what the feed read until then may be older than what the client was told.
	ahead map[kv.NodeID]kv.Moment
	// missed are changes that the client is to be told as they are now, each key once.
	missed []*change
	// newer is what was read for this client alone: events of the log may be older.
	newer map[string]vclock.Clock
}

const eventsAhead = 256 // that are taken from the log at once

// reads notes what was read for the client alone.
func (r *reading) reads(events []*Event) {
	if r.newer == nil {
		r.newer = make(map[string]vclock.Clock)
	}
	for _, e := range events {
		r.newer[e.Key] = e.Got.Token.Floor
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
		r.reading = f.begin(c)
	}
	end := f.dropped + len(f.log)
	for ; r.place < end && len(events)+len(r.missed) < eventsAhead; r.place++ {
		if !f.readOne(r, f.log[r.place-f.dropped], &c, &events) {
			return events, c, nil, nil
		}
	}
	if r.place < end || len(events)+len(r.missed) > 0 {
		return events, c, nil, nil
	}
	for id, ahead := range r.ahead {
		if m := f.members[id]; m == nil || m.heard >= ahead {
			delete(r.ahead, id)
		}
	}
	clear(r.newer)
	return nil, c, f.lacking(&c, r.now, func(m *member) kv.Moment { return m.logged }), f.changed
}

// begin returns the reading of a client that is at c, from the first entry on.
func (f *feed) begin(c Cursor) reading {
	r := reading{place: f.dropped, from: f.dropped, ahead: make(map[kv.NodeID]kv.Moment)}
	for id, m := range f.members {
		heard := at(c.Heard, id)
		if m.heard >= heard { // nothing has changed between logged and heard
			heard = min(heard, m.logged)
		}
		if heard > m.began {
			r.ahead[id] = heard
		}
	}
	return r
}

// readOne reads an entry. It returns false if that must wait until what was found so far is sent: events
// of the log and what is read now do not go together.
func (f *feed) readOne(r *follower, e entry, c *Cursor, events *[]*Event) bool {
	heard := at(c.Heard, e.node)
	switch {
	case e.change == nil:
		if e.at >= r.ahead[e.node] {
			delete(r.ahead, e.node)
		}
		if heard >= e.from {
			*c = c.hears(e.node, e.at)
		}
	case f.told(*c, origin{node: e.node, at: e.at}), !strings.HasPrefix(e.change.key.Name, r.q.Prefix):
	case e.event == nil && f.toldElsewhere(r, *c, e.change):
	case e.event == nil || len(r.ahead) > 0:
		if len(*events) > 0 {
			return false
		}
		r.miss(e.change)
	case len(r.missed) > 0:
		return false
	default:
		// Items change under an equal clock of the key's own record, so only a lower clock proves an older event.
		shows, told := e.event.Got.Token.Floor, r.newer[e.event.Key]
		if len(shows) == 0 || shows.Equal(told) || !told.Dominates(shows) {
			*events = append(*events, e.event)
		}
	}
	return true
}

// miss has the client told of a key.
func (r *reading) miss(c *change) {
	for i, m := range r.missed {
		if m.key == c.key {
			both := &change{key: c.key}
			for _, n := range append(append([]kv.News(nil), m.records...), c.records...) {
				both.add(n)
			}
			r.missed[i] = both
			return
		}
	}
	r.missed = append(r.missed, c)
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
