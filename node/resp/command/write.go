package command

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/proto"
)

// This file has what handlers change keys by.

// Apply changes what stands under a key in one kind. If the key has others alone, that is
// an error. More operations than one step takes are done in several.
func (c *Call) Apply(key kv.Key, ops ...coordinator.Op) (done []coordinator.OpDone, err error) {
	for len(ops) > 0 {
		n := OpsPerStep(ops)
		some, err := c.ApplyStep(key, coordinator.PremiseKind, ops[:n]...)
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

// ForwardIfLarge has the key's home run a command whose items, of so many words each, do not fit into one edit. The
// command is then atomic. If done is false, the caller changes the items itself, in several edits if need be: the key
// has no home, or not all members are known to be upgraded.
func (c *Call) ForwardIfLarge(wordsPerItem int) (done bool, err error) {
	if c.InProcedure {
		return false, nil
	}
	items, size := (len(c.Args)-2)/wordsPerItem, TotalLength(c.Args[2:])
	if items <= 1 || items <= coordinator.MaxOps && size <= coordinator.MaxEditBytes/2 || !c.HasHomes() || c.HasOldMember() {
		return false, nil
	}
	if size > coordinator.MaxStepBytes {
		return true, errCommandTooLarge
	}
	err = c.ForwardToHome(c.Key(1))
	e, _ := errors.AsType[*kv.Error](err)
	return e == nil || e.Code != kv.CodeTooLarge || e.RetryAfter == 0, err
}

// ApplyStep is one step of an edit.
func (c *Call) ApplyStep(key kv.Key, premise coordinator.Premise, ops ...coordinator.Op) (coordinator.Edited, error) {
	return c.Mutate(coordinator.Edit{Options: c.Options(), Key: key, Premise: premise, Ops: ops})
}

// OpsPerStep returns how many of the operations are done at once.
func OpsPerStep(ops []coordinator.Op) int {
	size := 0
	for i, op := range ops {
		if size += op.Size(); i > 0 && size > coordinator.MaxEditBytes || i == coordinator.MaxOps {
			return i
		}
	}
	return len(ops)
}

// ReplaceValue writes a value in place of all that stands under a key; if it is exclusive, only
// where nothing does. It reports whether it was written.
func (c *Call) ReplaceValue(key kv.Key, op coordinator.Op) (bool, error) {
	_, err := c.overwriteKey(key, op)
	if proto.HasCode(err, kv.CodePrecondition) {
		return false, nil
	}
	return err == nil, err
}

// overwriteKey does an operation on the value of a key where no items stand under it. Those that
// do are removed, unless the operation is exclusive.
func (c *Call) overwriteKey(key kv.Key, op coordinator.Op) (was bool, err error) {
	op.Item = coordinator.Item{}
	done, err := c.ApplyStep(key, coordinator.PremiseValue, op)
	if !proto.HasCode(err, kv.CodePrecondition) || op.Exclusive {
		return err == nil && done.Ops[0].Was, err
	}
	if !c.InProcedure && c.HasHomes() {
		if was, err = c.replaceAtHome(key, op); !IsTooLarge(err) {
			return was, err
		}
	}
	if !c.InProcedure && op.Verb == coordinator.VerbSet { // the value goes first, so that the key exists at all times
		if _, err = c.ApplyStep(key, coordinator.PremiseAny, op); err == nil {
			_, err = c.ClearItems(key)
		}
		return true, err
	}
	removed, err := c.ClearItems(key)
	if err != nil {
		return false, err
	}
	done, err = c.ApplyStep(key, coordinator.PremiseAny, op)
	return err == nil && (removed > 0 || done.Ops[0].Was), err
}

// replaceAtHome has the home of a key remove its items and set or remove its value, atomically.
func (c *Call) replaceAtHome(key kv.Key, op coordinator.Op) (was bool, err error) {
	if op.Verb != coordinator.VerbSet {
		removed, err := c.clearAtHome(key)
		return removed > 0, err
	}
	words := c.Args // SET, SETEX or PSETEX with an expiry
	if op.Ends == 0 {
		words = [][]byte{[]byte("set"), []byte(key.Name), op.Value}
	}
	answer, err := c.RunAtHome(key, words...)
	if err == nil && proto.IsError(answer) { // the command is valid, so the collection is too large for one step
		err = errCommandTooLarge
	}
	return true, err
}

// IsTooLarge reports whether a program was refused because it changes more than one step takes.
func IsTooLarge(err error) bool {
	return proto.HasCode(err, kv.CodeBadRequest) || proto.HasCode(err, kv.CodeTooLarge)
}

// DeleteKey removes all that stands under a key, and reports whether there was anything.
func (c *Call) DeleteKey(key kv.Key) (bool, error) {
	return c.overwriteKey(key, coordinator.Op{Verb: coordinator.VerbRemove})
}

// UpdateValue makes a new value of the old one, which is nil if there is none, and stores it unless it
// is nil. The key ends as it did. It is for commands that run at an owner.
func (c *Call) UpdateValue(key kv.Key, next func(old []byte) ([]byte, error)) ([]byte, error) {
	old, err := c.Read(coordinator.Look{Key: key}, 0)
	if err != nil {
		return nil, err
	}
	value, err := next(old.Own.Data)
	if err != nil || value == nil || old.Own.There && bytes.Equal(value, old.Own.Data) {
		return value, err
	}
	_, err = c.ApplyStep(key, coordinator.PremiseKind, coordinator.Op{Verb: coordinator.VerbSet, Value: value, Ends: old.Ends})
	return value, err
}

// ProcClear is the procedure that removes everything stored under the key that is its argument. No client can send this name.
const ProcClear = "\x00clear"

// ClearAgain is answered by a program that clears a key if it must run again.
const ClearAgain = "more"

// clearAtHome has the home of a key remove all that stands under it. Long lists and streams are empty
// after the first step, and gone after some.
func (c *Call) clearAtHome(key kv.Key) (removed int, err error) {
	for {
		answer, err := c.RunAtHome(key, []byte(ProcClear), []byte(key.Name))
		if err == nil && proto.IsError(answer) { // the key is too large for one step
			return removed, errCommandTooLarge
		}
		if err == nil && string(answer) != ":0\r\n" {
			removed = 1
		}
		if err != nil || string(answer) != ClearAgain {
			return removed, err
		}
	}
}
