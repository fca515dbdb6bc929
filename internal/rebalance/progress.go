package rebalance

import (
	"encoding/binary"
	"math"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Progress is how far a change is, as the steward that leads it found at its last
// look. The other members repeat what it told them.
type Progress struct {
	// To is the layout that the change leads to; zero: none is known to be under way.
	To    ring.Hash
	Waits []Obstacle
	// Left counts the replicas of partitions that their owners have still to merge, of
	// Replicas, and Bytes what newcomers have still to fetch, about.
	Left, Replicas, Bytes uint64
	// Age is for how long the change is under way, and Still for how long it came no
	// nearer to its end.
	Age, Still time.Duration
}

// after returns p as it is some time later, if nothing happened.
func (p Progress) after(d time.Duration) Progress {
	if p.To == (ring.Hash{}) {
		return p
	}
	p.Age += d
	p.Still += d
	p.Waits = slices.Clone(p.Waits)
	for i := range p.Waits {
		p.Waits[i].For += d
	}
	return p
}

// since returns p with the times that an earlier look, told so long ago, had counted.
func (p Progress) since(earlier Progress) Progress {
	if earlier.To != p.To {
		return p
	}
	p.Age = max(p.Age, earlier.Age)
	same := func(a, b Obstacle) bool { return a.Node == b.Node && a.Reason == b.Reason }
	if earlier.Left == p.Left && slices.EqualFunc(earlier.Waits, p.Waits, same) {
		p.Still = max(p.Still, earlier.Still)
	}
	for i := range p.Waits {
		w := &p.Waits[i]
		if at := slices.IndexFunc(earlier.Waits, func(o Obstacle) bool { return same(o, *w) }); at >= 0 {
			w.For = max(w.For, earlier.Waits[at].For)
		}
	}
	return p
}

// progress returns how far the change is, of which all members that answered know
// since when. Keys have n replicas unless their writers choose.
func (s Situation) progress(waits []Obstacle, n int) Progress {
	ahead := s.View.Ahead(s.Prospect)
	p := Progress{To: ahead.Newest().Hash(), Waits: slices.Clone(waits)}
	for _, said := range s.Said {
		p.Left += said.Behind
		p.Replicas += said.Partitions
	}
	if s.Prospect.Proposed != nil {
		p.Bytes = s.missing(s.View.Newest(), ahead.Newest(), n)
	}
	for _, said := range s.Said {
		p = p.since(said.Progress)
	}
	return p
}

// missing returns what the owners in next have still to fetch, in bytes.
func (s Situation) missing(now, next *ring.Layout, n int) (bytes uint64) {
	size := replicaSize(now.Replicas(n), func(id kv.NodeID) (uint64, bool) {
		said, answered := s.Said[id]
		return said.Bytes, answered
	})
	for id, replicas := range now.Moved(next, n) {
		left := size * float64(replicas)
		if said := s.Said[id]; said.Partitions > 0 {
			left *= float64(said.Behind) / float64(said.Partitions)
		}
		bytes += uint64(left)
	}
	return bytes
}

// replicaSize returns the bytes of one replica of a partition, on average over those
// who tell what they hold.
func replicaSize(replicas map[kv.NodeID]int, holds func(kv.NodeID) (uint64, bool)) float64 {
	var bytes uint64
	var count int
	for id, n := range replicas {
		if held, told := holds(id); told && n > 0 {
			bytes += held
			count += n
		}
	}
	return float64(bytes) / float64(max(1, count))
}

// append appends the encoding of the progress to dst: nothing if there is none, else
// the layout, the numbers and the times as varints, these in milliseconds, and the count
// of those for whom it waits, each with 8 bytes of id, a byte and a time.
func (p Progress) append(dst []byte) []byte {
	if p.To == (ring.Hash{}) {
		return dst
	}
	dst = append(dst, p.To[:]...)
	for _, n := range []uint64{p.Left, p.Replicas, p.Bytes, millis(p.Age), millis(p.Still), uint64(len(p.Waits))} {
		dst = binary.AppendUvarint(dst, n)
	}
	for _, w := range p.Waits {
		dst = append(binary.BigEndian.AppendUint64(dst, uint64(w.Node)), byte(w.Reason))
		dst = binary.AppendUvarint(dst, millis(w.For))
	}
	return dst
}

func millis(d time.Duration) uint64 { return uint64(max(0, d.Milliseconds())) }

// decodeProgress reads what append writes. Who waits for a reason that a later version
// knows is left out.
func decodeProgress(b []byte) (Progress, error) {
	if len(b) < len(ring.Hash{}) {
		return Progress{}, nil
	}
	p := Progress{To: ring.Hash(b)}
	r := wire.NewReader(b[len(p.To):])
	duration := func() time.Duration { return time.Duration(min(r.Uvarint(), millis(math.MaxInt64))) * time.Millisecond }
	p.Left, p.Replicas, p.Bytes = r.Uvarint(), r.Uvarint(), r.Uvarint()
	p.Age, p.Still = duration(), duration()
	for range r.Count(10, ring.MaxMembers) {
		w := Obstacle{Node: kv.NodeID(r.Uint64()), Reason: Reason(r.Byte()), For: duration()}
		if int(w.Reason) < len(reasons) {
			p.Waits = append(p.Waits, w)
		}
	}
	return p, r.Err()
}
