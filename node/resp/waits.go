package resp

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/executor"
	"github.com/starling-kv/starling/node/resp/waitqueue"
)

// Waits has the clients that wait until something is stored: those of this node, and [Lines] of those
// who wait at this one. It is safe for concurrent use.
type Waits struct {
	executor.Lines

	homes    Homes
	attempts keyLimiter

	mu         sync.Mutex
	retained   map[*waiter]time.Time // since when
	lastTicket uint64                // the number that was given last
	entries    map[uint64]*waitEntry
	visits     map[kv.NodeID]kv.HLC   // the latest, by the homes that are visited
	abandoned  map[kv.NodeID][]uint64 // places that were left of which the home does not know yet
	changed    chan struct{}          // gone was
	monitoring bool                   // a goroutine looks after the homes
}

// Homes reaches the homes of keys, and the nodes whose clients wait there.
type Homes interface {
	// Call has a client of a node look again. It returns at once; done is called once the client has
	// looked, or with the reason why that is not known.
	Call(to kv.NodeID, ticket uint64, done func(error))
	// Visit tells a node which places there were left, and reports whether a visit still lasts.
	Visit(ctx context.Context, to kv.NodeID, visit kv.HLC, gone []uint64) (known bool, err error)
	// HomeOf returns the node that decides about a key, as far as this one knows. It can be another one
	// only if Reached returns another number.
	HomeOf(key kv.Key) kv.NodeID
	Reached() uint64
}

// NewWaits returns what has no clients yet. [Waits.Connect] comes before anybody waits.
func NewWaits(self kv.NodeID, clock *kv.Clock) *Waits {
	w := &Waits{
		Lines: executor.Lines{Self: self, Clock: clock}, lastTicket: uint64(clock.Now()), entries: map[uint64]*waitEntry{},
		visits: map[kv.NodeID]kv.HLC{}, abandoned: map[kv.NodeID][]uint64{}, retained: map[*waiter]time.Time{},
		changed: make(chan struct{}, 1),
	}
	w.Wake = func(t waitqueue.Ticket, done func(error)) {
		if t.Node == self {
			w.Called(t.Number, func() { done(nil) })
			return
		}
		w.homes.Call(t.Node, t.Number, done)
	}
	return w
}

// Connect says how other nodes are reached.
func (w *Waits) Connect(h Homes) { w.homes = h }

// waitEntry is where a client of this node waits for something under one key.
type waitEntry struct {
	executor.WaitStatus
	keyCommand

	ticket       uint64
	waiter       *waiter
	served       bool      // it got something there
	due          bool      // the client is to look there
	lastAttempt  time.Time // when it last has
	expectedHome kv.NodeID // who was the home of the key when it last did
}

// waiter is a command of a client that waits. All of it is guarded by the mu of [Waits].
type waiter struct {
	client    *client
	entries   []*waitEntry // by the order of the keys
	kind      kv.ItemKind
	replies   partialReplies // what it got
	onAttempt []func()       // are called when the client has looked where it is due
	unblocked error          // why it waits no more, by CLIENT UNBLOCK
	retained  bool           // its time is up: see [Waits.endWait]
}

// beginWait has a client wait at keys. It is due at all of them, but for those where it has kept its place.
func (w *Waits) beginWait(c *client, kind kv.ItemKind, parts []keyCommand) *waiter {
	w.mu.Lock()
	defer w.mu.Unlock()
	one := &waiter{client: c, kind: kind}
	kept := w.retainedEntries(c.waiter, kind)
	for _, of := range parts {
		p := kept[of.key]
		if p == nil {
			w.lastTicket++
			p = &waitEntry{ticket: w.lastTicket, due: true}
		}
		p.keyCommand, p.waiter = of, one
		one.entries, w.entries[p.ticket] = append(one.entries, p), p
	}
	w.releaseEntries(c.waiter)
	c.waiter = one
	return one
}

// retainedEntries returns, by key, the places that a client still has from its previous command. See [Waits.endWait].
func (w *Waits) retainedEntries(previous *waiter, kind kv.ItemKind) map[kv.Key]*waitEntry {
	if previous == nil || previous.kind != kind {
		return nil
	}
	kept := make(map[kv.Key]*waitEntry, len(previous.entries))
	for _, p := range previous.entries {
		if w.entries[p.ticket] == p && time.Since(p.lastAttempt) < maxEntryAge {
			kept[p.key] = p
		}
	}
	return kept
}

