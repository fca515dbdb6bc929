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
	Self  kv.NodeID
	Clock *kv.Clock
	// Wake has the node of a ticket call its client. It returns at once, and done is called with the
	// answer.
	Wake func(t waitqueue.Ticket, done func(error))

	nonEmpty atomic.Bool // there are tickets: asked for each record that is stored
	mu       sync.Mutex
	queues   waitqueue.Lines
	waking   bool // somebody makes the calls
}

// Stored is called with each record of this node that changes.
func (l *Lines) Stored(key kv.Key, r kv.Record) {
	if !l.nonEmpty.Load() || key.Kind == 0 || key.Kind != kv.ItemStream && !r.Shows(0) { // the end of a stream unblocks consumers
		return
	}
	at := key
	at.Item = ""
	switch {
	case key.Kind == kv.ItemZSet:
		l.updateAndWake(func(all *waitqueue.Lines) { all.Stored(at) })
	case key.Item != HeadName:
	case key.Kind == kv.ItemStream:
		l.updateAndWake(func(all *waitqueue.Lines) { all.Concerns(at) })
	default:
		l.updateAndWake(func(all *waitqueue.Lines) { all.Holds(at, listLength(r)) })
	}
}

// listLength returns how many elements there are under the head of a chain; many, if that must be read
// elsewhere.
func listLength(head kv.Record) int {
	v, _ := head.Latest(0)
	if v.Value.External {
		return waitqueue.Most
	}
	return chunklist.Length(v.Value.Inline)
}

// Visited implements the part of a home in [Waits].
func (l *Lines) Visited(from kv.NodeID, visit kv.HLC, gone []uint64) (known bool) {
	l.updateAndWake(func(all *waitqueue.Lines) {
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
	return l.queues.Len()
}

// updateAndWake changes the lines, and has those called whose turn that makes it.
func (l *Lines) updateAndWake(change func(*waitqueue.Lines)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	change(&l.queues)
	l.nonEmpty.Store(l.queues.Len() > 0)
	if l.waking {
		return
	}
	l.waking = true
	for calls := l.queues.Calls(); len(calls) > 0; calls = l.queues.Calls() {
		l.mu.Unlock()
		for _, c := range calls {
			l.Wake(c.Ticket, func(err error) { l.finishWake(c, err) })
		}
		l.mu.Lock()
	}
	l.waking = false
}

// finishWake ends a call. A node that cannot be called finds out that its clients wait here no more.
func (l *Lines) finishWake(c waitqueue.Call, err error) {
	l.updateAndWake(func(all *waitqueue.Lines) {
		if err != nil {
			all.Forget(c.Node)
		} else {
			all.Answered(c)
		}
	})
}

// beginAttempt has a client begin to look for something: see [waiting.Lines.Look].
func (l *Lines) beginAttempt(who *Claim, at kv.Key) (before int, ok bool) {
	now := l.Clock.Stamp()
	if who.Since == 0 {
		who.Since = now
	}
	l.updateAndWake(func(all *waitqueue.Lines) { before, ok = all.Look(who.Ticket, at, who.Since, now) })
	return before, ok
}

// parkClient has a client wait, and returns what its node is answered.
func (l *Lines) parkClient(who Claim, at kv.Key, o attemptResult) []byte {
	s := WaitStatus{Home: l.Self, Since: who.Since, LastID: o.lastID}
	now := l.Clock.Stamp()
	l.updateAndWake(func(all *waitqueue.Lines) {
		all.Look(who.Ticket, at, who.Since, now) // its node may have been forgotten meanwhile
		all.Rest(who.Ticket, o.itemsLeft)
		s.Visit = all.Visit(who.Node)
	})
	return s.encode()
}
