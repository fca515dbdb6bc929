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
	Layout      Kind = "layout"
	Kill        Kind = "kill"
	KillAll     Kind = "kill-all"
	Pause       Kind = "pause"
	Empty       Kind = "restart-empty"
	Old         Kind = "restart-old"
	Cut         Kind = "cut"
	OneWay      Kind = "one-way"
	Bridge      Kind = "bridge"
	Flap        Kind = "flap"
	Delay       Kind = "delay"
	Loss        Kind = "loss"
	Duplicate   Kind = "duplicate"
	Corrupt     Kind = "corrupt"
	SlowDisk    Kind = "slow-disk"
	FrozenDisk  Kind = "frozen-disk"
	FullDisk    Kind = "full-disk"
	FailingDisk Kind = "failing-disk"
	PowerCut    Kind = "power-cut"
	Memory      Kind = "memory"
	Descriptors Kind = "descriptors"
	Processor   Kind = "processor"
	Clock       Kind = "clock"
)

var (
	partitions = []Kind{Cut, OneWay, Bridge, Flap}
	noises     = []Kind{Delay, Loss, Duplicate, Corrupt}
	// The cluster promises nothing if it loses a disk while other nodes are out of reach.
	solitary = []Kind{KillAll, PowerCut, Empty, Old}
)

// Kinds returns all kinds, in the order in which those of a mix are injected.
func Kinds() []Kind {
	return slices.Concat([]Kind{Layout, Kill, Pause}, solitary, partitions, noises,
		[]Kind{SlowDisk, FrozenDisk, FullDisk, FailingDisk, Memory, Descriptors, Processor, Clock})
}

// Partition reports whether the kind cuts links between nodes.
func (k Kind) Partition() bool { return slices.Contains(partitions, k) }

// Noise reports whether the kind disturbs packets on all links.
func (k Kind) Noise() bool { return slices.Contains(noises, k) }

// Mix is the kinds that are injected together, written as layout+kill.
type Mix []Kind

func (m Mix) String() string { return join(m, "+") }

func join(kinds []Kind, separator string) string {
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
	loud := slices.DeleteFunc(slices.Clone(m), Kind.Noise)
	switch {
	case len(names) > 0:
		return nil, fmt.Errorf("%q is no fault, or is named twice: choose from %s", names[0], join(Kinds(), ", "))
	case len(loud) > 1 && slices.ContainsFunc(m, func(k Kind) bool { return slices.Contains(solitary, k) }):
		return nil, fmt.Errorf("%s: %s combine only with %s", text, join(solitary, ", "), join(noises, ", "))
	case len(slices.DeleteFunc(slices.Clone(m), func(k Kind) bool { return !k.Partition() })) > 1:
		return nil, fmt.Errorf("%s: name one of %s at a time", text, join(partitions, ", "))
	case slices.Contains(m, Layout) && slices.Contains(m, FailingDisk):
		return nil, fmt.Errorf("%s: a write proves a sync only while the owners of its key stay the same", text)
	case len(loud) > 3:
		return nil, fmt.Errorf("%s: combine three faults at most, beside %s", text, join(noises, ", "))
	}
	return m, nil
}

// Everything returns the default deck: every kind, and some that are worse together.
func Everything() []Mix {
	deck := []Mix{noises, {Layout, Kill}, {Layout, Cut}, {Kill, Pause}, {Kill, Cut}}
	for _, k := range Kinds() {
		if !k.Noise() {
			deck = append(deck, Mix{k})
		}
	}
	return deck
}

// Schedule deals a deck of mixes again and again, shuffled each time, so that a short run misses no kind by chance.
type Schedule struct {
	Seed uint64
	Deck []Mix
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
	// Turn grows by one with each fault of this kind, so that its variants take turns.
	Turn int

	seed  uint64
	shift int
}

// Faults returns the endless sequence of faults; none if the deck is empty.
func (s Schedule) Faults() iter.Seq[Fault] {
	return func(yield func(Fault) bool) {
		rng, turns := rand.New(rand.NewPCG(s.Seed, 0)), make(map[Kind]int)
		for round := 0; len(s.Deck) > 0; round++ {
			for _, card := range rng.Perm(len(s.Deck)) {
				f := Fault{Mix: s.Deck[card], Hold: 2*time.Second + time.Duration(rng.IntN(61))*100*time.Millisecond}
				if len(s.Holds) > 0 {
					f.Hold = s.Holds[round%len(s.Holds)]
				}
				f.Parts = partsOf(f.Mix, rng.Uint64(), turns, int(s.Seed%60))
				if !yield(f) {
					return
				}
			}
		}
	}
}

func partsOf(m Mix, seed uint64, turns map[Kind]int, firstTurn int) []Part {
	parts, shift := make([]Part, len(m)), 0
	for i, k := range m {
		parts[i] = Part{Kind: k, Turn: firstTurn + turns[k], seed: seed, shift: shift}
		turns[k]++
		if !k.Noise() {
			shift++
		}
	}
	return parts
}

// Order returns the members, numbered from 0, with the victim first. The parts of one fault have different victims.
func (p Part) Order(members int) []int {
	order := rand.New(rand.NewPCG(p.seed, 0)).Perm(members)
	return slices.Concat(order[p.shift%members:], order[:p.shift%members])
}

// Links says which members cannot send to which others.
type Links struct {
	// Minority is cut off from Majority. A member that is in neither reaches both.
	Minority, Majority []int
	// Deaf and Mute say that the minority receives, or sends, nothing.
	Deaf, Mute bool
}

// Links returns the cut of a partition.
func (p Part) Links(members int) Links {
	order, few := p.Order(members), (members-1)/2
	switch p.Kind {
	case Bridge:
		return Links{order[:few], order[few+1:], true, true}
	case OneWay:
		return Links{order[:1], order[1:], p.Turn%2 == 0, p.Turn%2 == 1}
	default:
		few -= p.Turn % max(few, 1)
		return Links{order[:few], order[few:], true, true}
	}
}

// Blocked reports whether packets from one member to another are dropped.
func (l Links) Blocked(from, to int) bool {
	return l.Mute && slices.Contains(l.Minority, from) && slices.Contains(l.Majority, to) ||
		l.Deaf && slices.Contains(l.Majority, from) && slices.Contains(l.Minority, to)
}

// Quorate reports whether a member and two of a key's three owners all reach one another both ways.
func (l Links) Quorate(member int, owners []int) bool {
	joined := func(a, b int) bool { return !l.Blocked(a, b) && !l.Blocked(b, a) }
	for i, a := range owners {
		for _, b := range owners[:i] {
			if joined(a, b) && joined(member, a) && joined(member, b) {
				return true
			}
		}
	}
	return false
}
