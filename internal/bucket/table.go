package bucket

import (
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/kv"
)

// Bounds of what is created. Tables merge without one, so that all nodes end alike.
const (
	// MaxBuckets is how many buckets have properties at once, at most.
	MaxBuckets = 1000
	// MaxBytes is how large a table may be for another name to enter it. Names of
	// deleted buckets stay in it.
	MaxBytes = 256 << 10
)

// Errors of changes.
var (
	// ErrUnknown says that there are no properties.
	ErrUnknown = errors.New("the bucket has no properties of its own: it has the defaults of the cluster")
	// ErrRefused is matched by those that make sense, but cannot be made now. Each says
	// what to do.
	ErrRefused = errors.New("the bucket stays as it is")
	ErrPolicy  = fmt.Errorf("%w: one that shows the latest value alone (policy lww) does not go back to siblings; "+
		"use another one; or, if none of its keys is needed, delete them and the bucket, and create it again", ErrRefused)
	// ErrOldMember refuses a bucket with [kv.GroupSlot] during an upgrade.
	ErrOldMember = fmt.Errorf("%w: a member runs release 0.3, which cannot store a bucket whose name ends in %s; upgrade it, or use %s",
		ErrRefused, kv.GroupSlot, kv.GroupTag)
	ErrFull = fmt.Errorf("%w: %d buckets at most have properties; delete one, or put its name into the keys of another",
		ErrRefused, MaxBuckets)
	ErrLong = fmt.Errorf("%w: the names of all buckets that ever had properties fill their table; "+
		"use the name of a deleted one again, or put the name into the keys of another", ErrRefused)
)

// Table says of each bucket what was made of it. It is a value: changes return a new
// one. The zero Table knows no bucket.
type Table struct {
	entries map[string]Entry // never changed
	digest  uint64
}

func newTable(entries map[string]Entry) Table {
	t := Table{entries: entries}
	if len(entries) > 0 {
		t.digest = xxhash.Sum64(t.Append(nil))
	}
	return t
}

// Digest identifies the content of the table.
func (t Table) Digest() uint64 { return t.digest }

// Get returns what is known of a bucket, which may be that it is deleted; ok is false if
// nobody ever made it.
func (t Table) Get(name string) (e Entry, ok bool) {
	if len(t.entries) == 0 { // as in most clusters
		return Entry{}, false
	}
	e, ok = t.entries[name]
	return e, ok
}

// Names returns the buckets that have properties, in order.
func (t Table) Names() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(t.entries)), func(name string) bool { return t.entries[name].Deleted })
}

// All returns all entries, those of deleted buckets too, in no order.
func (t Table) All() iter.Seq2[string, Entry] { return maps.All(t.entries) }

// Merge returns what a node knows that has heard of both tables. It is commutative,
// associative and idempotent.
func (t Table) Merge(o Table) Table {
	switch {
	case t.digest == o.digest || len(o.entries) == 0:
		return t
	case len(t.entries) == 0:
		return o
	}
	merged := maps.Clone(t.entries)
	for name, e := range o.entries {
		if known, ok := merged[name]; ok {
			e = known.merge(e)
		}
		merged[name] = e
	}
	return newTable(merged)
}

// A Change is what somebody makes of a bucket.
type Change struct {
	Properties

	Policy  Policy
	Keep    bool // the policy that the bucket has, if it exists
	Home    bool // one owner decides about each key, from now on and for good
	Default int  // the n of buckets that choose none
	// Unless names another bucket. If that one exists, nothing changes.
	Unless string
}

// Put creates a bucket, or changes all its properties. by is the node that does so.
func (t Table) Put(name string, c Change, by kv.NodeID, now time.Time) (Table, error) {
	if other, known := t.Get(c.Unless); known && !other.Deleted {
		return t, nil
	}
	e, known := t.Get(name)
	fresh := !known || e.Deleted
	if err := t.admit(name, known, fresh); err != nil {
		return t, err
	}
	at := e.next(by, now)
	switch {
	case fresh:
		e.Life, e.First, e.Created, e.Switched = e.Life+1, at, c.Policy, false
	case c.Keep || c.Policy == e.Policy():
	case c.Policy == LWW:
		e.Switched = true
	default:
		return t, ErrPolicy
	}
	e = e.uses(at.At, e.Wide(c.Default), c.Wide(c.Default))
	e.Last, e.Deleted, e.Properties, e.Homed = at, false, c.Properties, e.Homed || c.Home
	return t.with(name, e), nil
}

// Home has one owner decide about each key of a bucket, from now on and for good.
func (t Table) Home(name string) Table {
	e, known := t.Get(name)
	if e.Homed {
		return t
	}
	e.Homed, e.Deleted = true, e.Deleted || !known
	return t.with(name, e)
}

// Wide is the n of writes that choose none, which is otherwise where the bucket chooses
// none either.
func (p Properties) Wide(otherwise int) int {
	if p.N == 0 {
		return otherwise
	}
	return p.N
}

// Delete takes the properties of a bucket away. otherwise is the n that its keys are
// written with from then on.
func (t Table) Delete(name string, otherwise int, by kv.NodeID, now time.Time) (Table, error) {
	e, known := t.Get(name)
	if !known || e.Deleted {
		return t, ErrUnknown
	}
	at := e.next(by, now)
	e = e.uses(at.At, e.Wide(otherwise), otherwise)
	e.Last, e.Deleted, e.Properties = at, true, Properties{}
	return t.with(name, e), nil
}

// Mixed returns the buckets whose values may have several n, deleted ones too, in order.
func (t Table) Mixed() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(t.entries)), func(name string) bool { return len(t.entries[name].Uses) < 2 })
}

// Migrate says that a node has brought what it holds of a bucket to the present n, as of
// the entry as. Once all members have, values have one n.
func (t Table) Migrate(name string, as Entry, by kv.NodeID, members []kv.NodeID) Table {
	e, known := t.Get(name)
	if !known || !e.sameUses(as) {
		return t // changed since
	}
	if at, done := slices.BinarySearch(e.Migrated, by); !done {
		e.Migrated = slices.Insert(slices.Clone(e.Migrated), at, by)
	}
	if !slices.ContainsFunc(members, func(id kv.NodeID) bool { return !slices.Contains(e.Migrated, id) }) {
		e.Level, e.Migrated = e.Last.At, nil
		e = e.tidied()
	}
	return t.with(name, e)
}

// admit refuses what would outgrow the bounds.
func (t Table) admit(name string, known, fresh bool) error {
	if fresh && len(t.Names()) >= MaxBuckets {
		return ErrFull
	}
	if !known && len(t.Append(nil))+len(name) > MaxBytes {
		return ErrLong
	}
	return nil
}

func (t Table) with(name string, e Entry) Table {
	entries := make(map[string]Entry, len(t.entries)+1)
	maps.Copy(entries, t.entries)
	entries[name] = e
	return newTable(entries)
}