// releaseEntries gives up the places that a client has kept and not taken again.
func (w *Waits) releaseEntries(one *waiter) {
	if one == nil {
		return
	}
	delete(w.retained, one)
	for _, p := range one.entries {
		if p.waiter == one && w.entries[p.ticket] == p {
			delete(w.entries, p.ticket)
			w.abandonEntry(p)
		}
	}
	one.client.waiter = nil
}

// endWait has a client wait no more. If its time is up, it keeps its places for a moment: most such clients
// ask for the same again, and need not join the lines then. Else these are told soon, but for one that has
// served it.
func (w *Waits) endWait(one *waiter, late bool) {
	runCallbacks(w.retainOrRelease(one, late))
}

func (w *Waits) retainOrRelease(one *waiter, late bool) (looked []func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if late && one.kind != kv.ItemStream && !slices.ContainsFunc(one.entries, func(p *waitEntry) bool { return p.due || p.Home == 0 }) {
		one.retained, w.retained[one] = true, time.Now()
		return nil
	}
	for _, p := range one.entries {
		if p.served && p.Home == p.expectedHome {
			delete(w.entries, p.ticket)
		}
	}
	w.releaseEntries(one)
	return one.onAttempt
}

// abandonEntry has the home of a place told that nobody waits there any more.
func (w *Waits) abandonEntry(p *waitEntry) {
	if p.Home != 0 {
		w.abandoned[p.Home] = append(w.abandoned[p.Home], p.ticket)
		notify.Set(w.changed)
	}
}

// runCallbacks tells who has called a client that it has looked.
func runCallbacks(looked []func()) {
	for _, done := range looked {
		done()
	}
}

// Called implements the part of a client's node.
func (w *Waits) Called(ticket uint64, done func()) {
	w.mu.Lock()
	p := w.entries[ticket]
	waits := p != nil && !p.waiter.retained
	if waits {
		p.waiter.onAttempt = append(p.waiter.onAttempt, done)
		p.markDue()
	}
	if !waits { // the home forgets the ticket then
		delete(w.entries, ticket)
	}
	w.mu.Unlock()
	if !waits {
		done()
	}
}

// markDue has the client look at a place.
func (p *waitEntry) markDue() {
	p.due = true
	if !p.waiter.retained {
		p.waiter.client.interruptRead()
	}
}

// takeDueEntries returns where a client is to look, and who wants to know when it has.
func (w *Waits) takeDueEntries(one *waiter) (places []*waitEntry, looked []func(), unblocked error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, p := range one.entries {
		if !p.due {
			continue
		}
		p.due, p.expectedHome, places = false, w.homes.HomeOf(p.key), append(places, p)
		if p.Home != 0 && p.Home != p.expectedHome { // the number is used up: that home may hear late that it is left
			delete(w.entries, p.ticket)
			w.abandonEntry(p)
			w.lastTicket++
			p.ticket, p.Home = w.lastTicket, 0
			w.entries[p.ticket] = p
		}
	}
	looked, one.onAttempt = one.onAttempt, nil
	return places, looked, one.unblocked
}

// markDueAgain has places be due once more.
func (w *Waits) markDueAgain(places []*waitEntry) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, p := range places {
		p.due = true
	}
}

// isDue reports whether a client is to look anywhere, or waits no more.
func (w *Waits) isDue(one *waiter) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return one.unblocked != nil || slices.ContainsFunc(one.entries, func(p *waitEntry) bool { return p.due })
}

// isUnblocked reports whether CLIENT UNBLOCK has ended the wait.
func (w *Waits) isUnblocked(one *waiter) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return one.unblocked != nil
}

// procedureArgs are the program by which a client looks at a place.
func (w *Waits) procedureArgs(p *waitEntry) [][]byte {
	who := executor.Claim{Ticket: waitqueue.Ticket{Node: w.Self, Number: p.ticket}, Since: p.Since}
	return append([][]byte{[]byte(executor.ProcWait), who.Encode()}, p.args...)
}

// unblockClient has a client wait no more, and reports whether it did.
func (w *Waits) unblockClient(c *client, why error) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if c.waiter == nil || c.waiter.retained || c.waiter.unblocked != nil {
		return false
	}
	c.waiter.unblocked = why
	c.interruptRead()
	return true
}

// countBlocked returns how many clients of this node wait.
func (w *Waits) countBlocked() (n int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, p := range w.entries {
		if p == p.waiter.entries[0] && !p.waiter.retained {
			n++
		}
	}
	return n
}

// isBlocked reports whether a client waits, at all the keys that it has named.
func (w *Waits) isBlocked(c *client) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return c.waiter != nil && !c.waiter.retained && !slices.ContainsFunc(c.waiter.entries, func(p *waitEntry) bool { return p.Home == 0 })
}

