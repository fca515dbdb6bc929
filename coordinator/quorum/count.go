package quorum

import (
	"fmt"
	"slices"
	"strconv"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Count is the r or w of a request: how many replicas must reply. It is either a number or a keyword such as
// quorum. A keyword is relative to the number of replicas that the key has: n, or the number of members if
// the cluster is smaller. Per-zone keywords count only the replicas in a zone. The zero Count selects the
// default r or w, or a quorum if no default is set.
type Count struct {
	kind   countKind
	number int
	zone   string // for a local quorum, the zone of the node that the client contacted
}

// countKind distinguishes a numeric [Count] from the keywords. It is part of the wire format, so its values
// are never reused.
type countKind uint8

const (
	countUnset countKind = iota
	countQuorum
	countAll
	countNumber
	countEachQuorum
	countLocalQuorum
)

var countNames = [...]string{
	countQuorum: "quorum", countAll: "all", countEachQuorum: "each_quorum", countLocalQuorum: "local_quorum",
}

// The named values of r and w.
var (
	One    = Exactly(1)
	Quorum = Count{kind: countQuorum}
	All    = Count{kind: countAll}
	// EachQuorum requires a majority of the key's replicas in each zone that has any.
	EachQuorum = Count{kind: countEachQuorum}
	// LocalQuorum requires a majority of the key's replicas in the zone of the node that the client
	// contacted.
	LocalQuorum = Count{kind: countLocalQuorum}
)

// Exactly returns a Count that requires k replicas.
func Exactly(k int) Count { return Count{kind: countNumber, number: k} }

// LocalQuorumIn returns [LocalQuorum] for a given zone.
func LocalQuorumIn(zone string) Count { return Count{kind: countLocalQuorum, zone: zone} }

// ParseCount parses a number from 1 to [kv.MaxN], "one", "quorum", "all", "each_quorum" or "local_quorum".
func ParseCount(s string) (Count, error) {
	if s == "one" {
		return One, nil
	}
	if i := slices.Index(countNames[:], s); s != "" && i > 0 {
		return Count{kind: countKind(i)}, nil
	}
	k, err := strconv.Atoi(s)
	if err != nil || k < 1 || k > kv.MaxN {
		return Count{}, fmt.Errorf("%q: use a number from 1 to %d, one, quorum, all, each_quorum or local_quorum", s, kv.MaxN)
	}
	return Exactly(k), nil
}

// Overlaps reports whether two requests with the counts c and o always have one of the n replicas in common.
// A local quorum overlaps only with each_quorum and with all.
func (c Count) Overlaps(o Count, n int) bool {
	for _, pair := range [][2]Count{{c, o}, {o, c}} {
		if pair[0].kind == countLocalQuorum {
			return pair[1].kind == countEachQuorum || pair[1].Of(n) >= n
		}
	}
	return c.Of(n)+o.Of(n) > n
}

// IsMajority reports whether c always requires more than half of n replicas.
func (c Count) IsMajority(n int) bool { return !c.IsLocal() && c.Overlaps(c, n) }

// ReadQuorum returns an r that sees every write acknowledged with w=c, and every write acknowledged by a majority of
// the n replicas.
func (c Count) ReadQuorum(n int) Count {
	switch {
	case c.IsLocal():
		return EachQuorum
	case c.Overlaps(Quorum, n):
		return Quorum
	}
	return Exactly(n - c.number + 1)
}

// neededAmong returns how many of the replicas in owners must reply. The client chose c with n replicas in
// mind, but there may be more or fewer. So a number that is at least a majority of n is treated as a keyword.
// With n=3, for example, 3 means "all" and 2 means "quorum".
func (c Count) neededAmong(n int, owners []kv.NodeID) int {
	switch {
	case c.IsNumber() && c.number >= n:
		c = All
	case c.IsNumber() && c.number >= Quorum.Of(n):
		c = Quorum
	}
	return neededIn(c, owners)
}

// Of returns how many replies c requires out of n replicas. For each_quorum and local_quorum, n is the number
// of replicas in one zone. The result may exceed n.
func (c Count) Of(n int) int {
	switch c.kind {
	case countAll:
		return n
	case countNumber:
		return c.number
	default:
		return n/2 + 1
	}
}

// IsNumber reports whether c is a fixed number.
func (c Count) IsNumber() bool { return c.kind == countNumber }

// Number returns the argument of [Exactly], or 0 if c is a keyword such as quorum.
func (c Count) Number() int { return c.number }

// IsLocal reports whether c is a local quorum.
func (c Count) IsLocal() bool { return c.kind == countLocalQuorum }

// ByZone reports whether c is each_quorum or local_quorum.
func (c Count) ByZone() bool { return c.kind == countEachQuorum || c.kind == countLocalQuorum }

// String returns c in the form that [ParseCount] accepts.
func (c Count) String() string {
	if c.IsNumber() {
		return strconv.Itoa(c.number)
	}
	return countNames[max(c.kind, countQuorum)]
}

// AppendCount appends the wire encoding of c.
func AppendCount(dst []byte, c Count) []byte {
	dst = append(dst, byte(c.kind), byte(c.number))
	if c.kind == countLocalQuorum {
		dst = wire.AppendString(dst, c.zone)
	}
	return dst
}

// ReadCount reads what [AppendCount] writes.
func ReadCount(rd *wire.Reader) Count {
	c := Count{kind: countKind(rd.Byte()), number: int(rd.Byte())}
	if c.kind == countLocalQuorum {
		c.zone = rd.String(ring.MaxNameLen)
	}
	rd.RejectIf(c.kind > countLocalQuorum || (c.kind == countNumber) != (c.number != 0) || c.number > kv.MaxN)
	return c
}
