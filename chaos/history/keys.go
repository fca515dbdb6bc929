package history

import (
	"fmt"
	"math/bits"
	"time"
)

// MaxWrites is the most writes of one key, so that a set of them is one word.
const MaxWrites = 64

// IDs is a set of writes of one key, by their indexes.
type IDs uint64

// Only returns the set of one write.
func Only(write int) IDs { return 1 << write }

func (s IDs) String() string {
	var all []int
	for ; s != 0; s &= s - 1 {
		all = append(all, bits.TrailingZeros64(uint64(s)))
	}
	return fmt.Sprint(all)
}

// Key is the history of one key, or of one item of a set.
type Key struct {
	Name string
	// Register says that clients replace the value. Other keys are written once, and perhaps deleted.
	Register bool
	Writes   []Write
	Reads    []Read
}

// Write is a put or a delete.
type Write struct {
	Span

	Seen    IDs // the values of the read whose context the write sent
	Delete  bool
	Outcome Outcome
}

// Read is a read that was answered.
type Read struct {
	Span

	Shown     IDs
	Garbled   bool // a value is not, byte for byte, one that a client wrote
	Monotonic bool // the client asked that no later read returns less
	Final     bool // after the last fault was healed and the load had ended
}

// Keys holds the verdicts on keys.
type Keys struct {
	Set, Register, Session, Resurrection Verdict
	// Acknowledged counts writes, and Lost the acknowledged puts that a final read lacks.
	Acknowledged, Lost int

	falseSiblings, regressions int
}

// CheckKeys judges keys that were written and read with r + w > n.
func CheckKeys(keys []*Key) Keys {
	v := Keys{
		Set:          Verdict{Checker: "set", Unit: "keys"},
		Register:     Verdict{Checker: "causal register", Unit: "keys"},
		Session:      Verdict{Checker: "session", Unit: "reads"},
		Resurrection: Verdict{Checker: "no resurrection", Unit: "deletes"},
	}
	for _, k := range keys {
		v.check(k)
	}
	v.Register.Note = fmt.Sprintf("%d reads with a false sibling", v.falseSiblings)
	v.Session.Note = fmt.Sprintf("%d plain reads showed less than an earlier one, as they may", v.regressions)
	return v
}

func (v *Keys) check(k *Key) {
	own := &v.Set
	if k.Register {
		own = &v.Register
	}
	for _, w := range k.Writes {
		if w.Outcome == Acknowledged {
			v.Acknowledged++
			if w.Delete {
				v.Resurrection.Checked++
			}
		}
	}
	past, final := k.pasts(), false
	for _, r := range k.Reads {
		final = final || r.Final
		v.checkRead(own, k, r, k.demand(r, past))
	}
	if own.Checked++; !final {
		own.Breakf("%s could not be read after the faults were healed", k.Name)
	}
}

// pasts returns for each write the values that it had seen, and those that these had seen.
func (k *Key) pasts() []IDs {
	past := make([]IDs, len(k.Writes))
	for i, w := range k.Writes {
		past[i] = w.Seen
		for j := range i {
			if w.Seen&Only(j) != 0 {
				past[i] |= past[j]
			}
		}
	}
	return past
}

// demand is what the writes of a key require of one read.
type demand struct {
	possible IDs // puts that may have taken effect when the read ended
	required IDs // puts that were acknowledged before the read began
	replaced IDs // by a value that the read shows
	excused  IDs // by a delete that may have taken effect
	deleted  IDs // by a delete that was acknowledged before the read began
}

func (k *Key) demand(r Read, past []IDs) (d demand) {
	for i, w := range k.Writes {
		if w.Outcome == Refused || w.Begun > r.Ended {
			continue
		}
		before := w.Outcome == Acknowledged && w.Ended < r.Begun
		if w.Delete {
			d.excused |= past[i]
			if before {
				d.deleted |= past[i]
			}
			continue
		}
		d.possible |= Only(i)
		if before {
			d.required |= Only(i)
		}
		if r.Shown&Only(i) != 0 {
			d.replaced |= past[i]
		}
	}
	return d
}

func (v *Keys) checkRead(own *Verdict, k *Key, r Read, d demand) {
	at, covered := r.Begun.Round(time.Millisecond), r.Shown|d.replaced|d.excused
	if r.Garbled || r.Shown&^d.possible != 0 {
		own.Breakf("%s at %v shows a value that was refused or never written: writes %v, garbled: %t", k.Name, at, r.Shown&^d.possible, r.Garbled)
	}
	if back := r.Shown & d.deleted; back != 0 {
		v.Resurrection.Breakf("%s at %v shows the deleted writes %v", k.Name, at, back)
	}
	if r.Shown&d.replaced != 0 {
		v.falseSiblings++
	}
	v.Session.Checked++
	promised, hoped := k.shownBefore(r)
	switch missing := d.required &^ covered; {
	case missing != 0 && r.Final:
		v.Lost += bits.OnesCount64(uint64(missing))
		own.Breakf("%s has lost the acknowledged writes %v: it shows %v", k.Name, missing, r.Shown)
	case missing != 0:
		v.Session.Breakf("%s at %v misses the acknowledged writes %v: it shows %v", k.Name, at, missing, r.Shown)
	case promised&^covered != 0:
		v.Session.Breakf("%s at %v misses the writes %v, which a monotonic read had shown", k.Name, at, promised&^covered)
	case hoped&^covered != 0:
		v.regressions++
	}
}

// shownBefore returns the values that monotonic reads, and all reads, had shown before r began.
func (k *Key) shownBefore(r Read) (monotonic, all IDs) {
	for _, earlier := range k.Reads {
		if earlier.Ended < r.Begun {
			all |= earlier.Shown
			if earlier.Monotonic {
				monotonic |= earlier.Shown
			}
		}
	}
	return monotonic, all
}
