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

// Wakeup tells the node of a blocked client that the client should retry its command.
type Wakeup struct {
	Ticket

	Seq uint32 // sequence number among the wakeups sent for this ticket; the first is 1
}

// Queues holds the wait queues for the keys that one node serves. The zero value is ready to use. It is not
// safe for concurrent use.
type Queues struct {
	byKey       map[kv.Key]*queue
	groupQueues map[kv.Key][]*queue // the wait queues of a stream's consumer groups, indexed by the stream's key
	waiters     map[Ticket]*waiter
	visits      map[kv.NodeID]*visit
	wakeups     []Wakeup
}

const (
	// MaxTickets limits the total number of tickets (places of blocked clients) in all queues.
	MaxTickets = 1 << 17
	// maxWoken limits the number of blocked clients in one queue that are woken at the same time.
	maxWoken = 16
)

type queue struct {
	key     kv.Key
	waiters []*waiter
	woken   int
	// available is how many more clients may be woken. It is an upper bound on the elements under the key,
	// minus those for which a client has already been woken.
	available int
}

type waiter struct {
	Ticket

	queue   *queue
	since   kv.HLC
	wakeSeq uint32
	state   state
}

type state uint8

const (
	stateAttempting state = iota // the client is trying a blocking command, such as BLPOP, and has not been woken
	stateWaiting
	stateWoken
)

// visit tracks one node's clients in the wait queues. It begins when the first client joins a queue, and ends
// when the last one leaves.
type visit struct {
	number  kv.HLC
	tickets int
}

func (p *waiter) compare(o *waiter) int {
	return cmp.Or(cmp.Compare(p.since, o.since), cmp.Compare(p.Node, o.Node), cmp.Compare(p.Number, o.Number))
}

// BeginAttempt records that a blocked client is about to try its command, and queues the client if it is new.
// since is the time at which the client began to wait, and determines its place in the queue. now is the
// current time, and must increase with every call.
//
// ahead is the number of earlier clients, which must be served first. It is 0 for a client that has been
// woken. ok is false if the queues are full.
func (l *Queues) BeginAttempt(t Ticket, at kv.Key, since, now kv.HLC) (ahead int, ok bool) {
	p := l.waiters[t]
	if p == nil {
		if len(l.waiters) >= MaxTickets {
			return 0, false
		}
		p = l.addWaiter(t, at, since, now)
	}
	if p.state == stateWoken {
		return 0, true
	}
	p.state = stateAttempting
	ahead, _ = p.queue.indexOf(p)
	return ahead, true
}

func (l *Queues) addWaiter(t Ticket, at kv.Key, since, now kv.HLC) *waiter {
	if l.waiters == nil {
		l.byKey, l.waiters, l.visits = map[kv.Key]*queue{}, map[Ticket]*waiter{}, map[kv.NodeID]*visit{}
		l.groupQueues = map[kv.Key][]*queue{}
	}
	q := l.byKey[at]
	if q == nil {
		q = &queue{key: at}
		l.byKey[at] = q
		if at.Item != "" {
			at.Item = ""
			l.groupQueues[at] = append(l.groupQueues[at], q)
		}
	}
	p := &waiter{Ticket: t, queue: q, since: since}
	i, _ := q.indexOf(p)
	q.waiters = slices.Insert(q.waiters, i, p)
	l.waiters[t] = p
	if l.visits[t.Node] == nil {
		l.visits[t.Node] = &visit{number: now}
	}
	l.visits[t.Node].tickets++
	return p
}

func (l *queue) indexOf(p *waiter) (int, bool) {
	return slices.BinarySearchFunc(l.waiters, p, (*waiter).compare)
}

// Wait puts a blocked client back to sleep after its command found nothing to take. Set itemsLeft if the key
// has items that were left for clients earlier in the queue. Wait then makes sure that a client is woken to
// take them.
func (l *Queues) Wait(t Ticket, itemsLeft bool) {
	p := l.waiters[t]
	if p == nil {
		return
	}
	if p.state == stateWoken {
		p.queue.woken--
	}
	p.state = stateWaiting
	p.queue.noteItemsLeft(itemsLeft)
	l.wakeNext(p.queue)
}

// Complete removes a client from its wait queue after the client has received an item. itemsLeft reports that
// more items are available.
func (l *Queues) Complete(t Ticket, itemsLeft bool) {
	if p := l.waiters[t]; p != nil {
		l.removeWaiter(p)
		p.queue.noteItemsLeft(itemsLeft)
		l.wakeNext(p.queue)
	}
}

// Leave removes a client that got nothing from its wait queue. If the client was woken for an item, the next
// client in the queue is woken instead.
func (l *Queues) Leave(t Ticket) {
	if p := l.waiters[t]; p != nil {
		l.removeUnserved(p)
		l.wakeNext(p.queue)
	}
}

