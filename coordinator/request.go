package coordinator

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Count is how many replicas must answer: a number, or a word that depends on how
// many owners the key has, in all or in a zone: n, or all members where the cluster
// has fewer. The zero Count chooses nothing: in a request it stands for the default,
// and as a default for a quorum.
type Count struct {
	word   countWord
	number int
	zone   string // of a local quorum: that of the node which the client asked
}

// countWord travels between nodes: values are never reused.
type countWord uint8

const (
	countUnset countWord = iota
	countQuorum
	countAll
	countNumber
	countEachQuorum
	countLocalQuorum
)

var countNames = [...]string{
	countQuorum: "quorum", countAll: "all", countEachQuorum: "each_quorum", countLocalQuorum: "local_quorum",
}

// The counts that have names.
var (
	One    = Exactly(1)
	Quorum = Count{word: countQuorum}
	All    = Count{word: countAll}
	// EachQuorum is a quorum of the owners in each zone that has any.
	EachQuorum = Count{word: countEachQuorum}
	// LocalQuorum is a quorum of the owners in the zone of the node that is asked.
	LocalQuorum = Count{word: countLocalQuorum}
)

// Exactly returns the Count of that many replicas.
func Exactly(k int) Count { return Count{word: countNumber, number: k} }

// LocalQuorumIn returns [LocalQuorum] for a given zone.
func LocalQuorumIn(zone string) Count { return Count{word: countLocalQuorum, zone: zone} }

// ParseCount reads a number from 1 to [kv.MaxN], "one", "quorum", "all",
// "each_quorum" or "local_quorum".
func ParseCount(s string) (Count, error) {
	if s == "one" {
		return One, nil
	}
	if i := slices.Index(countNames[:], s); s != "" && i > 0 {
		return Count{word: countWord(i)}, nil
	}
	k, err := strconv.Atoi(s)
	if err != nil || k < 1 || k > kv.MaxN {
		return Count{}, fmt.Errorf("%q: use a number from 1 to %d, one, quorum, all, each_quorum or local_quorum", s, kv.MaxN)
	}
	return Exactly(k), nil
}

// Of returns how many of n replicas c asks for, all of one zone if it counts by
// zones; it may exceed n.
func (c Count) Of(n int) int {
	switch c.word {
	case countAll:
		return n
	case countNumber:
		return c.number
	default:
		return n/2 + 1
	}
}

// IsNumber reports whether c asks for the same whatever the number of owners.
func (c Count) IsNumber() bool { return c.word == countNumber }

// Number returns the argument of [Exactly], or 0 if c is a word.
func (c Count) Number() int { return c.number }

// IsLocal reports whether c is a local quorum.
func (c Count) IsLocal() bool { return c.word == countLocalQuorum }

// ByZone reports whether c asks for a quorum of zones, not of all owners.
func (c Count) ByZone() bool { return c.word == countEachQuorum || c.word == countLocalQuorum }

// String returns what [ParseCount] reads.
func (c Count) String() string {
	if c.IsNumber() {
		return strconv.Itoa(c.number)
	}
	return countNames[max(c.word, countQuorum)]
}

// Hedge says when a read asks more replicas than it needs.
type Hedge uint8

// The ways to hedge.
const (
	HedgeAuto Hedge = iota // ask one more when an answer is late, within a budget
	HedgeOff               // ask one more only on an error
	HedgeAll               // ask all n at once
)

// ParseHedge reads "auto", "off" or "all".
func ParseHedge(s string) (Hedge, error) {
	switch s {
	case "auto":
		return HedgeAuto, nil
	case "off":
		return HedgeOff, nil
	case "all":
		return HedgeAll, nil
	}
	return 0, fmt.Errorf("%q: use auto, off or all", s)
}

// Durability says what a replica has done when it acknowledges.
type Durability uint8

// The durabilities. The default is the choice of the node that stores.
const (
	DurabilityDefault Durability = iota
	DurabilitySync               // synced to disk
	DurabilityAsync              // handed to the operating system
)

// Options are what every request may choose. The zero Options ask for the
// cluster's defaults.
type Options struct {
	Durability
	N       int // replicas; 0: the default
	R       Count
	W       Count
	Sloppy  bool          // let other nodes stand in for owners out of reach
	Timeout time.Duration // from arrival to answer; 0: the default
	Hedge   Hedge

	LocalOnly bool // read what this node holds: it is the home of the key
}

