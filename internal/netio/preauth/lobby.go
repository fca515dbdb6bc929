// Package preauth keeps a port open to those who belong there while strangers fill it. Who has
// shown nothing yet waits in a lobby. When the lobby is full, a new connection takes the place
// of an old one. Connections from addresses where no client was ever recognised are closed
// first, among them those of the address with the most connections, and of these the oldest.
package preauth

import (
	"cmp"
	"math/rand/v2"
	"net"
	"net/netip"
	"sync"
)

// Pool has the connections of a port that have shown nothing yet. It is safe for concurrent
// use.
type Pool struct {
	most  int
	known *KnownSources

	mu     sync.Mutex
	guests []*Entry
	from   map[source]*crowd
	number uint64
	putOut uint64
}

// crowd are those who have come from one address.
type crowd struct {
	from  source
	size  int
	known bool // somebody from there has belonged before they came
}

// New returns a lobby for most connections.
func New(most int, known *KnownSources) *Pool {
	return &Pool{most: most, known: known, from: make(map[source]*crowd)}
}

// Entry is a connection in a lobby.
type Entry struct {
	in     *Pool
	conn   net.Conn
	of     *crowd
	number uint64
	at     int // among the guests; -1: it has left
}

// Add lets a connection wait, and closes another one if there is no room.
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

// MakeRoom closes one of the connections that wait, and reports whether there was any.
func (l *Pool) MakeRoom() bool {
	l.mu.Lock()
	out := l.takeOut()
	l.mu.Unlock()
	if out != nil {
		_ = out.conn.Close()
	}
	return out != nil
}

// Evictions returns how many connections had to give way.
func (l *Pool) Evictions() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.putOut
}

// takeOut takes out who goes first, nil if nobody waits.
func (l *Pool) takeOut() *Entry {
	out := l.leastWelcome()
	if out != nil {
		l.putOut++
		l.remove(out)
	}
	return out
}

// Leave ends the waiting: the connection has ended, or is somebody else's concern. It may be
// called again.
func (g *Entry) Leave() {
	g.in.mu.Lock()
	defer g.in.mu.Unlock()
	g.in.remove(g)
}

// MarkAuthenticated is Leave for who has shown that it belongs here.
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

// examined is how many guests are looked at before one is put out. Of more, those are chosen
// by chance: who takes most of the room is among them.
const examined = 256

// leastWelcome returns who goes first, nil if nobody waits.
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

// source is where connections come from: an IPv4 address, or the network of an IPv6 one, of
// which a machine has as many addresses as it likes.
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
		return source{} // it has no address
	}
	return from
}

// KnownSources remembers from where somebody has come who belonged. It is safe for concurrent use.
type KnownSources struct {
	mu   sync.Mutex
	from map[source]struct{}
}

// mostKnown bounds what is remembered.
const mostKnown = 4096

// Add remembers the address of somebody who belongs.
func (k *KnownSources) Add(a net.Addr) { k.add(sourceOf(a)) }

func (k *KnownSources) add(from source) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if _, known := k.from[from]; known {
		return
	}
	for other := range k.from { // any will do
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
