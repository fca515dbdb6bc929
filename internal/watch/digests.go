package watch

import (
	"sync"

	"github.com/starling-kv/starling/kv"
)

// origin is where a record was first reported. A client that has heard the node up to this moment was told all
// that the record held.
type origin struct {
	node  kv.NodeID
	at    kv.Moment
	place int // in the feed's log
	// expires is when the event stops being true although the record stays the same, in Unix milliseconds; 0 means never.
	expires int64
}

// digests know which records were told: another node that comes to hold the same has nothing new. It is
// safe for concurrent use.
type digests struct {
	mu      sync.Mutex
	recent  [2]map[uint64]origin // by digest; the older ones go when there are many
	reading map[string]struct{}  // names of keys
	done    chan struct{}        // closed when a reading ends
}

const mostDigests = 16 << 10 // of each age

func newDigests() *digests {
	return &digests{recent: [2]map[uint64]origin{{}, {}}, reading: make(map[string]struct{}), done: make(chan struct{})}
}

// claim returns the changes that the caller is to read now, and must release; and those whose keys others
// are reading, of whom one is ready when done is closed. Of the rest it notes where they were told.
func (d *digests) claim(changes []*change, now int64) (mine, theirs, told []*change, done <-chan struct{}) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, c := range changes {
		switch origins, reads := d.state(c, now); {
		case reads:
			theirs = append(theirs, c)
		case len(origins) > 0:
			c.told, told = origins, append(told, c)
		default:
			d.reading[c.key.Name] = struct{}{}
			mine = append(mine, c)
		}
	}
	return mine, theirs, told, d.done
}

// state returns where all of a change was told, or whether its key is being read.
func (d *digests) state(c *change, now int64) (all []origin, reads bool) {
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

// release ends the reading of changes that a node has reported. events has one element for each change, or is nil if
// the reads failed. A change without an event is read again when the next node reports it.
func (d *digests) release(node kv.NodeID, changes []*change, events []*Event) {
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
			d.recent[0][digest] = origin{node: node, at: c.at, place: c.place, expires: events[i].expires}
		}
	}
	if len(d.recent[0]) > mostDigests {
		d.recent[0], d.recent[1] = map[uint64]origin{}, d.recent[0]
	}
	close(d.done)
	d.done = make(chan struct{})
}
