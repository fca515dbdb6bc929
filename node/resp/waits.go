package resp

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/waitqueue"
)

// Waits has the clients that wait until something is stored: those of this node, and [Lines] of those
// who wait at this one. It is safe for concurrent use.
type Waits struct {
	Lines

	homes Homes
	looks turns

	mu      sync.Mutex
	pausing map[*waiter]time.Time // since when
	last    uint64                // the number that was given last
	places  map[uint64]*place
	visits  map[kv.NodeID]kv.HLC   // the latest, by the homes that are visited
	gone    map[kv.NodeID][]uint64 // places that were left of which the home does not know yet
	changed chan struct{}          // gone was
	watched bool                   // a goroutine looks after the homes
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
		Lines: Lines{self: self, clock: clock}, last: uint64(clock.Now()), places: map[uint64]*place{},
		visits: map[kv.NodeID]kv.HLC{}, gone: map[kv.NodeID][]uint64{}, pausing: map[*waiter]time.Time{},
		changed: make(chan struct{}, 1),
	}
	w.call = func(t waitqueue.Ticket, done func(error)) {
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

// place is where a client of this node waits for something under one key.
type place struct {
	stand
	part

	number uint64
	waiter *waiter
	served bool      // it got something there
	due    bool      // the client is to look there
	asked  time.Time // when it last has
	toward kv.NodeID // who was the home of the key when it last did
}

// waiter is a command of a client that waits. All of it is guarded by the mu of [Waits].
type waiter struct {
	client    *client
	places    []*place // by the order of the keys
	kind      kv.ItemKind
	got       answers  // what it got
	looked    []func() // are called when the client has looked where it is due
	unblocked error    // why it waits no more, by CLIENT UNBLOCK
	pauses    bool     // its time is up: see [Waits.end]
}

// begin has a client wait at keys. It is due at all of them, but for those where it has kept its place.
func (w *Waits) begin(c *client, kind kv.ItemKind, parts []part) *waiter {
	w.mu.Lock()
	defer w.mu.Unlock()
	one := &waiter{client: c, kind: kind}
	kept := w.keptPlaces(c.waiter, kind)
	for _, of := range parts {
		p := kept[of.key]
		if p == nil {
			w.last++
			p = &place{number: w.last, due: true}
		}
		p.part, p.waiter = of, one
		one.places, w.places[p.number] = append(one.places, p), p
	}
	w.release(c.waiter)
	c.waiter = one
	return one
}

// keptPlaces returns, by key, the places that a client still has from its previous command. See [Waits.end].
func (w *Waits) keptPlaces(previous *waiter, kind kv.ItemKind) map[kv.Key]*place {
	if previous == nil || previous.kind != kind {
		return nil
	}
	kept := make(map[kv.Key]*place, len(previous.places))
	for _, p := range previous.places {
		if w.places[p.number] == p && time.Since(p.asked) < keeps {
			kept[p.key] = p
		}
	}
	return kept
}

// release gives up the places that a client has kept and not taken again.
func (w *Waits) release(one *waiter) {
	if one == nil {
		return
	}
	delete(w.pausing, one)
	for _, p := range one.places {
		if p.waiter == one && w.places[p.number] == p {
			delete(w.places, p.number)
			w.leave(p)
		}
	}
	one.client.waiter = nil
}

// end has a client wait no more. If its time is up, it keeps its places for a moment: most such clients
// ask for the same again, and need not join the lines then. Else these are told soon, but for one that has
// served it.
func (w *Waits) end(one *waiter, late bool) {
	tell(w.over(one, late))
}

func (w *Waits) over(one *waiter, late bool) (looked []func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if late && one.kind != kv.ItemStream && !slices.ContainsFunc(one.places, func(p *place) bool { return p.due || p.home == 0 }) {
		one.pauses, w.pausing[one] = true, time.Now()
		return nil
	}
	for _, p := range one.places {
		if p.served && p.home == p.toward {
			delete(w.places, p.number)
		}
	}
	w.release(one)
	return one.looked
}

// leave has the home of a place told that nobody waits there any more.
func (w *Waits) leave(p *place) {
	if p.home != 0 {
		w.gone[p.home] = append(w.gone[p.home], p.number)
		notify.Set(w.changed)
	}
}

// tell tells who has called a client that it has looked.
func tell(looked []func()) {
	for _, done := range looked {
		done()
	}
}

// Called implements the part of a client's node.
func (w *Waits) Called(ticket uint64, done func()) {
	w.mu.Lock()
	p := w.places[ticket]
	waits := p != nil && !p.waiter.pauses
	if waits {
		p.waiter.looked = append(p.waiter.looked, done)
		p.look()
	}
	if !waits { // the home forgets the ticket then
		delete(w.places, ticket)
	}
	w.mu.Unlock()
	if !waits {
		done()
	}
}

// look has the client look at a place.
func (p *place) look() {
	p.due = true
	if !p.waiter.pauses {
		p.waiter.client.interrupt()
	}
}

// due returns where a client is to look, and who wants to know when it has.
func (w *Waits) due(one *waiter) (places []*place, looked []func(), unblocked error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, p := range one.places {
		if !p.due {
			continue
		}
		p.due, p.toward, places = false, w.homes.HomeOf(p.key), append(places, p)
		if p.home != 0 && p.home != p.toward { // the number is used up: that home may hear late that it is left
			delete(w.places, p.number)
			w.leave(p)
			w.last++
			p.number, p.home = w.last, 0
			w.places[p.number] = p
		}
	}
	looked, one.looked = one.looked, nil
	return places, looked, one.unblocked
}

// again has places be due once more.
func (w *Waits) again(places []*place) {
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
	return one.unblocked != nil || slices.ContainsFunc(one.places, func(p *place) bool { return p.due })
}

// isUnblocked reports whether CLIENT UNBLOCK has ended the wait.
func (w *Waits) isUnblocked(one *waiter) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return one.unblocked != nil
}

// words are the program by which a client looks at a place.
func (w *Waits) words(p *place) [][]byte {
	who := claim{Ticket: waitqueue.Ticket{Node: w.self, Number: p.number}, since: p.since}
	return append([][]byte{[]byte(programWait), who.encode()}, p.args...)
}

// unblock has a client wait no more, and reports whether it did.
func (w *Waits) unblock(c *client, why error) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if c.waiter == nil || c.waiter.pauses || c.waiter.unblocked != nil {
		return false
	}
	c.waiter.unblocked = why
	c.interrupt()
	return true
}

// count returns how many clients of this node wait.
func (w *Waits) count() (n int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, p := range w.places {
		if p == p.waiter.places[0] && !p.waiter.pauses {
			n++
		}
	}
	return n
}

// has reports whether a client waits, at all the keys that it has named.
func (w *Waits) has(c *client) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return c.waiter != nil && !c.waiter.pauses && !slices.ContainsFunc(c.waiter.places, func(p *place) bool { return p.home == 0 })
}

// stands notes where a client waits since it has looked.
func (w *Waits) stands(p *place, at stand) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.watched {
		w.watched = true
		s := p.waiter.client.server
		s.crew.Do(func() { w.watch(s.base) })
	}
	p.stand, p.asked = at, time.Now()
	if at.last != "" {
		p.args[len(p.args)-1] = []byte(at.last)
	}
	switch latest := w.visits[at.home]; {
	case at.visit > latest:
		w.visits[at.home] = at.visit
		w.lost(at.home, at.visit)
	case at.visit < latest:
		p.look()
	}
}