// Get asks for a key.
type Get struct {
	Options
	Key kv.Key
	// Floor is what the answer must reflect: the floor of the client's token.
	Floor vclock.Clock
	// FloorReap is the reap number of that token.
	FloorReap uint64
	// Monotonic holds the answer back until so many owners hold it that every
	// later read of as many answers reflects it.
	Monotonic bool
	// Exact has the home of the key answer: what it returns, no later answer contradicts.
	Exact bool
	// NoValues leaves external values unread, for a HEAD.
	NoValues bool
	// Room, if there is one, is asked once for all values before external ones are
	// fetched, and not used after Get has returned.
	Room Room

	policy  bucket.Policy
	inGroup bool // the bucket has homes, and the value is in a data record
	atomic  bool // the read also checks the log record: see [ReadsAtomically]
}

// Room bounds the memory of answers.
type Room interface {
	// Reserve makes room for so many bytes of values in the one answer, counting
	// what it was asked for before. Its error ends the read.
	Reserve(bytes int) error
}

// SharingRoom is a [Room] that lets concurrent requests use one copy of an external value.
type SharingRoom interface {
	Room
	// Share returns the bytes of a version: those that another request holds, or else the result of fetch. The caller
	// must not change them.
	Share(ctx context.Context, key kv.Key, v kv.Version, fetch func() ([]byte, error)) ([]byte, error)
}

// Put asks to write a value, or to delete where Tombstone is set.
type Put struct {
	Options
	Key         kv.Key
	Tombstone   bool
	Value       []byte
	ContentType string
	Meta        []kv.Meta // sorted by name
	// TTL is how long the value is shown, from when the coordinating replica
	// gives its dot, by that replica's clock: [MinTTL] to [MaxTTL], to the
	// millisecond. Zero: for ever.
	TTL time.Duration
	// Token is what the client has seen; the zero Token replaces nothing.
	Token vclock.Token
	// Overwrite replaces all that the coordinating replica holds, in place of
	// what the token has seen.
	Overwrite bool
	WriteID   kv.WriteID
	// First says that no earlier attempt under the write id can have been applied: what
	// was written since the id was issued is no reason to hold back then, nor is a clock
	// of the client that is behind.
	First     bool
	Condition Condition
	// Ops, if there are any, are done instead: see [Coordinator.Edit].
	Ops     []Op
	Premise Premise // of the operations

	// Of a program, see [Turn.Edit]:
	Seen       *Seen
	OpenedSums []ItemSum // as its first look found the items
}

// Condition is what must hold of a key's values for a write to happen. It is
// judged on a read quorum merged into the coordinating replica: it narrows
// races, it does not lock.
type Condition struct {
	IfMatch     []uint64 // one of these ETags; nil: no condition
	IfMatchAny  bool     // any value: If-Match: *
	IfNoneMatch []uint64 // none of these ETags
	IfAbsent    bool     // no value: If-None-Match: *
}

// IsZero reports whether nothing is asked.
func (c Condition) IsZero() bool {
	return c.IfMatch == nil && !c.IfMatchAny && c.IfNoneMatch == nil && !c.IfAbsent
}

// Value is a sibling with its bytes.
type Value struct {
	kv.Version
	Data []byte // nil where values were not asked for
}

// Got is the answer to a [Get]. Values is empty for a key that has none.
type Got struct {
	Values []Value
	// Deleted says that the key was deleted, beside what Values shows.
	Deleted bool
	Token   vclock.Token
	ETag    uint64
	// Behind are the owners that were seen to be behind, as names.
	Behind []string
}

// PutDone is the answer to a [Put] that reached its count.
type PutDone struct {
	Token    vclock.Token
	Dot      vclock.Dot
	ETag     uint64
	Siblings int // live values after the write, at the coordinating replica
	Acked    []string
	Hinted   []string // "stand-in for owner"
	WriteID  kv.WriteID
	Ops      []OpDone // of the operations, in their order
	Ends     int64    // of operations: when the key ends after them, in Unix milliseconds; 0: never

	Kinds []kv.ItemKind // of operations with a premise: see [Edited]
}

// Defaults apply where a request chooses nothing.
type Defaults struct {
	N       int
	R, W    Count
	Timeout time.Duration
}
