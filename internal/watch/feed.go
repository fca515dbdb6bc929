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

// feed follows one bucket at all nodes, and reads each change once for all clients of this node that
// watch it. It remembers the last events; nothing is queued for a client.
type feed struct {
	w      *Watches
	bucket string

	clients int // guarded by w.mu, as left is: since when there are none
	left    time.Time

	mu      sync.Mutex
	log     []entry
	dropped int // entries that were forgotten: the number of the first in log
	size    int
	members map[kv.NodeID]*member
	changed chan struct{} // closed with the next entry, and as nodes come or go
	digests *digests
	// ticks is a logical clock that orders the start of the feed's reads relative to what clients have received.
	ticks    tick
	inFlight map[tick]struct{} // the start of each batch of reads that is not in the log yet
}

// tick is a reading of a feed's logical clock.
type tick uint64

// entry is a change that a node has reported, with the event that came of it, unless it was told as another
// node's; or, without a change, a step: a client that has heard the node until from has then heard it until at.
type entry struct {
	node     kv.NodeID
	change   *change
	event    *Event
	from, at kv.Moment
	began    tick // when the read of the event began
}

// member is a node that is followed.
type member struct {
	tried   bool      // it was asked at least once
	present bool      // it answers
	began   kv.Moment // the log reaches back to here
	logged  kv.Moment // and up to here
	heard   kv.Moment // until then nothing else has changed
	floor   kv.Moment // its disk remembers nothing from before
	end     context.CancelFunc
}

const (
	mostEntries = 16 << 10
	mostBytes   = 4 << 20
	newsWait    = 10 * time.Second // that a node may take to answer if nothing changes
	newsGrace   = 5 * time.Second
	lookAround  = time.Second // for new members
	leastPause  = 50 * time.Millisecond
	mostPause   = time.Second
)

func newFeed(w *Watches, bucket string) *feed {
	return &feed{
		w: w, bucket: bucket, members: make(map[kv.NodeID]*member), changed: make(chan struct{}), digests: newDigests(),
		inFlight: make(map[tick]struct{}),
	}
}

// run follows all members until nobody has watched for a while.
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
			m := &member{end: end}
			f.members[id] = m
			following.Go(func() { f.follow(ctx, id, m, late) })
		}
		for id, m := range f.members {
			if !slices.Contains(now, id) {
				m.end()
				delete(f.members, id)
			}
		}
		f.mu.Unlock()
		if deadline.Sleep(ctx, lookAround) != nil || f.w.idle(f) {
			return
		}
	}
}

// follow asks one member for news until ctx ends. A member that came late has all that it holds
// told: clients have no position with it.
func (f *feed) follow(ctx context.Context, id kv.NodeID, m *member, late bool) {
	for pause := leastPause; ctx.Err() == nil; {
		err := f.ask(ctx, id, m, late)
		if err == nil {
			pause = leastPause
			continue
		}
		f.update(func() { m.tried, m.present = true, false })
		_ = deadline.Sleep(ctx, pause)
		pause = min(2*pause, mostPause)
	}
}

// ask asks a member once, and enters what it says.
func (f *feed) ask(ctx context.Context, id kv.NodeID, m *member, late bool) error {
	f.w.takeTurn("ask", uint64(id))
	f.mu.Lock()
	since := m.heard
	f.mu.Unlock()
	asks, cancel := context.WithTimeout(ctx, newsWait+newsGrace)
	defer cancel()
	r, err := f.w.nodes.News(asks, id, NewsRequest{Bucket: f.bucket, Since: since, Wait: newsWait})
	f.w.takeTurn("hear", uint64(id))
	if err != nil {
		return err
	}
	f.update(func() { m.floor = r.Floor })
	switch {
	case since == 0 && !late:
		f.restart(m, r.Until)
		return nil
	case since == 0, !r.Whole:
		return f.scan(ctx, id, m, since)
	}
	changes := gather(r.News, "")
	for ; len(changes) > eventsAhead; changes = changes[eventsAhead:] { // cursors advance within a long reply, too
		until := changes[eventsAhead-1].at
		err := f.tell(ctx, id, changes[:eventsAhead], func() {
			f.step(id, m, until)
			m.tried, m.present, m.heard = true, true, until
		})
		if err != nil {
			return err
		}
	}
	return f.tell(ctx, id, changes, func() {
		if len(r.News) > 0 {
			f.step(id, m, r.Until)
		}
		m.tried, m.present, m.heard = true, true, r.Until
	})
}

