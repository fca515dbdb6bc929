package history

import (
	"fmt"
	"math/bits"
	"time"
)

// MaxWrites is the maximum number of writes to one key, so that a set of writes fits in [IDs].
const MaxWrites = 64

// IDs is a bit set of the writes to one key. Bit i stands for Key.Writes[i].
type IDs uint64

// SingleID returns the set that contains only the write with the given index.
func SingleID(write int) IDs { return 1 << write }

func (s IDs) String() string {
	var all []int
	for ; s != 0; s &= s - 1 {
		all = append(all, bits.TrailingZeros64(uint64(s)))
	}
	return fmt.Sprint(all)
}

// Key is the history of one key, or of one member of a set.
type Key struct {
	Name string
	// Register is true if clients overwrite the key repeatedly. Other keys are written once, and possibly
	// deleted.
	Register bool
	// Strict forbids a read to return a value that an acknowledged put has replaced, even as a sibling of that put.
	Strict bool
	Writes []Write
	Reads  []Read
}

// Write records a put or a delete.
type Write struct {
	Span

	Seen    IDs // the writes that this one replaces: those that the client's preceding read returned
	Delete  bool
	Outcome Outcome
}

// Read records a successful read.
type Read struct {
	Span

	Returned  IDs
	Corrupt   bool // a returned value is not byte-for-byte equal to any written value
	Monotonic bool // the client requested that no later read return an older state than this one
	Final     bool // the read was made after the last fault had healed and the load had stopped
}

// KeyVerdicts holds the results of [CheckKeys].
type KeyVerdicts struct {
	Set, Register, Session, Resurrection Verdict
	// Acknowledged is the number of acknowledged writes. Lost is the number of acknowledged puts that are
	// missing from a final read.
	Acknowledged, Lost int

	falseSiblings, regressions int
}

// CheckKeys checks the histories of keys for lost writes, stale reads and resurrected values. The keys must
// have been written and read with r + w > n.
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
	v.Register.Note = fmt.Sprintf("%d reads returned a replaced value as a sibling", v.falseSiblings)
	v.Session.Note = fmt.Sprintf("%d non-monotonic reads went back in time, which is allowed", v.regressions)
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

// causalPasts returns, for each write, the set of writes that it replaces directly or transitively.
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

// expectation classifies the writes to a key by whether one particular read may, must or must not return
// them.
type expectation struct {
	possible IDs // puts that may have taken effect before the read ended
	required IDs // puts that were acknowledged before the read began
	replaced IDs // puts that were replaced by a value which the read returned
	excused  IDs // puts that the read may omit, because a delete might have removed them
	deleted  IDs // puts that were replaced by a delete which was acknowledged before the read began
	outdated IDs // puts that were directly replaced by a required put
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
			d.outdated |= w.Seen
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
		verdict.AddViolationf("a read of %s at %v returned rejected or unwritten values %v, corrupt: %t",
			k.Name, at, r.Returned&^d.possible, r.Corrupt)
	}
	if back := r.Returned & d.deleted; back != 0 {
		first := k.Writes[bits.TrailingZeros64(uint64(back))]
		v.Resurrection.AddViolationf("a read of %s at %v returned the deleted writes %v; the first ran from %v to %v, acknowledged: %t",
			k.Name, at, back, first.Start.Round(time.Millisecond), first.End.Round(time.Millisecond), first.Outcome == Acknowledged)
	}
	if back := r.Returned & d.outdated; k.Strict && back != 0 {
		verdict.AddViolationf("a read of %s at %v returned the replaced writes %v", k.Name, at, back)
	}
	if r.Returned&d.replaced != 0 {
		v.falseSiblings++
	}
	v.Session.Checked++
	monotonic, earlier := k.returnedBefore(r)
	switch missing := d.required &^ covered; {
	case missing != 0 && r.Final:
		v.Lost += bits.OnesCount64(uint64(missing))
		verdict.AddViolationf("%s has lost the acknowledged writes %v: the final read returned %v", k.Name, missing, r.Returned)
	case missing != 0:
		v.Session.AddViolationf("a read of %s at %v missed the acknowledged writes %v: it returned %v", k.Name, at, missing, r.Returned)
	case monotonic&^covered != 0:
		v.Session.AddViolationf("a read of %s at %v missed the writes %v, which a monotonic read had returned", k.Name, at, monotonic&^covered)
	case earlier&^covered != 0:
		v.regressions++
	}
}

// returnedBefore looks at the reads that ended before r started, and collects the writes that they returned.
// The first result includes only monotonic reads, and the second includes all reads.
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
