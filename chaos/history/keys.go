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

// SingleID returns the set of one write.
func SingleID(write int) IDs { return 1 << write }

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

	Returned  IDs
	Corrupt   bool // a value is not, byte for byte, one that a client wrote
	Monotonic bool // the client asked that no later read returns less
	Final     bool // after the last fault was healed and the load had ended
}

// KeyVerdicts holds the verdicts on keys.
type KeyVerdicts struct {
	Set, Register, Session, Resurrection Verdict
	// Acknowledged counts writes, and Lost the acknowledged puts that a final read lacks.
	Acknowledged, Lost int

	falseSiblings, regressions int
}

// CheckKeys judges keys that were written and read with r + w > n.
func CheckKeys(keys []*Key) KeyVerdicts {
	v := KeyVerdicts{
		Set:          Verdict{Checker: "set", Unit: "keys"},
		Register:     Verdict{Checker: "causal register", Unit: "keys"},
		Session:      Verdict{Checker: "session", Unit: "reads"},
		Resurrection: Verdict{Checker: "no resurrection", Unit: "deletes"},
	}
	for _, k := range keys {
		v.checkKey(k)
	}
	v.Register.Note = fmt.Sprintf("%d reads with a false sibling", v.falseSiblings)
	v.Session.Note = fmt.Sprintf("%d plain reads showed less than an earlier one, as they may", v.regressions)
	return v
}

func (v *KeyVerdicts) checkKey(k *Key) {
	verdict := &v.Set
	if k.Register {
		verdict = &v.Register
	}
	for _, w := range k.Writes {
		if w.Outcome == Acknowledged {
			v.Acknowledged++
			if w.Delete {
				v.Resurrection.Checked++
			}
		}
	}
	past, final := k.causalPasts(), false
	for _, r := range k.Reads {
		final = final || r.Final
		v.checkRead(verdict, k, r, k.expectationFor(r, past))
	}
	if verdict.Checked++; !final {
		verdict.AddViolationf("%s could not be read after the faults were healed", k.Name)
	}
}

// causalPasts returns for each write the values that it had seen, and those that these had seen.
func (k *Key) causalPasts() []IDs {
	past := make([]IDs, len(k.Writes))
	for i, w := range k.Writes {
		past[i] = w.Seen
		for j := range i {
			if w.Seen&SingleID(j) != 0 {
				past[i] |= past[j]
			}
		}
	}
	return past
}

// expectation is what the writes of a key require of one read.
type expectation struct {
	possible IDs // puts that may have taken effect when the read ended
	required IDs // puts that were acknowledged before the read began
	replaced IDs // by a value that the read shows
	excused  IDs // by a delete that may have taken effect
	deleted  IDs // by a delete that was acknowledged before the read began
}

func (k *Key) expectationFor(r Read, past []IDs) (d expectation) {
	for i, w := range k.Writes {
		if w.Outcome == Refused || w.Start > r.End {
			continue
		}
		before := w.Outcome == Acknowledged && w.End < r.Start
		if w.Delete {
			d.excused |= past[i]
			if before {
				d.deleted |= past[i]
			}
			continue
		}
		d.possible |= SingleID(i)
		if before {
			d.required |= SingleID(i)
		}
		if r.Returned&SingleID(i) != 0 {
			d.replaced |= past[i]
		}
	}
	return d
}

func (v *KeyVerdicts) checkRead(verdict *Verdict, k *Key, r Read, d expectation) {
	at, covered := r.Start.Round(time.Millisecond), r.Returned|d.replaced|d.excused
	if r.Corrupt || r.Returned&^d.possible != 0 {
		verdict.AddViolationf("%s at %v shows a value that was refused or never written: writes %v, garbled: %t", k.Name, at, r.Returned&^d.possible, r.Corrupt)
	}
	if back := r.Returned & d.deleted; back != 0 {
		v.Resurrection.AddViolationf("%s at %v shows the deleted writes %v", k.Name, at, back)
	}
	if r.Returned&d.replaced != 0 {
		v.falseSiblings++
	}
	v.Session.Checked++
	monotonic, earlier := k.returnedBefore(r)
	switch missing := d.required &^ covered; {
	case missing != 0 && r.Final:
		v.Lost += bits.OnesCount64(uint64(missing))
		verdict.AddViolationf("%s has lost the acknowledged writes %v: it shows %v", k.Name, missing, r.Returned)
	case missing != 0:
		v.Session.AddViolationf("%s at %v misses the acknowledged writes %v: it shows %v", k.Name, at, missing, r.Returned)
	case monotonic&^covered != 0:
		v.Session.AddViolationf("%s at %v misses the writes %v, which a monotonic read had shown", k.Name, at, monotonic&^covered)
	case earlier&^covered != 0:
		v.regressions++
	}
}

// returnedBefore returns the values that monotonic reads, and all reads, had shown before r began.
func (k *Key) returnedBefore(r Read) (monotonic, all IDs) {
	for _, earlier := range k.Reads {
		if earlier.End < r.Start {
			all |= earlier.Returned
			if earlier.Monotonic {
				monotonic |= earlier.Returned
			}
		}
	}
	return monotonic, all
}
