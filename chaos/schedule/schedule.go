// Package schedule decides which faults a run injects, in which order, on which nodes and for how
// long. A schedule is a pure function of its seed.
package schedule

import (
	"fmt"
	"iter"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// Kind is a kind of fault.
type Kind string

// The kinds of faults. chaos/README.md describes each.
const (
	Layout       Kind = "layout"
	Kill         Kind = "kill"
	KillAll      Kind = "kill-all"
	Pause        Kind = "pause"
	RestartEmpty Kind = "restart-empty"
	RestartOld   Kind = "restart-old"
	Cut          Kind = "cut"
	OneWay       Kind = "one-way"
	Bridge       Kind = "bridge"
	Flap         Kind = "flap"
	Delay        Kind = "delay"
	Loss         Kind = "loss"
	Duplicate    Kind = "duplicate"
	Corrupt      Kind = "corrupt"
	SlowDisk     Kind = "slow-disk"
	FrozenDisk   Kind = "frozen-disk"
	FullDisk     Kind = "full-disk"
	FailingDisk  Kind = "failing-disk"
	PowerCut     Kind = "power-cut"
	Memory       Kind = "memory"
	Descriptors  Kind = "descriptors"
	Processor    Kind = "processor"
	Clock        Kind = "clock"
)

var (
	partitionKinds = []Kind{Cut, OneWay, Bridge, Flap}
	noiseKinds     = []Kind{Delay, Loss, Duplicate, Corrupt}
	// The cluster promises nothing if it loses a disk while other nodes are out of reach.
	exclusiveKinds = []Kind{KillAll, PowerCut, RestartEmpty, RestartOld}
)

// Kinds returns all kinds, in the order in which those of a mix are injected.
func Kinds() []Kind {
	return slices.Concat([]Kind{Layout, Kill, Pause}, exclusiveKinds, partitionKinds, noiseKinds,
		[]Kind{SlowDisk, FrozenDisk, FullDisk, FailingDisk, Memory, Descriptors, Processor, Clock})
}

// IsPartition reports whether the kind cuts links between nodes.
func (k Kind) IsPartition() bool { return slices.Contains(partitionKinds, k) }

// IsNoise reports whether the kind disturbs packets on all links.
func (k Kind) IsNoise() bool { return slices.Contains(noiseKinds, k) }

// Mix is the kinds that are injected together, written as layout+kill.
type Mix []Kind

func (m Mix) String() string { return joinKinds(m, "+") }

func joinKinds(kinds []Kind, separator string) string {
	names := make([]string, len(kinds))
	for i, k := range kinds {
		names[i] = string(k)
	}
	return strings.Join(names, separator)
}

// ParseMix reads a mix, and refuses one under which the cluster's promises do not hold.
func ParseMix(text string) (Mix, error) {
	var m Mix
	names := strings.Split(text, "+")
	for _, k := range Kinds() {
		if at := slices.Index(names, string(k)); at >= 0 {
			m, names = append(m, k), slices.Delete(names, at, at+1)
		}
	}
	major := slices.DeleteFunc(slices.Clone(m), Kind.IsNoise)
	switch {
	case len(names) > 0:
		return nil, fmt.Errorf("%q is no fault, or is named twice: choose from %s", names[0], joinKinds(Kinds(), ", "))
	case len(major) > 1 && slices.ContainsFunc(m, func(k Kind) bool { return slices.Contains(exclusiveKinds, k) }):
		return nil, fmt.Errorf("%s: %s combine only with %s", text, joinKinds(exclusiveKinds, ", "), joinKinds(noiseKinds, ", "))
	case len(slices.DeleteFunc(slices.Clone(m), func(k Kind) bool { return !k.IsPartition() })) > 1:
		return nil, fmt.Errorf("%s: name one of %s at a time", text, joinKinds(partitionKinds, ", "))
	case slices.Contains(m, Layout) && slices.Contains(m, FailingDisk):
		return nil, fmt.Errorf("%s: a write proves a sync only while the owners of its key stay the same", text)
	case len(major) > 3:
		return nil, fmt.Errorf("%s: combine three faults at most, beside %s", text, joinKinds(noiseKinds, ", "))
	}
	return m, nil
}

// DefaultMixes returns the default deck: every kind, and some that are worse together.
func DefaultMixes() []Mix {
	mixes := []Mix{noiseKinds, {Layout, Kill}, {Layout, Cut}, {Kill, Pause}, {Kill, Cut}}
	for _, k := range Kinds() {
		if !k.IsNoise() {
			mixes = append(mixes, Mix{k})
		}
	}
	return mixes
}

// Schedule deals a deck of mixes again and again, shuffled each time, so that a short run misses no kind by chance.
type Schedule struct {
	Seed  uint64
	Mixes []Mix
	// Holds are the lengths of the faults, which each mix takes in turn. Without any, the seed chooses 2 to 8 s.
	Holds []time.Duration
}

// Fault is one entry of a schedule.
type Fault struct {
	Mix   Mix
	Parts []Part // one for each kind of the mix
	Hold  time.Duration
}

// Part is one kind within a fault.
type Part struct {
	Kind Kind
	// Variant grows by one with each fault of this kind, so that its variants take turns.
	Variant int

	seed  uint64
	shift int
}

// Faults returns the endless sequence of faults; none if the deck is empty.
func (s Schedule) Faults() iter.Seq[Fault] {
	return func(yield func(Fault) bool) {
		rng, counts := rand.New(rand.NewPCG(s.Seed, 0)), make(map[Kind]int)
		for round := 0; len(s.Mixes) > 0; round++ {
			for _, index := range rng.Perm(len(s.Mixes)) {
				f := Fault{Mix: s.Mixes[index], Hold: 2*time.Second + time.Duration(rng.IntN(61))*100*time.Millisecond}
				if len(s.Holds) > 0 {
					f.Hold = s.Holds[round%len(s.Holds)]
				}
				f.Parts = partsOf(f.Mix, rng.Uint64(), counts, int(s.Seed%60))
				if !yield(f) {
					return
				}
			}
		}
	}
}

func partsOf(m Mix, seed uint64, counts map[Kind]int, firstVariant int) []Part {
	parts, shift := make([]Part, len(m)), 0
	for i, k := range m {
		parts[i] = Part{Kind: k, Variant: firstVariant + counts[k], seed: seed, shift: shift}
		counts[k]++
		if !k.IsNoise() {
			shift++
		}
	}
	return parts
}

// VictimOrder returns the members, numbered from 0, with the victim first. The parts of one fault have different victims.
func (p Part) VictimOrder(members int) []int {
	order := rand.New(rand.NewPCG(p.seed, 0)).Perm(members)
	return slices.Concat(order[p.shift%members:], order[:p.shift%members])
}

// Partition says which members cannot send to which others.
type Partition struct {
	// Minority is cut off from Majority. A member that is in neither reaches both.
	Minority, Majority []int
	// BlockInbound and Mute say that the minority receives, or sends, nothing.
	BlockInbound, BlockOutbound bool
}

// Partition returns the cut of a partition.
func (p Part) Partition(members int) Partition {
	order, minority := p.VictimOrder(members), (members-1)/2
	switch p.Kind {
	case Bridge:
		return Partition{order[:minority], order[minority+1:], true, true}
	case OneWay:
		return Partition{order[:1], order[1:], p.Variant%2 == 0, p.Variant%2 == 1}
	default:
		minority -= p.Variant % max(minority, 1)
		return Partition{order[:minority], order[minority:], true, true}
	}
}

// Blocked reports whether packets from one member to another are dropped.
func (l Partition) Blocked(from, to int) bool {
	return l.BlockOutbound && slices.Contains(l.Minority, from) && slices.Contains(l.Majority, to) ||
		l.BlockInbound && slices.Contains(l.Majority, from) && slices.Contains(l.Minority, to)
}

// HasQuorum reports whether a member and two of a key's three owners all reach one another both ways.
func (l Partition) HasQuorum(member int, owners []int) bool {
	connected := func(a, b int) bool { return !l.Blocked(a, b) && !l.Blocked(b, a) }
	for i, a := range owners {
		for _, b := range owners[:i] {
			if connected(a, b) && connected(member, a) && connected(member, b) {
				return true
			}
		}
	}
	return false
}
