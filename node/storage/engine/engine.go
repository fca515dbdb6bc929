package engine

import (
	"bytes"
	"time"
)

// Engine is an ordered map of byte strings on a disk. Keys are ordered
// bytewise. All methods but Commit may be called by many goroutines at once,
// also during a Commit; after Close they return [ErrClosed].
//
// What an engine promises about crashes:
//
//   - a batch is there wholly or not at all;
//   - once a Commit with sync returned nil, its batch and every batch committed
//     before it survive anything that the disk survives;
//   - of the later batches any part may be lost, not only the last ones;
//   - what Open finds on the disk counts as synced.
//
// Package enginetest holds the tests that every engine passes.
type Engine interface {
	// Get returns the value of key, which the caller owns, or [ErrNotFound].
	Get(key []byte) ([]byte, error)

	// Scan calls fn for each key from <= key < to in ascending order, as they
	// were at one moment between the call and the first fn; a nil to is the end
	// of all keys. Key and value are fn's to keep. An error of fn ends the scan
	// and is returned as it is.
	Scan(from, to []byte, fn func(key, value []byte) error) error

	// ScanBack is Scan in descending order.
	ScanBack(from, to []byte, fn func(key, value []byte) error) error

	// Snapshot returns the present state, which later commits do not change. It
	// does not delay commits or Close.
	Snapshot() (EngineSnapshot, error)

	// Commit applies b at once and, if sync, makes it and all earlier batches
	// durable; an empty b with sync makes the earlier ones durable. It keeps
	// the slices of b's operations, not b itself. It is called by one goroutine
	// at a time. After an error that wraps [ErrDiskFull] or [ErrTooLarge]
	// nothing of b was applied; after any other error nobody knows, and reads
	// may see b or not.
	Commit(b *Batch, sync bool) error

	// MaxBatch returns the largest [Batch.Size] that Commit takes, at least
	// [MinMaxBatch].
	MaxBatch() int

	// Close makes all batches durable and releases the engine, after the reads
	// under way. It is called once no Commit is under way.
	Close() error
}

// Getter reads single keys, like [Engine.Get].
type Getter interface {
	Get(key []byte) ([]byte, error)
}

// EngineSnapshot is the state of an [Engine] at one moment. Its methods may be called
// concurrently. Reads that begin after Release, or after the engine's Close, return [ErrClosed].
type EngineSnapshot interface {
	Getter

	// Scan is like [Engine.Scan].
	Scan(from, to []byte, fn func(key, value []byte) error) error

	// Release lets the engine reclaim the space of replaced values. It may be called more than once.
	Release()
}

// Viewer is an engine that can read many large values with less garbage than Get and Scan make.
type Viewer interface {
	// View calls fn with the values of the keys that begin with prefix, in ascending order, until fn returns false. A
	// value is valid only during the call. View stops silently at an error: the caller reads the rest with Get.
	View(prefix []byte, fn func(value []byte) bool)
}

// Waiter is an engine that waits for the end of shortages of the system, such as
// of open files, where others would fail.
type Waiter interface {
	// Short returns why writes wait at the moment, nil if they do not.
	Short() error
}

// Sized is an engine that knows what it takes on the disk.
type Sized interface {
	// Size returns the bytes of what is stored, about.
	Size() uint64
	// Tables returns the number of files that are open for it.
	Tables() int
}

// MinMaxBatch is the least that an engine's MaxBatch may return, in bytes: one
// chunk of a value and the small operations that go with it.
const MinMaxBatch = 512 << 10

// OpOverhead is what an operation counts towards [Batch.Size] besides its key
// and value. It is generous: an engine must be able to turn its limits on both
// the bytes and the number of operations into a limit on the size.
const OpOverhead = 128

// Op sets the value of a key or, if Delete is set, removes the key.
type Op struct {
	Key, Value []byte
	Delete     bool
}

// Size is what the operation counts towards [Batch.Size].
func (o Op) Size() int { return len(o.Key) + len(o.Value) + OpOverhead }

