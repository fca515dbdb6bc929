// Package vclock tracks the causal history of one key. It provides version vectors, dotted version vector
// sets, and the signed tokens in which clients carry a causal context.
//
// A [Dot] identifies one write. A [Clock] is a version vector: for each actor, it records the writes that a
// replica or client has seen, as a counter. A [Set] holds the concurrent values (siblings) that no later
// write has replaced, each with the dot of its write. Merging two sets keeps every value that both hold, and
// every value whose dot the other set has not seen. If a set has seen a dot but does not hold its value, the
// value was replaced there.
//
// The algorithm is from Preguiça, Baquero, Almeida, Fonte and Gonçalves, "Dotted Version Vectors: Logical
// Clocks for Optimistic Replication" (2010) and "Scalable and Accurate Causality Tracking for Eventually
// Consistent Stores" (2014). Unlike the papers, a Set stores an explicit dot with each value, so that any
// single value of an actor can be removed.
//
// Clocks, sets and tokens are immutable. Operations return new values, which may share storage with their
// operands.
package vclock

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"

	"github.com/starling-kv/starling/internal/base/wire"
)

// MaxActors is the maximum number of entries in a decoded clock. Clocks are never truncated to this size. The
// limit only prevents a malicious length field from causing a large allocation.
const MaxActors = 1 << 16

// Actor identifies a writer in the version vector of one key. It is a random 64-bit number, not a node id. A
// replica draws a new actor for each record after each restart or failed commit. So even a replica that has
// lost data never gives two writes the same [Dot]. The zero Actor is invalid.
type Actor uint64

// String returns the actor as sixteen hexadecimal digits.
func (a Actor) String() string { return fmt.Sprintf("%016x", uint64(a)) }

// Dot identifies one write by its actor and that actor's counter, which starts at 1.
type Dot struct {
	Actor   Actor
	Counter uint64
}

// IsZero reports whether d is the zero Dot, which identifies no write.
func (d Dot) IsZero() bool { return d == Dot{} }

// Compare orders dots by actor, then by counter. This order is for storage, and says nothing about causality.
func (d Dot) Compare(e Dot) int {
	if c := cmp.Compare(d.Actor, e.Actor); c != 0 {
		return c
	}
	return cmp.Compare(d.Counter, e.Counter)
}

// String formats the dot as actor:counter.
func (d Dot) String() string { return fmt.Sprintf("%v:%d", d.Actor, d.Counter) }

// Clock is a version vector. It holds the latest dot seen from each actor, which implies all earlier dots of
// that actor. Entries are sorted by actor, each actor occurs once, and no counter is zero. The nil Clock has
// seen no writes.
type Clock []Dot

// Counter returns the counter of the latest write by a that c has seen, or 0 if there is none.
func (c Clock) Counter(a Actor) uint64 {
	i, ok := c.find(a)
	if !ok {
		return 0
	}
	return c[i].Counter
}

// Covers reports whether c has seen d.
func (c Clock) Covers(d Dot) bool { return c.Counter(d.Actor) >= d.Counter }

// Dominates reports whether c has seen every write that o has seen.
func (c Clock) Dominates(o Clock) bool {
	i := 0
	for _, d := range o {
		for i < len(c) && c[i].Actor < d.Actor {
			i++
		}
		if i == len(c) || c[i].Actor != d.Actor || c[i].Counter < d.Counter {
			return false
		}
	}
	return true
}

// Equal reports whether c and o have seen the same writes.
func (c Clock) Equal(o Clock) bool { return slices.Equal(c, o) }

// Merge returns the clock that has seen every write of c and of o.
func (c Clock) Merge(o Clock) Clock {
	switch {
	case c.Dominates(o):
		return c
	case o.Dominates(c):
		return o
	}
	out := make(Clock, 0, len(c)+len(o))
	for len(c) > 0 && len(o) > 0 {
		switch a, b := c[0], o[0]; {
		case a.Actor < b.Actor:
			out, c = append(out, a), c[1:]
		case a.Actor > b.Actor:
			out, o = append(out, b), o[1:]
		default:
			a.Counter = max(a.Counter, b.Counter)
			out, c, o = append(out, a), c[1:], o[1:]
		}
	}
	return append(append(out, c...), o...)
}

// With returns c extended to cover d, and so all earlier dots of d's actor.
func (c Clock) With(d Dot) Clock { return c.Merge(Clock{d}) }

// String formats the clock as a list of dots in braces.
func (c Clock) String() string {
	parts := make([]string, len(c))
	for i, d := range c {
		parts[i] = d.String()
	}
	return "{" + strings.Join(parts, " ") + "}"
}

func (c Clock) find(a Actor) (int, bool) {
	return slices.BinarySearchFunc(c, a, func(d Dot, a Actor) int { return cmp.Compare(d.Actor, a) })
}

// AppendClock appends the canonical encoding of c: the number of entries as a varint, then for each entry the
// actor (8 bytes) and the counter (varint).
func AppendClock(dst []byte, c Clock) []byte {
	return wire.AppendList(dst, c, AppendDot)
}

// ReadClock decodes the output of [AppendClock]. It rejects any other input, such as unsorted entries,
// repeated actors, or zero counters.
func ReadClock(r *wire.Reader) Clock {
	n := r.Count(9, MaxActors)
	if n == 0 {
		return nil
	}
	c := make(Clock, n)
	for i := range c {
		c[i] = ReadDot(r)
		r.RejectIf(i > 0 && c[i].Actor <= c[i-1].Actor)
	}
	return c
}

// AppendDot appends the encoding of d: the actor (8 bytes) and the counter (varint).
func AppendDot(dst []byte, d Dot) []byte {
	dst = binary.BigEndian.AppendUint64(dst, uint64(d.Actor))
	return binary.AppendUvarint(dst, d.Counter)
}

// ReadDot decodes the output of [AppendDot]. It rejects a zero actor or counter.
func ReadDot(r *wire.Reader) Dot {
	d := Dot{Actor: Actor(r.Uint64()), Counter: r.Uvarint()}
	r.RejectIf(d.Actor == 0 || d.Counter == 0)
	return d
}
