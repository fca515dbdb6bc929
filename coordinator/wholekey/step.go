package wholekey

import (
	"slices"
	"strings"

	"github.com/starling-kv/starling/kv"
)

// Step changes keys of one group together.
type Step struct {
	Changes []Change // sorted by key
	// Journal, if not 0, identifies the home's list of the keys that clients have written since the step's author read the
	// group: see [Store.StartJournal]. The step is refused unless it can also undo those writes.
	Journal uint32
	// Reserve holds changes that are made only if the journal lists their keys. It is sorted by key.
	Reserve []Change
	// RemovesOthers deletes the keys of the journal that neither Changes nor Reserve has.
	RemovesOthers bool
}

// Outcome is the result of a step.
type Outcome struct {
	Changed bool
	// Unexpected names a key that a client has written, and because of which the step was refused.
	Unexpected string
	// LacksJournal means that the step was refused because the home has changed, or has dropped the journal.
	LacksJournal bool
	// Discarded names the keys in which a forced change has replaced data that its author had not seen.
	Discarded []string
}

// coverWrites returns the step's changes, with one for each of the written keys. If that is impossible, it returns such a key.
func (s *Step) coverWrites(written []string) (changes []Change, uncovered string) {
	compareName := func(c Change, name string) int { return strings.Compare(c.Key.Name, name) }
	changes = slices.Clone(s.Changes)
	for _, name := range written {
		_, isPlanned := slices.BinarySearchFunc(s.Changes, name, compareName)
		switch i, isReserved := slices.BinarySearchFunc(s.Reserve, name, compareName); {
		case isPlanned:
		case isReserved:
			changes = append(changes, s.Reserve[i])
		case s.RemovesOthers:
			changes = append(changes, Change{Key: kv.Key{Bucket: changes[0].Key.Bucket, Name: name}, Guard: &Guard{IsForced: true}})
		default:
			return nil, name
		}
	}
	slices.SortFunc(changes, func(a, b Change) int { return compareName(a, b.Key.Name) })
	return changes, ""
}