// Batch is a list of operations to be applied in their order and at once. The
// zero Batch is empty. It is not safe for concurrent use.
type Batch struct {
	ops  []Op
	size int
}

// Set adds setting key to value. The batch keeps both slices.
func (b *Batch) Set(key, value []byte) { b.Add(Op{Key: key, Value: value}) }

// Delete adds removing key, which need not exist. The batch keeps the slice.
func (b *Batch) Delete(key []byte) { b.Add(Op{Key: key, Delete: true}) }

func (b *Batch) Add(ops ...Op) {
	for _, op := range ops {
		b.size += op.Size()
	}
	b.ops = append(b.ops, ops...)
}

// Ops returns the operations, oldest first; they stay the batch's.
func (b *Batch) Ops() []Op { return b.ops }

// Len returns the number of operations.
func (b *Batch) Len() int { return len(b.ops) }

// Size returns the bytes of all keys and values, plus a fixed overhead for
// each operation.
func (b *Batch) Size() int { return b.size }

// PayloadSize returns the bytes of all keys and values alone.
func (b *Batch) PayloadSize() int { return b.size - OpOverhead*len(b.ops) }

// Reset empties the batch and keeps its memory.
func (b *Batch) Reset() {
	clear(b.ops)
	b.ops, b.size = b.ops[:0], 0
}

// Cache keeps encoded records in memory, so that those in use need not be looked
// for in the engine. It may forget anything at any moment, and is safe for
// concurrent use. What it is given stays the caller's. Nodes use that of package
// recordcache.
type Cache interface {
	// HasGet appends what is kept under key to dst.
	HasGet(dst, key []byte) (value []byte, ok bool)
	Set(key, value []byte)
	Del(key []byte)
	// Reset forgets everything and gives its memory back.
	Reset()
}

// Syncer is an engine that syncs beside later commits.
type Syncer interface {
	// BeginSync is called between two commits. What it returns makes all batches so far
	// durable. Any goroutine calls that once, and it has returned before BeginSync is
	// called again.
	BeginSync() (sync func() error)
}

// Checker is an engine that finds damage of its files by checksums, and repairs
// what it can. All methods may be called by many goroutines at once.
type Checker interface {
	Engine

	// Check reads whatever may hold keys from <= key < to, as [Engine.Scan] has them.
	Check(from, to []byte) error
	// Patrol reads what was last read longer ago than that, or part of it: it is to
	// be called every second.
	Patrol(every time.Duration) error
	// Damage returns what was found since the engine was opened.
	Damage() Damage
	// Lost returns the ranges of keys of which entries were lost, each once.
	Lost() []Range
}

// Damage counts what an engine has found and repaired in its files.
type Damage struct {
	Mended uint64 // parts that are again as they were written
	Lost   uint64 // parts of which entries were lost
}

// Range is from <= key < To of storage keys; a nil To is the end of all keys.
type Range struct{ From, To []byte }

func (r Range) Overlaps(o Range) bool {
	return (o.To == nil || bytes.Compare(r.From, o.To) < 0) && (r.To == nil || bytes.Compare(o.From, r.To) < 0)
}

// End is how much a disk has of what was written last, by a process that was killed
// or that ended with the operating system. A larger one is worse.
type End uint8

// The ends. What was being written when the process ended may be missing in all.
const (
	// EndWhole lacks nothing else.
	EndWhole End = iota
	// EndGap lacks something although later writes are there. That is usual where the
	// operating system ended too: what it lacks was not synced.
	EndGap
	// EndLost lacks what was on the disk, and was damaged there.
	EndLost
)

// Replayer is an engine that replays a log of what was written last when it is opened.
type Replayer interface {
	Engine

	// End says how much there was, now and at earlier starts since the last ForgetEnd.
	End() End
	// ForgetEnd is called once the node has dealt with what End says: later starts
	// need not be told of it again.
	ForgetEnd() error
}
