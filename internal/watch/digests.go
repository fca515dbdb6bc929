package watch

import (
	"sync"

	"github.com/starling-kv/starling/kv"
)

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
