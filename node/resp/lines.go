package resp

import (
	"sync"
	"sync/atomic"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/chunklist"
	"github.com/starling-kv/starling/node/resp/waitqueue"
)

// Lines are the clients of all nodes that wait at this one, the home of the keys for which they wait.
// It is safe for concurrent use.
type Lines struct {
	self  kv.NodeID
	clock *kv.Clock
	// call has the node of a ticket call its client. It returns at once, and done is called with the
	// answer.
	call func(t waitqueue.Ticket, done func(error))

	some    atomic.Bool // there are tickets: asked for each record that is stored
	mu      sync.Mutex
	lines   waitqueue.Lines
	calling bool // somebody makes the calls
}

// Stored is called with each record of this node that changes.
func (l *Lines) Stored(key kv.Key, r kv.Record) {
	if !l.some.Load() || key.Kind == 0 || key.Kind != kv.ItemStream && !r.Shows(0) { // the end of a stream unblocks consumers
		return
	}
	at := key
	at.Item = ""
	switch {
	case key.Kind == kv.ItemZSet:
		l.do(func(all *waitqueue.Lines) { all.Stored(at) })
	case key.Item != headName:
	case key.Kind == kv.ItemStream:
		l.do(func(all *waitqueue.Lines) { all.Concerns(at) })
	default:
		l.do(func(all *waitqueue.Lines) { all.Holds(at, lengthOf(r)) })
	}
}

// lengthOf returns how many elements there are under the head of a chain; many, if that must be read
// elsewhere.
func lengthOf(head kv.Record) int {
	v, _ := head.Latest(0)
	if v.Value.External {
		return waitqueue.Most
	}
	return chunklist.Length(v.Value.Inline)
}

// Visited implements the part of a home in [Waits].
func (l *Lines) Visited(from kv.NodeID, visit kv.HLC, gone []uint64) (known bool) {
	l.do(func(all *waitqueue.Lines) {
		for _, number := range gone {
			all.Leave(waitqueue.Ticket{Node: from, Number: number})
		}
		known = all.Visit(from) == visit
	})
	return known
}

// Len returns how many clients wait at this node, each as often as it has named keys.
func (l *Lines) Len() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.lines.Len()
}

// do changes the lines, and has those called whose turn that makes it.
func (l *Lines) do(change func(*waitqueue.Lines)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	change(&l.lines)
	l.some.Store(l.lines.Len() > 0)
	if l.calling {
		return
	}
	l.calling = true
	for calls := l.lines.Calls(); len(calls) > 0; calls = l.lines.Calls() {
		l.mu.Unlock()
		for _, c := range calls {
			l.call(c.Ticket, func(err error) { l.answered(c, err) })
		}
		l.mu.Lock()
	}
	l.calling = false
}

// answered ends a call. A node that cannot be called finds out that its clients wait here no more.
func (l *Lines) answered(c waitqueue.Call, err error) {
	l.do(func(all *waitqueue.Lines) {
		if err != nil {
			all.Forget(c.Node)
		} else {
			all.Answered(c)
		}
	})
}

// enter has a client begin to look for something: see [waiting.Lines.Look].
func (l *Lines) enter(who *claim, at kv.Key) (before int, ok bool) {
	now := l.clock.Stamp()
	if who.since == 0 {
		who.since = now
	}
	l.do(func(all *waitqueue.Lines) { before, ok = all.Look(who.Ticket, at, who.since, now) })
	return before, ok
}

// rest has a client wait, and returns what its node is answered.
func (l *Lines) rest(who claim, at kv.Key, o outcome) []byte {
	s := stand{home: l.self, since: who.since, last: o.last}
	now := l.clock.Stamp()
	l.do(func(all *waitqueue.Lines) {
		all.Look(who.Ticket, at, who.since, now) // its node may have been forgotten meanwhile
		all.Rest(who.Ticket, o.left)
		s.visit = all.Visit(who.Node)
	})
	return s.encode()
}