// recordStatus notes where a client waits since it has looked.
func (w *Waits) recordStatus(p *waitEntry, at executor.WaitStatus) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.monitoring {
		w.monitoring = true
		s := p.waiter.client.server
		s.workers.Do(func() { w.monitorHomes(s.base) })
	}
	p.WaitStatus, p.lastAttempt = at, time.Now()
	if at.LastID != "" {
		p.args[len(p.args)-1] = []byte(at.LastID)
	}
	switch latest := w.visits[at.Home]; {
	case at.Visit > latest:
		w.visits[at.Home] = at.Visit
		w.retryStaleEntries(at.Home, at.Visit)
	case at.Visit < latest:
		p.markDue()
	}
}

// This file looks after the homes where clients of this node wait.

// retryStaleEntries has the clients look again that wait at a home since before a visit.
func (w *Waits) retryStaleEntries(home kv.NodeID, visit kv.HLC) {
	for _, p := range w.entries {
		if p.Home == home && p.Visit < visit {
			p.markDue()
		}
	}
}

const (
	// homeCheckInterval is how often the node looks whether the homes may be others. The check sends no message.
	homeCheckInterval = 250 * time.Millisecond
	// heartbeatInterval is how often a home is asked whether it knows those who wait there, and heartbeatTimeout
	// bounds the question.
	heartbeatInterval = 3 * time.Second
	heartbeatTimeout  = 2 * time.Second
	// retainPeriod is how long a client keeps its places that has waited for as long as it wanted.
	retainPeriod = 500 * time.Millisecond
	// maxEntryAge is after how long it looks again all the same: the key may hold another kind by now.
	maxEntryAge = 10 * time.Second
)

// monitorHomes looks after the homes where clients wait, until none does.
func (w *Waits) monitorHomes(ctx context.Context) {
	timer := time.NewTicker(homeCheckInterval)
	defer timer.Stop()
	reached, asked := uint64(0), time.Now()
	for {
		asks := false
		select {
		case <-w.changed:
		case <-timer.C:
			w.releaseRetained()
			if now := w.homes.Reached(); now != reached {
				reached = now
				w.followMovedHomes()
			}
			if asks = time.Since(asked) >= heartbeatInterval; !asks {
				continue
			}
			asked = time.Now()
		case <-ctx.Done():
		}
		all, over := w.collectHeartbeats(asks, ctx.Err() != nil)
		if over {
			return
		}
		var open sync.WaitGroup
		for to, r := range all {
			open.Go(func() { w.sendHeartbeat(ctx, to, r) })
		}
		open.Wait()
	}
}

// heartbeat is what a home is told and asked.
type heartbeat struct {
	visit kv.HLC
	gone  []uint64
}

// collectHeartbeats returns what the homes are to be told, and asked if it is time. over says that nobody waits,
// or that the node ends.
func (w *Waits) collectHeartbeats(asks, ends bool) (all map[kv.NodeID]heartbeat, over bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if ends || asks && len(w.entries) == 0 && len(w.abandoned) == 0 {
		w.monitoring = false
		clear(w.abandoned)
		clear(w.visits)
		return nil, true
	}
	all = map[kv.NodeID]heartbeat{}
	for home, gone := range w.abandoned {
		all[home] = heartbeat{gone: gone, visit: w.visits[home]}
	}
	clear(w.abandoned)
	if asks {
		for home, visit := range w.visits {
			all[home] = heartbeat{visit: visit, gone: all[home].gone}
		}
	}
	return all, false
}

func (w *Waits) sendHeartbeat(ctx context.Context, home kv.NodeID, r heartbeat) {
	ctx, cancel := context.WithTimeout(ctx, heartbeatTimeout)
	defer cancel()
	ask := w.homes.Visit
	if home == w.Self {
		ask = func(context.Context, kv.NodeID, kv.HLC, []uint64) (bool, error) {
			return w.Visited(home, r.visit, r.gone), nil
		}
	}
	if known, err := ask(ctx, home, r.visit, r.gone); known && err == nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.visits[home] == r.visit {
		delete(w.visits, home)
	}
	w.retryStaleEntries(home, r.visit+1)
}

// followMovedHomes has the clients look again whose keys have another home.
func (w *Waits) followMovedHomes() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, p := range w.entries {
		if !p.due && w.homes.HomeOf(p.key) != p.expectedHome {
			p.markDue()
		}
	}
}

// releaseRetained gives up the places of clients that do not ask again.
func (w *Waits) releaseRetained() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for one, since := range w.retained {
		if time.Since(since) > retainPeriod {
			w.releaseEntries(one)
		}
	}
}
