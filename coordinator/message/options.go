package message

import (
	"fmt"
	"time"

	"github.com/starling-kv/starling/coordinator/quorum"
)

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

// Options are the settings that every request may choose. The zero value selects the defaults.
type Options struct {
	Durability
	N       int // replicas; 0: the default
	R       quorum.Count
	W       quorum.Count
	Sloppy  bool          // let fallback nodes count in place of unreachable replicas
	Timeout time.Duration // from arrival to answer; 0: the default
	Hedge   Hedge

	// LocalOnly reads only this node's store, which must be up to date. Only the coordinator sets it, and it is not
	// sent.
	LocalOnly bool
}

// MaxTimeout is the longest timeout that a request may ask for.
const MaxTimeout = time.Minute
