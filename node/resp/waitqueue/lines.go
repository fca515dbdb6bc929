// Package waitqueue says who is next among clients that wait for something to be stored under a
// key.
package waitqueue

import (
	"cmp"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// Ticket is a place in the line at one key. The node of the client has given it the number.
type Ticket struct {
	Node   kv.NodeID
	Number uint64
}

// Wakeup tells a ticket's node that the client should look again.
type Wakeup struct {
	Ticket

	Turn uint32 // which call of the ticket this is
}

// Queues are the clients that wait at one node for what it stores, in lines by the keys of which they wait for
// items, each in the order in which they came. A client that looks for itself stays in its line meanwhile, so that
// nothing is stored unseen. The zero Lines is ready. It is not safe for concurrent use.
type Queues struct {
	lines  map[kv.Key]*line
	under  map[kv.Key][]*line // the lines whose keys name an item, by the key without the item
	places map[Ticket]*place
	visits map[kv.NodeID]*visit
	calls  []Wakeup
}

const (
	// MaxTickets bounds how many tickets there are.
	MaxTickets = 1 << 17
	// calledAtOnce bounds how many are called in one line at a time.
	calledAtOnce = 16
)

type line struct {
	at     kv.Key
	places []*place
	called int
	stored int // so many may have been stored for which nobody was called yet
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
	looking state = iota // for itself
	resting
	called
)

// visit is how long a node has had tickets without a break.
type visit struct {
	number  kv.HLC
	tickets int
}

func (p *place) compare(o *place) int {
	return cmp.Or(cmp.Compare(p.since, o.since), cmp.Compare(p.Node, o.Node), cmp.Compare(p.Number, o.Number))
}

// BeginAttempt has a ticket begin to look for something. So many are before it who have a right to what is
// there; none, if it was called. A new ticket gets the place of one that came at since. ok is false if
// there are too many tickets. now is later than at each call before.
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

// Wait has a ticket wait that has found nothing for itself. left says that something is there for
// those ahead of it.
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

// Complete takes a ticket out of its line that has got something. left says that more is there.
func (l *Queues) Complete(t Ticket, left bool) {
	if p := l.places[t]; p != nil {
		l.remove(p)
		p.line.note(left)
		l.callNext(p.line)
	}
}

// Leave takes a ticket out of its line that has got nothing. The item that it was called for goes to the next
// ticket.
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

// AckWakeup is called when the node of a ticket has answered a call. If the ticket has not looked here
// since, it waits somewhere else or not at all.
func (l *Queues) AckWakeup(c Wakeup) {
	if p := l.places[c.Ticket]; p != nil && p.state == called && p.turn == c.Turn {
		l.Leave(c.Ticket)
	}
}

// RemoveNode takes all tickets of a node out of their lines.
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

// Visit returns a number of the present visit of a node: that of a later one is higher. It is 0 if
// the node has no tickets.
func (l *Queues) Visit(node kv.NodeID) kv.HLC {
	if v := l.visits[node]; v != nil {
		return v.number
	}
	return 0
}

// Len returns how many tickets there are.
func (l *Queues) Len() int { return len(l.places) }

// ItemStored is called when an item was stored under a key.
func (l *Queues) ItemStored(at kv.Key) {
	if to := l.lines[at]; to != nil {
		to.stored++
		l.callNext(to)
	}
}

// LengthChanged is called when something has changed under a key that has n items now.
func (l *Queues) LengthChanged(at kv.Key, n int) {
	if to := l.lines[at]; to != nil {
		to.stored = max(0, n-to.called)
		l.callNext(to)
	}
}

// StreamChanged calls every ticket that waits at a stream, and one ticket in the line of each item of its key. Such a line is a
// consumer group: its members share the entries, so calling all would cost a request each for one entry.
func (l *Queues) StreamChanged(at kv.Key) {
	for _, to := range l.under[at] {
		if to.stored = 1; to.called == 0 { // two calls at a time could be served out of order
			l.callNext(to)
		}
	}
	if to := l.lines[at]; to != nil {
		to.stored = len(to.places)
		l.callNext(to)
	}
}

// note sees to it that somebody is called while something is there.
func (l *line) note(left bool) {
	if left && l.called == 0 {
		l.stored = max(l.stored, 1)
	}
}

// callNext calls as many as there may be something for.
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

// TakeWakeups returns the calls that are to be made since it was last asked.
func (l *Queues) TakeWakeups() []Wakeup {
	calls := l.calls
	l.calls = nil
	return calls
}
