package resp

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// This file has what handlers change keys by.

// edit changes what stands under a key in one kind. If the key has others alone, that is
// an error. More operations than one step takes are done in several.
func (c *Call) edit(key kv.Key, ops ...coordinator.Op) (done []coordinator.OpDone, err error) {
	for len(ops) > 0 {
		n := step(ops)
		some, err := c.change(key, coordinator.PremiseKind, ops[:n]...)
		if err != nil {
			return done, err
		}
		done, ops = append(done, some.Ops...), ops[n:]
	}
	return done, nil
}

var errCommandTooLarge = &kv.Error{
	Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
	Message: fmt.Sprintf("one command may change at most %d MiB, names included: split the change", coordinator.ObjectBytes>>20),
}

// runBulkAtHome has the key's home run a command whose items, of so many words each, do not fit into one edit. The
// command is then atomic. If done is false, the caller changes the items itself, in several edits if need be: the key
// has no home, or not all members are known to be upgraded.
func (c *Call) runBulkAtHome(wordsPerItem int) (done bool, err error) {
	if c.InProcedure {
		return false, nil
	}
	items, size := (len(c.args)-2)/wordsPerItem, totalLength(c.args[2:])
	if items <= 1 || items <= coordinator.MaxOps && size <= coordinator.MaxEditBytes/2 || !c.homed() || c.hasOldMember() {
		return false, nil
	}
	if size > coordinator.MaxStepBytes {
		return true, errCommandTooLarge
	}
	err = c.atOwner(c.key(1))
	e, _ := errors.AsType[*kv.Error](err)
	return e == nil || e.Code != kv.CodeTooLarge || e.RetryAfter == 0, err
}

// change is one step of an edit.
func (c *Call) change(key kv.Key, premise coordinator.Premise, ops ...coordinator.Op) (coordinator.Edited, error) {
	return c.askEdit(coordinator.Edit{Options: c.options(), Key: key, Premise: premise, Ops: ops})
}

// step returns how many of the operations are done at once.
func step(ops []coordinator.Op) int {
	size := 0
	for i, op := range ops {
		if size += op.Size(); i > 0 && size > coordinator.MaxEditBytes || i == coordinator.MaxOps {
			return i
		}
	}
	return len(ops)
}

// replace writes a value in place of all that stands under a key; if it is exclusive, only
// where nothing does. It reports whether it was written.
func (c *Call) replace(key kv.Key, op coordinator.Op) (bool, error) {
	_, err := c.alone(key, op)
	if hasCode(err, kv.CodePrecondition) {
		return false, nil
	}
	return err == nil, err
}

// alone does an operation on the value of a key where no items stand under it. Those that
// do are removed, unless the operation is exclusive.
func (c *Call) alone(key kv.Key, op coordinator.Op) (was bool, err error) {
	op.Item = coordinator.Item{}
	done, err := c.change(key, coordinator.PremiseValue, op)
	if !hasCode(err, kv.CodePrecondition) || op.Exclusive {
		return err == nil && done.Ops[0].Was, err
	}
	if !c.InProcedure && c.homed() {
		if was, err = c.replaceAtHome(key, op); !isTooMuch(err) {
			return was, err
		}
	}
	if !c.InProcedure && op.Verb == coordinator.VerbSet { // the value goes first, so that the key exists at all times
		if _, err = c.change(key, coordinator.PremiseAny, op); err == nil {
			_, err = c.clear(key)
		}
		return true, err
	}
	removed, err := c.clear(key)
	if err != nil {
		return false, err
	}
	done, err = c.change(key, coordinator.PremiseAny, op)
	return err == nil && (removed > 0 || done.Ops[0].Was), err
}

// replaceAtHome has the home of a key remove its items and set or remove its value, atomically.
func (c *Call) replaceAtHome(key kv.Key, op coordinator.Op) (was bool, err error) {
	if op.Verb != coordinator.VerbSet {
		removed, err := c.clearAtHome(key)
		return removed > 0, err
	}
	words := c.args // SET, SETEX or PSETEX with an expiry
	if op.Ends == 0 {
		words = [][]byte{[]byte("set"), []byte(key.Name), op.Value}
	}
	answer, err := c.runAtOwner(key, words...)
	if err == nil && isError(answer) { // the command is valid, so the collection is too large for one step
		err = errCommandTooLarge
	}
	return true, err
}

// isError reports whether a reply is an error.
func isError(answer []byte) bool { return bytes.HasPrefix(answer, []byte("-")) }

// isTooMuch reports whether a program was refused because it changes more than one step takes.
func isTooMuch(err error) bool {
	return hasCode(err, kv.CodeBadRequest) || hasCode(err, kv.CodeTooLarge)
}

// remove removes all that stands under a key, and reports whether there was anything.
func (c *Call) remove(key kv.Key) (bool, error) {
	return c.alone(key, coordinator.Op{Verb: coordinator.VerbRemove})
}

// update makes a new value of the old one, which is nil if there is none, and stores it unless it
// is nil. The key ends as it did. It is for commands that run at an owner.
func (c *Call) update(key kv.Key, next func(old []byte) ([]byte, error)) ([]byte, error) {
	old, err := c.look(coordinator.Look{Key: key}, 0)
	if err != nil {
		return nil, err
	}
	value, err := next(old.Own.Data)
	if err != nil || value == nil || old.Own.There && bytes.Equal(value, old.Own.Data) {
		return value, err
	}
	_, err = c.change(key, coordinator.PremiseKind, coordinator.Op{Verb: coordinator.VerbSet, Value: value, Ends: old.Ends})
	return value, err
}

// eachKey calls do with the keys that the words from the first on name, each once, and
// returns how often it said yes.
func (c *Call) eachKey(first int, do func(*Call, kv.Key) (bool, error)) (yes int64, err error) {
	names := slices.Clone(c.args[first:])
	slices.SortFunc(names, bytes.Compare)
	names = slices.CompactFunc(names, bytes.Equal)
	said := make([]bool, len(names))
	err = c.each(len(names), func(one *Call, i int) (err error) {
		said[i], err = do(one, kv.Key{Bucket: c.Bucket(), Name: string(names[i])})
		return err
	})
	for _, s := range said {
		if s {
			yes++
		}
	}
	return yes, err
}
