package bucket

import (
	"cmp"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
)

// Limits on creating buckets. Merging two tables ignores these limits, so that all nodes converge.
const (
	// MaxBuckets is the maximum number of buckets that have properties at the same time.
	MaxBuckets = 1000
	// MaxBytes is the encoded table size above which no new bucket name is accepted. Deleted buckets count
	// toward it.
	MaxBytes = 256 << 10
)

// Errors returned by changes to a table.
var (
	// ErrUnknown means that the bucket was never created or has been deleted.
	ErrUnknown = errors.New("the bucket has no properties of its own: it uses the cluster's defaults")
	// ErrRefused is wrapped by the errors for changes that are valid but cannot be made now. Each of them
	// names a remedy.
	ErrRefused = errors.New("the bucket was not changed")
	ErrPolicy  = fmt.Errorf("%w: the policy cannot be changed from lww (last write wins) back to siblings; "+
		"use another bucket, or delete this one with keep_keys=true (--keep-keys) and create it again", ErrRefused)
	ErrTooManyBuckets = fmt.Errorf("%w: at most %d buckets can have properties; delete one, or use a key prefix in an existing bucket",
		ErrRefused, MaxBuckets)
	ErrTableTooLarge = fmt.Errorf("%w: the bucket table is full, because it also keeps the names of deleted buckets; "+
		"reuse the name of a deleted bucket, or use a key prefix in an existing bucket", ErrRefused)
)

// Table maps bucket names to their entries. It is immutable: changes return a new Table. The zero Table is
// empty.
type Table struct {
	entries map[string]Entry // never modified after construction
	digest  uint64

	minReapAfter time.Duration
	maxN         int
	linked       *[]string // nil without links; a pointer, because every request copies the Table
}

func newTable(entries map[string]Entry) Table {
	t := Table{entries: entries}
	if len(entries) > 0 {
		t.digest = xxhash.Sum64(t.Append(nil))
	}
	var linked []string
	for name, e := range entries {
		if e.IsLinked() {
			linked = append(linked, name)
		}
		t.maxN = max(t.maxN, e.N)
		if e.ReapAfter != 0 && (t.minReapAfter == 0 || e.ReapAfter < t.minReapAfter) {
			t.minReapAfter = e.ReapAfter
		}
	}
	if slices.Sort(linked); len(linked) > 0 {
		t.linked = &linked
	}
	return t
}

// MinReapAfter returns the shortest ReapAfter of all buckets, or 0 if none sets it.
func (t Table) MinReapAfter() time.Duration { return t.minReapAfter }

// MaxN returns the largest n that a bucket sets, or 0 if none sets it.
func (t Table) MaxN() int { return t.maxN }

// Digest returns a hash of the table's contents.
func (t Table) Digest() uint64 { return t.digest }

// Get returns a bucket's entry, which may be marked as deleted. ok is false if the bucket was never created.
func (t Table) Get(name string) (e Entry, ok bool) {
	if len(t.entries) == 0 { // fast path: most clusters have no bucket properties
		return Entry{}, false
	}
	e, ok = t.entries[name]
	return e, ok
}

// Has reports whether a bucket has been created and is not deleted.
func (t Table) Has(name string) bool {
	e, known := t.Get(name)
	return known && !e.Deleted
}

// Names returns the sorted names of the buckets that are not deleted.
func (t Table) Names() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(t.entries)), func(name string) bool { return t.entries[name].Deleted })
}

// All iterates over all entries, including deleted buckets, in no particular order.
func (t Table) All() iter.Seq2[string, Entry] { return maps.All(t.entries) }

// Merge combines two tables. It is commutative, associative and idempotent.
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

// A Change is a request to create or update a bucket.
type Change struct {
	Properties

	Policy     Policy
	KeepPolicy bool // ignore Policy if the bucket already exists
	Home       bool // make the bucket linearizable, permanently
	DefaultN   int  // the cluster's default replication factor
	// UnlessRival makes the change have no effect if the bucket is meant for a Redis database that already uses another one.
	UnlessRival bool
	// AwaitMigration makes the request wait briefly for the migration that turning homes on starts.
	AwaitMigration bool
}

