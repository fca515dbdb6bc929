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

// Waits tracks blocked clients. It holds this node's own clients, wherever they are queued, and embeds the
// queues of the keys whose home is this node. It is safe for concurrent use.
type Waits struct {
	executor.Lines

	homes    Homes
	attempts keyLimiter

	mu         sync.Mutex
	retained   map[*waiter]time.Time // timed-out commands that keep their entries, with the time of the timeout
	lastTicket uint64                // last ticket number that was assigned
	entries    map[uint64]*waitEntry
	// visits holds the latest visit number from each home. A home assigns a higher number after it has
	// forgotten this node's tickets.
	visits     map[kv.NodeID]kv.HLC
	abandoned  map[kv.NodeID][]uint64 // tickets that were given up and not yet reported, by home
	changed    chan struct{}          // signals that abandoned has grown
	monitoring bool                   // monitorHomes is running
}

// Homes connects the nodes of blocked clients with the homes of their keys.
type Homes interface {
	// Wake asks a node to let a blocked client try its command again. It does not block. It calls done after
	// the client's attempt, or with an error if the outcome is unknown.
	Call(to kv.NodeID, ticket uint64, done func(error))
	// Heartbeat sends abandoned tickets to a home, and reports whether the home still knows this node's other
	// tickets under the given visit number.
	Visit(ctx context.Context, to kv.NodeID, visit kv.HLC, gone []uint64) (known bool, err error)
	// HomeOf returns the home of a key as far as this node knows. Its result can change only when the result
	// of Reached changes.
	HomeOf(key kv.Key) kv.NodeID
	Reached() uint64
}

// NewWaits returns a Waits without clients. [Waits.Connect] must be called before any client blocks.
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

// Connect sets how other nodes are reached.
func (w *Waits) Connect(h Homes) { w.homes = h }

// waitEntry is the state of one blocked client of this node for one of its keys.
type waitEntry struct {
	executor.WaitStatus
	keyCommand

	ticket       uint64
	waiter       *waiter
	served       bool      // an attempt on this key has produced a reply
	due          bool      // the client must make another attempt on this key
	lastAttempt  time.Time // time of the last attempt that left the client queued
	expectedHome kv.NodeID // the key's home at the start of the last attempt
}

// waiter is one blocking command of a client. All fields are guarded by Waits.mu.
type waiter struct {
	client    *client
	entries   []*waitEntry // one entry per key, in the order of the command's keys
	kind      kv.ItemKind
	replies   partialReplies // replies from the keys that had data
	onAttempt []func()       // callbacks that acknowledge wake-ups after the next attempt
	unblocked error          // set by CLIENT UNBLOCK to the error that ends the wait
	retained  bool           // the command has timed out but keeps its entries; see endWait
}

// beginWait registers a blocking command. Every key is due for an attempt, except for those where the client
// has retained its entry.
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

// retainedEntries returns the entries that a client still has from its previous command, by key. See endWait.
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

// releaseEntries gives up a waiter's entries, except for those that a later command has taken over.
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

// endWait ends a blocking command. After a timeout the client retains its entries briefly, because most
// clients repeat the command and then need not join the queues again. Otherwise the homes are notified soon,
// except for a home that served the client.
func (w *Waits) endWait(one *waiter, late bool) {
	runCallbacks(w.retainOrRelease(one, late))
}

// retainOrRelease is the part of endWait that holds the lock. It returns the callbacks of unacknowledged
// wake-ups.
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

// abandonEntry arranges for the entry's home to be told that the client has stopped waiting there.
func (w *Waits) abandonEntry(p *waitEntry) {
	if p.Home != 0 {
		w.abandoned[p.Home] = append(w.abandoned[p.Home], p.ticket)
		notify.Set(w.changed)
	}
}

// runCallbacks calls each of the functions.
func runCallbacks(looked []func()) {
	for _, done := range looked {
		done()
	}
}

// Called handles a wake-up from a home. It calls done after the client's next attempt, or immediately if the
// client is not waiting.
func (w *Waits) Called(ticket uint64, done func()) {
	w.mu.Lock()
	p := w.entries[ticket]
	waits := p != nil && !p.waiter.retained
	if waits {
		p.waiter.onAttempt = append(p.waiter.onAttempt, done)
		p.markDue()
	}
	if !waits { // the home drops a ticket whose wake-up leads to no attempt
		delete(w.entries, ticket)
	}
	w.mu.Unlock()
	if !waits {
		done()
	}
}

