package command

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/proto"
)

// Apply applies operations to a key. They must all be for the same data type, such as a hash. Apply fails if
// the key exists but has no data of that type. Operations that do not fit into one atomic write are split
// over several.
func (c *Call) Apply(key kv.Key, ops ...coordinator.Op) (done []coordinator.OpDone, err error) {
	for len(ops) > 0 {
		n := OpsPerStep(ops)
		some, err := c.ApplyStep(key, coordinator.PreconditionKind, ops[:n]...)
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

// ForwardIfLarge keeps a command atomic when its items do not fit into one ordinary write. It forwards such a
// command to the key's home, the replica that orders its writes. Each item takes argsPerItem arguments.
//
// It does not forward if the command is small, the bucket is not linearizable, or a member may still run
// Starling 0.3. It then returns done == false, and the caller must apply the changes itself, in several
// writes if necessary.
func (c *Call) ForwardIfLarge(argsPerItem int) (done bool, err error) {
	if c.InProcedure {
		return false, nil
	}
	items, size := (len(c.Args)-2)/argsPerItem, TotalLength(c.Args[2:])
	if items <= 1 || items <= coordinator.MaxOps && size <= coordinator.MaxMutationBytes/2 || !c.HasHomes() || c.HasOldMember() {
		return false, nil
	}
	if size > coordinator.MaxStepBytes {
		return true, errCommandTooLarge
	}
	err = c.ForwardToHome(c.Key(1))
	e, _ := errors.AsType[*kv.Error](err)
	return e == nil || e.Code != kv.CodeTooLarge || e.RetryAfter == 0, err
}

// ApplyStep applies operations to a key in one atomic write, provided that the precondition holds.
func (c *Call) ApplyStep(key kv.Key, precondition coordinator.Precondition, ops ...coordinator.Op) (coordinator.MutationResult, error) {
	return c.Mutate(coordinator.Mutation{Options: c.Options(), Key: key, Precondition: precondition, Ops: ops})
}

// OpsPerStep returns how many of the leading operations fit into one atomic write.
func OpsPerStep(ops []coordinator.Op) int {
	size := 0
	for i, op := range ops {
		if size += op.Size(); i > 0 && size > coordinator.MaxMutationBytes || i == coordinator.MaxOps {
			return i
		}
	}
	return len(ops)
}

// ReplaceValue sets a key to a string value, and removes any collection that the key holds. It reports
// whether it wrote the value. With op.Exclusive, it writes only if the key does not exist.
func (c *Call) ReplaceValue(key kv.Key, op coordinator.Op) (bool, error) {
	_, err := c.overwriteKey(key, op)
	if proto.HasCode(err, kv.CodePrecondition) {
		return false, nil
	}
	return err == nil, err
}

// overwriteKey sets or removes a key's value and removes all its collection items. It reports whether the key
// existed. If op is exclusive (create-only) and the key has items, it fails instead.
func (c *Call) overwriteKey(key kv.Key, op coordinator.Op) (was bool, err error) {
	op.Item = coordinator.Item{}
	done, err := c.ApplyStep(key, coordinator.PreconditionNoItems, op)
	if !proto.HasCode(err, kv.CodePrecondition) || op.Exclusive {
		return err == nil && done.Ops[0].Was, err
	}
	if !c.InProcedure && c.HasHomes() {
		if was, err = c.replaceAtHome(key, op); !IsTooLarge(err) {
			return was, err
		}
	}
	// write the value before removing the items, so that the key never appears missing
	if !c.InProcedure && op.Verb == coordinator.VerbSet {
		if _, err = c.ApplyStep(key, coordinator.PreconditionAny, op); err == nil {
			_, err = c.ClearItems(key)
		}
		return true, err
	}
	removed, err := c.ClearItems(key)
	if err != nil {
		return false, err
	}
	done, err = c.ApplyStep(key, coordinator.PreconditionAny, op)
	return err == nil && (removed > 0 || done.Ops[0].Was), err
}

// replaceAtHome removes a key's collection items and sets or removes its value. It does so atomically at the
// key's home, the replica that orders its writes.
func (c *Call) replaceAtHome(key kv.Key, op coordinator.Op) (was bool, err error) {
	if op.Verb != coordinator.VerbSet {
		return RepeatClear(func() ([]byte, error) { return c.RunAtHome(key, []byte(ProcClear), []byte(key.Name)) })
	}
	// To set an expiry, forward the original SET, SETEX or PSETEX command. Otherwise a plain SET is enough.
	args := c.Args
	if op.Ends == 0 {
		args = [][]byte{[]byte("set"), []byte(key.Name), op.Value}
	}
	reply, err := c.RunAtHome(key, args...)
	// The arguments are known to be valid, so an error reply can only mean that the old collection is too
	// large to remove atomically.
	if err == nil && proto.IsError(reply) {
		err = errCommandTooLarge
	}
	return true, err
}

// IsTooLarge reports whether a command, script or transaction was refused because its changes do not fit into
// one atomic write.
func IsTooLarge(err error) bool {
	return proto.HasCode(err, kv.CodeBadRequest) || proto.HasCode(err, kv.CodeTooLarge)
}

// DeleteKey removes all data of a key, and reports whether the key existed.
func (c *Call) DeleteKey(key kv.Key) (bool, error) {
	return c.overwriteKey(key, coordinator.Op{Verb: coordinator.VerbRemove})
}

// UpdateValue replaces a key's value with the result of the function next, and keeps the key's expiry. That
// function receives nil for a missing value, and may return nil to store nothing. The command must have
// exclusive access to the key; see [Call.InProcedure].
func (c *Call) UpdateValue(key kv.Key, next func(old []byte) ([]byte, error)) ([]byte, error) {
	old, err := c.Read(coordinator.Query{Key: key}, 0)
	if err != nil {
		return nil, err
	}
	value, err := next(old.Own.Data)
	if err != nil || value == nil || old.Own.Exists && bytes.Equal(value, old.Own.Data) {
		return value, err
	}
	_, err = c.ApplyStep(key, coordinator.PreconditionKind, coordinator.Op{Verb: coordinator.VerbSet, Value: value, Ends: old.Expiry})
	return value, err
}

// ProcClear names the internal command that removes everything stored under the key in its argument. No
// client can send this name.
const ProcClear = "\x00clear"

// ClearAgain is the reply of [ProcClear] if the key still holds data, so that the caller must send the
// command again.
const ClearAgain = "more"

// RepeatClear deletes all data of a key at its home, the replica that orders its writes. It calls send, which
// makes a ProcClear request, until all records are gone. A long list or stream needs several requests, but looks empty
// to clients after the first.
func RepeatClear(send func() (reply []byte, err error)) (removed bool, err error) {
	for {
		reply, err := send()
		if err == nil && proto.IsError(reply) { // ProcClear replies with an error only if the key is too large to delete atomically
			return removed, errCommandTooLarge
		}
		if err == nil && string(reply) != ":0\r\n" {
			removed = true
		}
		if err != nil || string(reply) != ClearAgain {
			return removed, err
		}
	}
}
