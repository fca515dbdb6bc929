// Package preauth keeps a port usable for legitimate clients while unauthenticated connections flood it.
//
// Each connection stays in a pool of limited size until it authenticates. When the pool is full, a new
// connection evicts an older one, chosen by these criteria in order:
//
//   - its address has never had an authenticated client,
//   - its address has the most connections in the pool,
//   - it is the oldest.
package preauth

import (
	"cmp"
	"math/rand/v2"
	"net"
	"net/netip"
	"sync"
)

// Pool holds the connections of one port that have not authenticated yet. It is safe for concurrent use.
type Pool struct {
	most  int
	known *KnownSources

	mu     sync.Mutex
	guests []*Entry
	from   map[source]*crowd
	number uint64
	putOut uint64
}

// sourceGroup counts the pooled connections from one source address.
type crowd struct {
	from  source
	size  int
	known bool // whether a client from this source had authenticated before the group was created
}

// New returns a pool for up to capacity connections.
func New(most int, known *KnownSources) *Pool {
	return &Pool{most: most, known: known, from: make(map[source]*crowd)}
}

// Entry represents one connection in a [Pool].
type Entry struct {
	in     *Pool
	conn   net.Conn
	of     *crowd
	number uint64
	at     int // index in Pool.entries, or -1 after removal
}

// Add puts a connection into the pool. If the pool is full, Add closes another connection.
func (l *Pool) Add(c net.Conn) *Entry {
	l.mu.Lock()
	var out *Entry
	if len(l.guests) >= l.most {
		out = l.takeOut()
	}
	l.number++
	g := &Entry{in: l, conn: c, of: l.crowd(sourceOf(c.RemoteAddr())), number: l.number, at: len(l.guests)}
	l.guests = append(l.guests, g)
	g.of.size++
	l.mu.Unlock()
	if out != nil {
		_ = out.conn.Close()
	}
	return g
}

func (l *Pool) crowd(from source) *crowd {
	of := l.from[from]
	if of == nil {
		of = &crowd{from: from, known: l.known.has(from)}
		l.from[from] = of
	}
	return of
}

// EvictOne closes one connection in the pool, and reports whether there was one.
func (l *Pool) MakeRoom() bool {
	l.mu.Lock()
	out := l.takeOut()
	l.mu.Unlock()
	if out != nil {
		_ = out.conn.Close()
	}
	return out != nil
}

// Evictions returns the number of connections that were closed to make room for new ones.
func (l *Pool) Evictions() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.putOut
}

// removeVictim removes and returns the next entry to evict, or nil if the pool is empty. The caller must
// close its connection.
func (l *Pool) takeOut() *Entry {
	out := l.leastWelcome()
	if out != nil {
		l.putOut++
		l.remove(out)
	}
	return out
}

// Leave removes the connection from the pool without closing it. Call it when the connection has ended or is
// handed to other code. It is idempotent.
func (g *Entry) Leave() {
	g.in.mu.Lock()
	defer g.in.mu.Unlock()
	g.in.remove(g)
}

// MarkAuthenticated removes the connection from the pool, and remembers its source address as known.
func (g *Entry) MarkAuthenticated() {
	g.Leave()
	g.in.known.add(g.of.from)
}

func (l *Pool) remove(g *Entry) {
	if g.at < 0 {
		return
	}
	last := l.guests[len(l.guests)-1]
	l.guests[g.at], last.at = last, g.at
	l.guests[len(l.guests)-1] = nil
	l.guests = l.guests[:len(l.guests)-1]
	if g.of.size--; g.of.size == 0 {
		delete(l.from, g.of.from)
	}
	g.at = -1
}

// victimSamples limits the number of entries that are examined for one eviction. A larger pool is sampled at
// random, and a source that fills most of the pool is almost certain to be in the sample.
const examined = 256

// chooseVictim returns the next entry to evict, or nil if the pool is empty.
func (l *Pool) leastWelcome() (out *Entry) {
	all := len(l.guests)
	for i := range min(all, examined) {
		if all > examined {
			i = rand.IntN(all)
		}
		if g := l.guests[i]; out == nil || g.goesBefore(out) {
			out = g
		}
	}
	return out
}

func (g *Entry) goesBefore(o *Entry) bool {
	if g.of.known != o.of.known {
		return o.of.known
	}
	return cmp.Or(cmp.Compare(o.of.size, g.of.size), cmp.Compare(g.number, o.number)) < 0
}

// source identifies where a connection comes from: an IPv4 address, or the /64 network of an IPv6 address,
// because one machine can use any number of addresses in that network.
type source = netip.Prefix

func sourceOf(a net.Addr) source {
	tcp, ok := a.(*net.TCPAddr)
	if !ok {
		return source{}
	}
	ip := tcp.AddrPort().Addr().Unmap()
	bits := ip.BitLen()
	if ip.Is6() {
		bits = 64
	}
	from, err := ip.Prefix(bits)
	if err != nil {
		return source{} // the connection has no valid IP address
	}
	return from
}

// KnownSources remembers the source addresses from which clients have authenticated. It is safe for
// concurrent use.
type KnownSources struct {
	mu   sync.Mutex
	from map[source]struct{}
}

// maxKnownSources limits the number of addresses in a [KnownSources].
const mostKnown = 4096

// Add remembers the address of a legitimate client or peer.
func (k *KnownSources) Add(a net.Addr) { k.add(sourceOf(a)) }

func (k *KnownSources) add(from source) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if _, known := k.from[from]; known {
		return
	}
	for other := range k.from { // if the set is full, forget an arbitrary address
		if len(k.from) < mostKnown {
			break
		}
		delete(k.from, other)
	}
	if k.from == nil {
		k.from = make(map[source]struct{})
	}
	k.from[from] = struct{}{}
}

func (k *KnownSources) has(from source) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	_, known := k.from[from]
	return known
}
