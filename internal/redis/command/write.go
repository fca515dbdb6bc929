package command

import (
	"bytes"
	"errors"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// ArgsPerPart is how many arguments a handler processes at a time, if it takes any number of items. That bounds its memory. The
// number is even, so that pairs stay together.
const ArgsPerPart = 4 * coordinator.MaxOps

// Apply applies operations to a key. They must all be for the same data type, such as a hash. Apply fails if
// the key exists but has no data of that type.
func (c *Call) Apply(key kv.Key, ops ...coordinator.Op) ([]coordinator.OpDone, error) {
	if len(ops) == 0 {
		return nil, nil
	}
	return c.Mutate(key, coordinator.PreconditionKind, ops...)
}

// ReplaceValue sets a key to a string value, and removes any collection that the key holds. It reports
// whether it wrote the value. With op.Exclusive, it writes only if the key does not exist.
func (c *Call) ReplaceValue(key kv.Key, op coordinator.Op) (bool, error) {
	_, err := c.Replace(key, op)
	if proto.HasCode(err, kv.CodePrecondition) {
		return false, nil
	}
	return err == nil, err
}

// IsTooLarge reports whether a command, script or transaction was refused because its changes do not fit into
// one atomic write. It is false if an earlier attempt may have been applied, because callers go on in smaller steps.
func IsTooLarge(err error) bool {
	e, ok := errors.AsType[*kv.Error](err)
	return ok && e.Outcome != kv.Unknown && (e.Code == kv.CodeBadRequest || e.Code == kv.CodeTooLarge)
}

// DeleteKey removes all data of a key, and reports whether the key existed.
func (c *Call) DeleteKey(key kv.Key) (bool, error) {
	return c.Replace(key, coordinator.Op{Verb: coordinator.VerbRemove})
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
	return value, c.WriteKeepingExpiry(key, value, &old)
}

// WriteKeepingExpiry stores a key's value with the expiry that the key had when the command read it.
func (c *Call) WriteKeepingExpiry(key kv.Key, value []byte, old *coordinator.QueryResult) error {
	_, err := c.Mutate(key, coordinator.PreconditionKind, coordinator.Op{Verb: coordinator.VerbSet, Value: value, Ends: old.Expiry})
	if err != nil {
		return err
	}
	return c.KeepExemption(key, old)
}

// KeepExemption turns the bucket's default TTL off again after a write of the key's value, if it was off when the
// command read the key. Every new value gets that TTL, even from a command that must keep the key's expiry.
func (c *Call) KeepExemption(key kv.Key, old *coordinator.QueryResult) (err error) {
	if old.IsExemptFromTTL {
		_, err = c.Mutate(key, coordinator.PreconditionNone, coordinator.Op{Verb: coordinator.VerbExpire})
	}
	return err
}
