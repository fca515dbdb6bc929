// Package random derives the random choices of a simulation from its seed.
//
// A choice during a run depends only on the seed and on its subject, such as a message or a key, and not on
// how many choices other parts have made before it. A run therefore stays much the same when shrinking
// removes a fault or an operation, and goroutines that draw concurrently do not affect each other.
package random

import (
	"math/rand/v2"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/splitmix"
)

// These salts are mixed into the seed, so that each kind of random choice is independent of the others. Add
// new salts at the end: renumbering them would change the run that each seed produces.
const (
	SaltPlan uint64 = iota + 1
	SaltNode
	SaltID
	SaltDelay
	SaltLoss
	SaltDuplicate
	SaltReset
	SaltDisk
	SaltFinalCheck
	SaltTargeted
	SaltAging
	SaltScene
	SaltReplaced
	SaltZoned
	SaltChanges
	SaltMoved
	SaltParted
	SaltGuest
	SaltStuck
	SaltSurplus
	SaltForked
	SaltCounted
	SaltHidden
	SaltResized
	_ // unused numbers keep the later ones, and thus the plans of all seeds, the same
	_
	SaltSaved
	SaltRecovered
	SaltStepped
	SaltHomed
	SaltWatch
	SaltListed
	SaltRevived
	SaltLinear
	SaltNarrow
	SaltAbsent
	SaltSessions
	SaltMixed
	SaltLinks
	SaltDevices
	SaltContended
	SaltDisasters
	SaltQueries
)

// Mix hashes its arguments to 64 bits by chaining SplitMix64 (Steele et al., 2014).
func Mix(parts ...uint64) uint64 {
	var x uint64
	for _, p := range parts {
		x = splitmix.Hash(x + p)
	}
	return x
}

// Fraction maps a random 64-bit value to [0, 1).
func Fraction(x uint64) float64 { return float64(x>>11) / (1 << 53) }

// HashString returns a hash of s that is the same in every process.
func HashString(s string) uint64 { return xxhash.Sum64String(s) }

// NewRand returns a random generator for a simulation's seed and a salt, which identifies the kind of choice
// to be made. Only one goroutine may use it.
func NewRand(seed, salt uint64) *rand.Rand { return rand.New(rand.NewPCG(seed, salt)) }

// Stream is a sequence of random numbers whose i-th element depends only on the stream's seed and on i. It is
// safe for concurrent use.
type Stream struct {
	seed  uint64
	drawn atomic.Uint64
}

// NewStream returns a stream whose seed is derived from parts.
func NewStream(parts ...uint64) *Stream {
	return &Stream{seed: Mix(parts...)}
}

// Next returns the stream's next number.
func (s *Stream) Next() uint64 { return Mix(s.seed, s.drawn.Add(1)) }