func (l *Queues) removeUnserved(p *waiter) {
	l.removeWaiter(p)
	if p.state == stateWoken {
		p.queue.available++
	}
}

// AckWakeup handles a node's reply to a wakeup for one of its clients. The node replies only after the client
// has retried its command, or if the client has stopped waiting. If the client is still marked as woken, it
// has not retried, so AckWakeup removes it from the queue.
func (l *Queues) AckWakeup(c Wakeup) {
	if p := l.waiters[c.Ticket]; p != nil && p.state == stateWoken && p.wakeSeq == c.Seq {
		l.Leave(c.Ticket)
	}
}

// RemoveNode removes all blocked clients of a node from their queues.
func (l *Queues) RemoveNode(node kv.NodeID) {
	affected := map[*queue]bool{}
	for t, p := range l.waiters {
		if t.Node == node {
			l.removeUnserved(p)
			affected[p.queue] = true
		}
	}
	for q := range affected {
		l.wakeNext(q)
	}
}

func (l *Queues) removeWaiter(p *waiter) {
	if i, found := p.queue.indexOf(p); found {
		p.queue.waiters = slices.Delete(p.queue.waiters, i, i+1)
	}
	if p.state == stateWoken {
		p.queue.woken--
	}
	if len(p.queue.waiters) == 0 {
		l.removeQueue(p.queue)
	}
	delete(l.waiters, p.Ticket)
	if v := l.visits[p.Node]; v.tickets > 1 {
		v.tickets--
	} else {
		delete(l.visits, p.Node)
	}
	if len(l.waiters) == 0 { // a map keeps the memory of its largest size
		*l = Queues{wakeups: l.wakeups}
	}
}

func (l *Queues) removeQueue(empty *queue) {
	at := empty.key
	delete(l.byKey, at)
	at.Item = ""
	if rest := slices.DeleteFunc(l.groupQueues[at], func(o *queue) bool { return o == empty }); len(rest) > 0 {
		l.groupQueues[at] = rest
	} else {
		delete(l.groupQueues, at)
	}
}

// Visit returns the time since which the node has had at least one blocked client queued without a break, or
// 0 if it has none queued. The node can compare this time with an earlier result, to detect that its clients
// were dropped from the queues. Each new period has a later time.
func (l *Queues) Visit(node kv.NodeID) kv.HLC {
	if v := l.visits[node]; v != nil {
		return v.number
	}
	return 0
}

// Len returns the number of tickets (places of blocked clients) in all queues.
func (l *Queues) Len() int { return len(l.waiters) }

// ItemStored records that one item was stored under a key, and wakes a client that waits for it.
func (l *Queues) ItemStored(at kv.Key) {
	if q := l.byKey[at]; q != nil {
		q.available++
		l.wakeNext(q)
	}
}

// LengthChanged records that the collection at a key now has n items. It wakes at most n blocked clients.
func (l *Queues) LengthChanged(at kv.Key, n int) {
	if q := l.byKey[at]; q != nil {
		q.available = max(0, n-q.woken)
		l.wakeNext(q)
	}
}

// StreamChanged wakes every XREAD client of a stream, and one client in the queue of each consumer group. The
// members of a group share the entries, so waking all of them would cost one request per member for a single
// entry.
func (l *Queues) StreamChanged(at kv.Key) {
	for _, q := range l.groupQueues[at] {
		if q.available = 1; q.woken == 0 { // wake one consumer at a time, or they could be served out of order
			l.wakeNext(q)
		}
	}
	if q := l.byKey[at]; q != nil {
		q.available = len(q.waiters)
		l.wakeNext(q)
	}
}

// noteItemsLeft keeps clients from sleeping while the key still has items. If itemsLeft is set and no woken
// client is about to take an item, it lets wakeNext wake at least one client.
func (l *queue) noteItemsLeft(itemsLeft bool) {
	if itemsLeft && l.woken == 0 {
		l.available = max(l.available, 1)
	}
}

// wakeNext wakes blocked clients in queue order, one for each item that may be available.
func (l *Queues) wakeNext(q *queue) {
	for _, p := range q.waiters {
		if q.available == 0 || q.woken == maxWoken {
			break
		}
		if p.state != stateWaiting {
			continue
		}
		p.state = stateWoken
		p.wakeSeq++
		q.woken++
		q.available--
		l.wakeups = append(l.wakeups, Wakeup{p.Ticket, p.wakeSeq})
	}
	q.available = min(q.available, len(q.waiters))
}

// TakeWakeups returns and clears the wakeups that the caller has yet to deliver.
func (l *Queues) TakeWakeups() []Wakeup {
	wakeups := l.wakeups
	l.wakeups = nil
	return wakeups
}
