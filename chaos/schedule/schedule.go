// Package schedule decides which faults a chaos run injects, in which order, on which nodes and for how long.
// It does no I/O, and the same [Schedule] always yields the same faults.
package schedule

import (
	"fmt"
	"iter"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// Kind is a type of fault, as named in the flag --faults.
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
	// exclusiveKinds are the faults that may be combined only with packet noise (delay, loss, duplication or
	// corruption). The cluster guarantees nothing if it loses a disk while other nodes are unreachable.
	exclusiveKinds = []Kind{KillAll, PowerCut, RestartEmpty, RestartOld}
)

// Kinds returns all kinds of faults, in the order in which the parts of a [Mix] are injected.
func Kinds() []Kind {
	return slices.Concat([]Kind{Layout, Kill, Pause}, exclusiveKinds, partitionKinds, noiseKinds,
		[]Kind{SlowDisk, FrozenDisk, FullDisk, FailingDisk, Memory, Descriptors, Processor, Clock})
}

// IsPartition reports whether the fault is a network partition.
func (k Kind) IsPartition() bool { return slices.Contains(partitionKinds, k) }

// IsNoise reports whether the fault delays, drops, duplicates or corrupts packets on all links.
func (k Kind) IsNoise() bool { return slices.Contains(noiseKinds, k) }

// Mix is a combination of faults that are injected together. Its text form is, for example, layout+kill.
type Mix []Kind

func (m Mix) String() string { return joinKinds(m, "+") }

func joinKinds(kinds []Kind, separator string) string {
	names := make([]string, len(kinds))
	for i, k := range kinds {
		names[i] = string(k)
	}
	return strings.Join(names, separator)
}

// ParseMix parses the text form of a [Mix]. It rejects combinations under which the cluster's guarantees do
// not hold or cannot be checked.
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
		return nil, fmt.Errorf("the fault %q is unknown or named twice: choose from %s", names[0], joinKinds(Kinds(), ", "))
	case len(major) > 1 && slices.ContainsFunc(m, func(k Kind) bool { return slices.Contains(exclusiveKinds, k) }):
		return nil, fmt.Errorf("%s: %s can be combined only with %s", text, joinKinds(exclusiveKinds, ", "), joinKinds(noiseKinds, ", "))
	case len(slices.DeleteFunc(slices.Clone(m), func(k Kind) bool { return !k.IsPartition() })) > 1:
		return nil, fmt.Errorf("%s: use only one of %s at a time", text, joinKinds(partitionKinds, ", "))
	case slices.Contains(m, Layout) && slices.Contains(m, FailingDisk):
		return nil, fmt.Errorf("%s: inject layout and failing-disk separately, because the disk check needs a stable layout", text)
	case len(major) > 3:
		return nil, fmt.Errorf("%s: combine at most three faults, not counting %s", text, joinKinds(noiseKinds, ", "))
	}
	return m, nil
}

// DefaultMixes returns the faults that a run injects by default: every kind, and some combinations that are
// harder than their parts.
func DefaultMixes() []Mix {
	mixes := []Mix{noiseKinds, {Layout, Kill}, {Layout, Cut}, {Kill, Pause}, {Kill, Cut}}
	for _, k := range Kinds() {
		if !k.IsNoise() {
			mixes = append(mixes, Mix{k})
		}
	}
	return mixes
}

// Schedule generates faults in rounds. Each round contains every configured combination of faults once, in
// random order, so that a short run does not miss one by chance.
type Schedule struct {
	Seed  uint64
	Mixes []Mix
	// Holds lists fault durations. The first pass through the configured faults uses the first entry, the
	// second pass the next, and so on. If it is empty, each fault lasts a random 2 to 8 s.
	Holds []time.Duration
}

// Fault is one entry of a schedule: a combination of faults and its duration.
type Fault struct {
	Mix   Mix
	Parts []Part // one part for each kind in Mix
	Hold  time.Duration
}

// Part is the portion of a [Fault] that belongs to one kind, such as the kill in kill+cut.
type Part struct {
	Kind Kind
	// Variant increases by one each time this kind of fault occurs. A kind that can be injected in several
	// ways uses it to try each in turn.
	Variant int

	seed  uint64
	shift int
}

// Faults returns the infinite sequence of faults. The sequence is empty if the schedule has no faults
// configured.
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

// VictimOrder returns the member indexes in random order. The first is the member to inject p's fault into.
// When several faults are injected together, each gets a different first member. Packet noise is the
// exception, because it affects all links.
func (p Part) VictimOrder(members int) []int {
	order := rand.New(rand.NewPCG(p.seed, 0)).Perm(members)
	return slices.Concat(order[p.shift%members:], order[:p.shift%members])
}

// Partition describes a network partition between members, which are identified by their indexes.
type Partition struct {
	// Minority and Majority are the two sides. A member that is in neither can reach both.
	Minority, Majority []int
	// BlockInbound drops packets from the majority to the minority, and BlockOutbound drops packets in the
	// other direction.
	BlockInbound, BlockOutbound bool
}

// Partition returns the network partition that this part causes in a cluster with the given number of
// members.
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

// HasQuorum reports whether, during this network partition, the member and two of a key's three replicas
// (owners) can all reach each other in both directions.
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
