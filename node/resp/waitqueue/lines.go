// Package waitqueue decides which blocked client to wake when data arrives at a key, for commands such as
// BLPOP.
//
// Each key has a queue of tickets, one for each blocked client, in order of arrival. A ticket stays in its
// queue while its client attempts the command, so data that arrives during the attempt is never missed. If a
// woken client leaves without taking anything, the next client is woken in its place.
//
// The package is a pure state machine: it does no I/O, and the caller delivers the wakeups.
package waitqueue

import (
	"cmp"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// Ticket identifies a blocked client's place in the queue of one key. The node to which the client is
// connected assigns the number.
type Ticket struct {
	Node   kv.NodeID
	Number uint64
}

// Wakeup tells a ticket's node that the blocked client should retry its command.
type Wakeup struct {
	Ticket

	Turn uint32 // counts the wakeups of this ticket, starting at 1
}

// Queues holds the wait queues for the keys that one node serves. The zero value is ready to use. It is not
// safe for concurrent use.
type Queues struct {
	lines  map[kv.Key]*line
	under  map[kv.Key][]*line // the queues of consumer groups, by their stream's key without the item name
	places map[Ticket]*place
	visits map[kv.NodeID]*visit
	calls  []Wakeup
}

const (
	// MaxTickets limits the total number of tickets in all queues.
	MaxTickets = 1 << 17
	// maxWoken limits the number of tickets in one queue that are woken at the same time.
	calledAtOnce = 16
)

type line struct {
	at     kv.Key
	places []*place
	called int
	stored int // upper estimate of the available items for which no ticket has been woken yet
}

type place struct {
	Ticket

	line  *line
	since kv.HLC
	turn  uint32
	state state
}

type state uint8

const (
	looking state = iota // the client is trying its command without having been woken
	resting
	called
)

// visit is an uninterrupted period during which a node has tickets in the queues.
type visit struct {
	number  kv.HLC
	tickets int
}

func (p *place) compare(o *place) int {
	return cmp.Or(cmp.Compare(p.since, o.since), cmp.Compare(p.Node, o.Node), cmp.Compare(p.Number, o.Number))
}

// BeginAttempt records that a ticket's client is about to try its command. It returns the number of tickets
// ahead in the queue, which have priority for the available items, or 0 if the ticket was woken.
//
// A new ticket is queued by its arrival time, since. ok is false if there are too many tickets to add it. now
// must increase with every call.
func (l *Queues) BeginAttempt(t Ticket, at kv.Key, since, now kv.HLC) (before int, ok bool) {
	p := l.places[t]
	if p == nil {
		if len(l.places) >= MaxTickets {
			return 0, false
		}
		p = l.join(t, at, since, now)
	}
	if p.state == called {
		return 0, true
	}
	p.state = looking
	before, _ = p.line.find(p)
	return before, true
}

func (l *Queues) join(t Ticket, at kv.Key, since, now kv.HLC) *place {
	if l.places == nil {
		l.lines, l.places, l.visits = map[kv.Key]*line{}, map[Ticket]*place{}, map[kv.NodeID]*visit{}
		l.under = map[kv.Key][]*line{}
	}
	to := l.lines[at]
	if to == nil {
		to = &line{at: at}
		l.lines[at] = to
		if at.Item != "" {
			at.Item = ""
			l.under[at] = append(l.under[at], to)
		}
	}
	p := &place{Ticket: t, line: to, since: since}
	i, _ := to.find(p)
	to.places = slices.Insert(to.places, i, p)
	l.places[t] = p
	if l.visits[t.Node] == nil {
		l.visits[t.Node] = &visit{number: now}
	}
	l.visits[t.Node].tickets++
	return p
}

func (l *line) find(p *place) (int, bool) {
	return slices.BinarySearchFunc(l.places, p, (*place).compare)
}

// Wait puts a ticket to sleep after an attempt that got nothing. itemsLeft reports that items are available
// for the tickets ahead of it.
func (l *Queues) Wait(t Ticket, left bool) {
	p := l.places[t]
	if p == nil {
		return
	}
	if p.state == called {
		p.line.called--
	}
	p.state = resting
	p.line.note(left)
	l.callNext(p.line)
}

// Complete removes a ticket whose client got an item. itemsLeft reports that more items are available.
func (l *Queues) Complete(t Ticket, left bool) {
	if p := l.places[t]; p != nil {
		l.remove(p)
		p.line.note(left)
		l.callNext(p.line)
	}
}

// Leave removes a ticket whose client got nothing. If the ticket was woken for an item, the next ticket is
// woken instead.
func (l *Queues) Leave(t Ticket) {
	if p := l.places[t]; p != nil {
		l.drop(p)
		l.callNext(p.line)
	}
}

func (l *Queues) drop(p *place) {
	l.remove(p)
	if p.state == called {
		p.line.stored++
	}
}

// AckWakeup records that a ticket's node has replied to a wakeup. If the ticket is still in the woken state,
// its client is waiting elsewhere or not at all, so the ticket is removed.
func (l *Queues) AckWakeup(c Wakeup) {
	if p := l.places[c.Ticket]; p != nil && p.state == called && p.turn == c.Turn {
		l.Leave(c.Ticket)
	}
}

// RemoveNode removes all tickets of a node from their queues.
func (l *Queues) RemoveNode(node kv.NodeID) {
	left := map[*line]bool{}
	for t, p := range l.places {
		if t.Node == node {
			l.drop(p)
			left[p.line] = true
		}
	}
	for at := range left {
		l.callNext(at)
	}
}

func (l *Queues) remove(p *place) {
	if i, there := p.line.find(p); there {
		p.line.places = slices.Delete(p.line.places, i, i+1)
	}
	if p.state == called {
		p.line.called--
	}
	if len(p.line.places) == 0 {
		l.close(p.line)
	}
	delete(l.places, p.Ticket)
	if v := l.visits[p.Node]; v.tickets > 1 {
		v.tickets--
	} else {
		delete(l.visits, p.Node)
	}
}

func (l *Queues) close(empty *line) {
	at := empty.at
	delete(l.lines, at)
	at.Item = ""
	if rest := slices.DeleteFunc(l.under[at], func(o *line) bool { return o == empty }); len(rest) > 0 {
		l.under[at] = rest
	} else {
		delete(l.under, at)
	}
}

// Visit identifies the current uninterrupted period in which a node has had tickets here. Later periods have
// higher numbers. Visit returns 0 if the node has no tickets.
func (l *Queues) Visit(node kv.NodeID) kv.HLC {
	if v := l.visits[node]; v != nil {
		return v.number
	}
	return 0
}

// Len returns the number of tickets in all queues.
func (l *Queues) Len() int { return len(l.places) }

// ItemStored records that one item was stored under a key, and wakes a waiting ticket.
func (l *Queues) ItemStored(at kv.Key) {
	if to := l.lines[at]; to != nil {
		to.stored++
		l.callNext(to)
	}
}

// LengthChanged records that the collection at a key now has n items, and wakes up to that many tickets.
func (l *Queues) LengthChanged(at kv.Key, n int) {
	if to := l.lines[at]; to != nil {
		to.stored = max(0, n-to.called)
		l.callNext(to)
	}
}

// StreamChanged wakes every plain reader of a stream, and one ticket in the queue of each consumer group. The
// members of a group share the entries, so waking all of them would cost one request per member for a single
// entry.
func (l *Queues) StreamChanged(at kv.Key) {
	for _, to := range l.under[at] {
		if to.stored = 1; to.called == 0 { // two consumers that are woken together could be served out of order
			l.callNext(to)
		}
	}
	if to := l.lines[at]; to != nil {
		to.stored = len(to.places)
		l.callNext(to)
	}
}

// noteItemsLeft makes sure that a ticket will be woken if items are left and no ticket is awake.
func (l *line) note(left bool) {
	if left && l.called == 0 {
		l.stored = max(l.stored, 1)
	}
}

// wakeNext wakes waiting tickets in queue order, one for each item that may be available.
func (l *Queues) callNext(at *line) {
	for _, p := range at.places {
		if at.stored == 0 || at.called == calledAtOnce {
			break
		}
		if p.state != resting {
			continue
		}
		p.state = called
		p.turn++
		at.called++
		at.stored--
		l.calls = append(l.calls, Wakeup{p.Ticket, p.turn})
	}
	at.stored = min(at.stored, len(at.places))
}

// TakeWakeups returns and clears the wakeups that the caller has yet to deliver.
func (l *Queues) TakeWakeups() []Wakeup {
	calls := l.calls
	l.calls = nil
	return calls
}