// restart has the log begin anew for a member: a client that has heard less of the member must scan.
func (f *feed) restart(m *member, now kv.Moment) {
	f.update(func() { m.tried, m.present, m.began, m.logged, m.heard = true, true, now, now, now })
}

// tell enters an event for each change that was not told before, as news of whichever node, and with the
// last of them calls done. It waits for keys that are being read as news of another node: of two reads at
// once the one that saw less could be entered last.
func (f *feed) tell(ctx context.Context, id kv.NodeID, changes []*change, done func()) error {
	for {
		mine, theirs, told, ready := f.digests.claim(changes, f.w.store.Now().UnixMilli())
		began := f.beginReads()
		events, err := f.w.tell(ctx, mine)
		f.update(func() {
			if delete(f.inFlight, began); err != nil {
				return
			}
			f.enterAll(id, mine, events, began)
			f.enterAll(id, told, make([]*Event, len(told)), began)
			if len(theirs) == 0 {
				done()
			}
		})
		f.digests.release(id, mine, events)
		if err != nil || len(theirs) == 0 {
			return err
		}
		changes = theirs
		select {
		case <-ready:
			f.w.takeTurn("claim", uint64(id))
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

// now returns the feed's clock. Every read that begins later has a higher tick.
func (f *feed) now() tick {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.ticks
}

func (f *feed) enterAll(id kv.NodeID, changes []*change, events []*Event, began tick) {
	for i, c := range changes {
		c.place = f.dropped + len(f.log)
		f.enter(entry{node: id, change: c, event: events[i], at: c.at, began: began})
	}
}

// scan has a member tell what its memory does not reach back to.
func (f *feed) scan(ctx context.Context, id kv.NodeID, m *member, since kv.Moment) error {
	s := &scan{Watches: f.w, bucket: f.bucket, c: Cursor{Heard: position(id, since)}}
	s.tell = func(ctx context.Context, changes []*change) ([]*Event, error) {
		return nil, f.tell(ctx, id, changes, func() {})
	}
	s.take = func([]*Event, Cursor) error { return ctx.Err() } // they are in the log
	c, err := s.run(ctx, []kv.NodeID{id})
	if errors.Is(err, errBegins) {
		r, err := f.w.nodes.News(ctx, id, NewsRequest{Bucket: f.bucket})
		if err == nil {
			f.restart(m, r.Until)
		}
		return err
	}
	if err != nil {
		return err
	}
	f.update(func() {
		f.step(id, m, at(c.Heard, id))
		m.tried, m.present, m.heard = true, true, m.logged
	})
	return nil
}

// update changes the feed, and wakes up its clients.
func (f *feed) update(change func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change()
	close(f.changed)
	f.changed = make(chan struct{})
}

// step notes that all of a member was told until a moment.
func (f *feed) step(id kv.NodeID, m *member, to kv.Moment) {
	f.enter(entry{node: id, from: m.logged, at: to})
	m.logged = to
}

// enter adds to the log, which forgets its first entries when it is full.
func (f *feed) enter(e entry) {
	f.log = append(f.log, e)
	f.size += e.size()
	for len(f.log) > mostEntries || f.size > mostBytes {
		first := f.log[0]
		if m := f.members[first.node]; m != nil {
			m.began = max(m.began, first.at)
		}
		f.size -= first.size()
		f.log[0] = entry{}
		f.log = f.log[1:]
		f.dropped++
	}
}

func (e entry) size() int {
	n := 64
	if e.change != nil {
		n += 256 + e.change.key.Size()
	}
	if e.event != nil {
		n += e.event.size()
	}
	return n
}