// markDue schedules an attempt on the entry's key and wakes the client.
func (p *waitEntry) markDue() {
	p.due = true
	if !p.waiter.retained {
		p.waiter.client.interruptRead()
	}
}

// takeDueEntries returns the entries that are due for an attempt, and the callbacks to run after the
// attempts.
func (w *Waits) takeDueEntries(one *waiter) (places []*waitEntry, looked []func(), unblocked error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, p := range one.entries {
		if !p.due {
			continue
		}
		p.due, p.expectedHome, places = false, w.homes.HomeOf(p.key), append(places, p)
		// The home has changed. Use a new ticket, because the old home may learn late that the old one was
		// abandoned.
		if p.Home != 0 && p.Home != p.expectedHome {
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

// markDueAgain makes entries due again after an attempt has failed.
func (w *Waits) markDueAgain(places []*waitEntry) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, p := range places {
		p.due = true
	}
}

// isDue reports whether the client has an attempt to make or was unblocked.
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

// procedureArgs returns the procedure that makes one attempt for an entry.
func (w *Waits) procedureArgs(p *waitEntry) [][]byte {
	who := executor.Claim{Ticket: waitqueue.Ticket{Node: w.Self, Number: p.ticket}, Since: p.Since}
	return append([][]byte{[]byte(executor.ProcWait), who.Encode()}, p.args...)
}

// unblockClient ends a client's blocking command with the given error, and reports whether the client was
// blocked.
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

// countBlocked returns the number of blocked clients of this node.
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

// isBlocked reports whether a client is blocked and is queued for all of its keys.
func (w *Waits) isBlocked(c *client) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return c.waiter != nil && !c.waiter.retained && !slices.ContainsFunc(c.waiter.entries, func(p *waitEntry) bool { return p.Home == 0 })
}

// recordStatus records where an attempt has queued a client, and starts monitorHomes if necessary.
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

// retryStaleEntries schedules a new attempt for the entries that a home has queued under a visit number lower
// than the given one. The home has forgotten those entries. The caller must hold w.mu.
func (w *Waits) retryStaleEntries(home kv.NodeID, visit kv.HLC) {
	for _, p := range w.entries {
		if p.Home == home && p.Visit < visit {
			p.markDue()
		}
	}
}

const (
	// homeCheckInterval is how often the node checks whether the homes of keys may have changed. The check
	// sends no message.
	homeCheckInterval = 250 * time.Millisecond
	// heartbeatInterval is how often the node asks each home whether it still has this node's clients queued.
	// heartbeatTimeout limits that request.
	heartbeatInterval = 3 * time.Second
	heartbeatTimeout  = 2 * time.Second
	// retainPeriod is how long a client keeps its queue entries after its blocking command has timed out.
	retainPeriod = 500 * time.Millisecond
	// maxEntryAge is the time since the last attempt after which a retained entry is not reused, because the
	// key's type may have changed.
	maxEntryAge = 10 * time.Second
)

// monitorHomes sends heartbeats to the homes at which clients are queued, and reacts when a key's home
// changes. It returns when no client is blocked.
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

// heartbeat is a message to a home: the visit number that this node expects there, and the tickets that it
// has abandoned.
type heartbeat struct {
	visit kv.HLC
	gone  []uint64
}

// collectHeartbeats returns the heartbeats for homes with abandoned tickets, or for all homes if periodic is
// true. It sets done if monitoring must stop, because no client is blocked or the node is stopping.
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

// followMovedHomes schedules a new attempt for each entry whose key has a different home than at the last
// attempt.
func (w *Waits) followMovedHomes() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, p := range w.entries {
		if !p.due && w.homes.HomeOf(p.key) != p.expectedHome {
			p.markDue()
		}
	}
}

// releaseRetained gives up the retained entries of clients that have not repeated their command in time.
func (w *Waits) releaseRetained() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for one, since := range w.retained {
		if time.Since(since) > retainPeriod {
			w.releaseEntries(one)
		}
	}
}
