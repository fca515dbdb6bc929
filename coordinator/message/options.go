package message

import (
	"fmt"
	"time"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Hedge selects when a read contacts more replicas than it needs, and whether a write avoids a slow coordinator.
type Hedge uint8

// The hedging modes.
const (
	HedgeAuto Hedge = iota // contact one more replica when a reply is late, within a budget
	HedgeOff               // contact another replica only after an error
	HedgeAll               // contact all n replicas from the start
)

// ParseHedge parses "auto", "off" or "all".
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

// Durability selects how safely a replica must have stored a write before it acknowledges it.
type Durability uint8

// The durability levels. With DurabilityDefault, each replica uses its own configured level.
const (
	DurabilityDefault Durability = iota
	DurabilitySync               // the write is synced to disk
	DurabilityAsync              // the write is handed to the operating system
)

// Options are the settings that every request may choose. The zero value selects the defaults.
type Options struct {
	Durability
	Sloppy  bool // let fallback nodes count in place of unreachable replicas
	Hedge   Hedge
	N       int // the number of replicas; 0 selects the default
	R       quorum.Count
	W       quorum.Count
	Timeout time.Duration // time limit from the request's arrival to its reply; 0 selects the default
	// Session, if not nil, makes a read or write of a value part of a session, and receives the new token.
	Session *Session
	// AnyN makes the request need all replicas, so that it also covers data that is on only one of them. It has no effect in a
	// linearizable bucket. It is not encoded: the first node turns it into quorums.
	AnyN bool
	// SkipsSmallerN lets the request miss the keys that were written with a smaller n than the bucket's. It is not encoded.
	SkipsSmallerN bool
	// Factors holds the values of n for which the request needs a quorum besides N, because the bucket's keys may have them. The
	// coordinator sets it when it fills in N, so the reads that a request makes on its own behalf inherit both.
	Factors bucket.Factors

	// LocalOnly reads only this node's store, which must be up to date. Only the coordinator sets it, and it
	// is not encoded.
	LocalOnly bool
	// At is the one reading of the clock of a procedure at a key's home. Its reads judge expiries at this time,
	// and its writes get this timestamp. It is 0 for other requests, and it is not encoded.
	At kv.HLC
	// Snapshot, if not nil, makes all quorum reads that share it see the same version of a key in a linearizable
	// bucket. It is not encoded.
	Snapshot *Snapshot
}

// BuildPlan returns the replicas and quorums of a request for key. The defaults of o must have been filled in.
func (o Options) BuildPlan(v ring.View, key kv.Key) (quorum.Plan, error) {
	p, err := quorum.NewPlan(v, key, o.N)
	if err != nil {
		return p, err
	}
	return p.WithFactors(o.Factors), nil
}

// MaxTimeout is the longest timeout that a request may ask for.
const MaxTimeout = time.Minute

// AllowsMinority reports whether a write may succeed without a majority of the replicas, even in one zone. The defaults must have
// been filled in.
func (o Options) AllowsMinority() bool { return o.Sloppy || (!o.W.ByZone() && !o.W.IsMajority(o.N)) }