// Put creates a bucket or replaces all of its properties. The argument by is the node that makes the change.
func (t Table) Put(name string, c Change, by kv.NodeID, now time.Time) (Table, error) {
	if _, _, hasRival := FindRedisRival(name, t.Has); hasRival && c.UnlessRival {
		return t, nil
	}
	e, known := t.Get(name)
	fresh := !known || e.Deleted
	if err := t.checkLimits(name, known, fresh); err != nil {
		return t, err
	}
	if err := cmp.Or(t.checkRedisName(name), t.CheckFeatures(name, c.findFeatures(e))); err != nil {
		return t, err
	}
	at := e.nextStamp(by, now)
	switch {
	case fresh:
		e.Generation, e.First, e.Created, e.Switched = e.Generation+1, at, c.Policy, false
	case c.KeepPolicy || c.Policy == e.Policy():
	case c.Policy == LWW:
		e.Switched = true
	default:
		return t, ErrPolicy
	}
	e = e.withFactorChange(at.At, e.NOrDefault(c.DefaultN), c.NOrDefault(c.DefaultN))
	e.Last, e.Deleted, e.Properties, e.HasHomes = at, false, c.Properties, e.HasHomes || c.Home
	return t.withEntry(name, e), nil
}

// EnableHomes makes a bucket linearizable, permanently: one replica, the key's home, orders the writes of
// each key.
func (t Table) EnableHomes(name string) Table {
	e, known := t.Get(name)
	if e.HasHomes {
		return t
	}
	e.HasHomes, e.Deleted = true, e.Deleted || !known
	return t.withEntry(name, e)
}

// MarkLeaderless sets [Entry.LeaderlessUntil] in a bucket that has just got homes. hasChange is true if the bucket's latest
// change has turned them on, and false after [Table.EnableHomes].
func (t Table) MarkLeaderless(name string, hasChange bool) Table {
	e, _ := t.Get(name)
	if e.LeaderlessUntil, e.Migrated = e.Last.At, nil; !hasChange {
		e.LeaderlessUntil = max(e.Last.At, e.MigratedAt) + 1 // the change is no earlier, so its own mark replaces this one
	}
	return t.withEntry(name, e)
}

// NOrDefault returns the bucket's replication factor, or defaultN if the bucket sets none.
func (p Properties) NOrDefault(defaultN int) int {
	if p.N == 0 {
		return defaultN
	}
	return p.N
}

// Delete removes a bucket's properties and indexes, but not its keys. Clients can still write to the bucket, and those
// writes use the replication factor defaultN.
func (t Table) Delete(name string, defaultN int, by kv.NodeID, now time.Time) (Table, error) {
	if err := t.CheckFeatures(name, Deletion); err != nil {
		return t, err
	}
	e, known := t.Get(name)
	if !known || e.Deleted {
		return t, ErrUnknown
	}
	at := e.nextStamp(by, now)
	e = e.withFactorChange(at.At, e.NOrDefault(defaultN), defaultN)
	e.Last, e.Deleted, e.Properties = at, true, Properties{}
	e.indexes = e.indexes.drop(func(index.Definition) bool { return true })
	return t.withEntry(name, e), nil
}

// Migrating returns the sorted names of the buckets, including deleted ones, whose values may not all have
// the current replication factor yet.
func (t Table) Migrating() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(t.entries)), func(name string) bool { return !t.entries[name].IsMigrating() })
}

// MarkMigrated records that a node has migrated its values of a bucket to the current replication factor. The
// parameter "by" is that node, and "as" is the bucket's entry at the start of the migration. If the bucket
// has changed since then, MarkMigrated does nothing. Once all members have finished, the table forgets the
// older factors.
func (t Table) MarkMigrated(name string, as Entry, by kv.NodeID, members []kv.NodeID) Table {
	e, known := t.Get(name)
	if !known || !e.sameUses(as) {
		return t // the bucket has changed since the migration started
	}
	if at, done := slices.BinarySearch(e.Migrated, by); !done {
		e.Migrated = slices.Insert(slices.Clone(e.Migrated), at, by)
	}
	if !slices.ContainsFunc(members, func(id kv.NodeID) bool { return !slices.Contains(e.Migrated, id) }) {
		e.MigratedAt, e.Migrated = max(e.Last.At, e.LeaderlessUntil), nil
		e = e.normalizeUses()
	}
	return t.withEntry(name, e)
}

// checkLimits rejects a change that would exceed MaxBuckets or MaxBytes.
func (t Table) checkLimits(name string, known, fresh bool) error {
	if fresh && len(t.Names()) >= MaxBuckets {
		return ErrTooManyBuckets
	}
	if !known && len(t.Append(nil))+len(name) > MaxBytes {
		return ErrTableTooLarge
	}
	return nil
}

func (t Table) withEntry(name string, e Entry) Table {
	entries := make(map[string]Entry, len(t.entries)+1)
	maps.Copy(entries, t.entries)
	entries[name] = e
	return newTable(entries)
}
