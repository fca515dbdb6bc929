package command

import (
	"context"
	"errors"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// Session is the environment in which a command runs: either a client's connection, or a procedure, which
// runs atomically at the key's home (the replica that orders the key's writes). Handlers use only this
// interface, so the same handler serves both.
type Session interface {
	Storage

	// Bucket returns the bucket that holds the selected database.
	Bucket() string
	// Options returns the quorum and durability options for requests to the bucket.
	Options() coordinator.Options
	// HasHomes reports whether commands can be forwarded to a key's home, the replica that orders its writes
	// in a linearizable bucket. It is false for a command that has already been forwarded.
	HasHomes() bool
	// HasOldMember reports whether a cluster member still runs Starling 0.3. It works only on the node to
	// which the client is connected. In a forwarded command it always returns false.
	HasOldMember() bool
	// Reserve accounts for n bytes of memory until the reply is sent. It returns an error if that exceeds the limit.
	Reserve(n int) error
	// RunAtHome runs a command atomically at the key's home, the replica that orders its writes, and returns
	// the encoded reply. If the bucket is not linearizable, a replica runs the command under a lease instead.
	// A command that was itself forwarded must not call RunAtHome.
	RunAtHome(key kv.Key, args ...[]byte) ([]byte, error)
	// Parallel runs a function n times, with i from 0 to n-1, and returns the first error. The runs are
	// concurrent if the session allows that. The function must make its requests through the Call that it is
	// given, and must not write a reply.
	Parallel(n int, do func(one *Call, i int) error) error
	// Publish sends pub/sub messages, given as alternating channels and payloads, and returns the number of
	// receivers. In a script or other atomic procedure, it defers the messages until the writes are stored,
	// and returns 0.
	Publish(messages [][]byte) int64
	// Eval runs the current command, which must be EVAL or one of its variants.
	Eval() error
}

// Storage is the part of a [Session] that reads and writes keys.
type Storage interface {
	// Store returns the store, for requests that are not batched with those of other commands.
	Store() Store
	// Query reads a key. On a connection, the request may be batched with those of other pipelined commands.
	Query(query coordinator.Query) (coordinator.QueryResult, error)
	// Mutate changes a key atomically. On a connection, the request may be batched with those of other pipelined commands.
	Mutate(mutation coordinator.Mutation) (coordinator.MutationResult, error)
	// ClearItems removes all collection items of a key, and returns a positive count if there were any. On a
	// client's connection this takes several writes and is not atomic.
	ClearItems(key kv.Key) (removed int, err error)
}

// Store provides the reads and writes from which commands are built. It has two main implementations. A
// command on the client's node uses the coordinator, which sends each operation to the replicas. A command
// that runs atomically at one replica uses a write buffer, whose reads see the buffered writes.
type Store interface {
	Query(ctx context.Context, l coordinator.Query) (coordinator.QueryResult, error)
	Mutate(ctx context.Context, e coordinator.Mutation) (coordinator.MutationResult, error)
	Put(ctx context.Context, p coordinator.Put) (coordinator.PutResult, error)
	Clear(ctx context.Context, e coordinator.Mutation, kinds ...kv.ItemKind) (removed int, err error)
	KindsOf(ctx context.Context, o coordinator.Options, key kv.Key) ([]kv.ItemKind, error)
	ByScore(ctx context.Context, q coordinator.ScoreQuery) (found []coordinator.ScoredMember, more bool, err error)
	CountScores(ctx context.Context, q coordinator.ScoreQuery) (uint64, error)
	Count(ctx context.Context, o coordinator.Options, key kv.Key, kind kv.ItemKind) (uint64, error)
	List(ctx context.Context, l coordinator.List) (coordinator.ListResult, error)
}

// KeyProbe is a [Store] that stops a command at its first access to a key. Every operation records the key
// and fails with [ErrKeyNeeded]. This validates a command's arguments without side effects. It also reveals
// which key a script uses when the script declares none, so that the script can be sent to the right replica.
type KeyProbe struct{ Key kv.Key }

// ErrKeyNeeded is the error of every [KeyProbe] operation. It wraps [context.Canceled], so that it aborts a
// script.
var ErrKeyNeeded = errors.Join(context.Canceled, errors.New("the script uses a key that it has not declared"))

func (u *KeyProbe) recordKey(key kv.Key) error {
	u.Key = key
	return ErrKeyNeeded
}

// Query implements [Store].
func (u *KeyProbe) Query(_ context.Context, l coordinator.Query) (coordinator.QueryResult, error) {
	return coordinator.QueryResult{}, u.recordKey(l.Key)
}

// Mutate implements [Store].
func (u *KeyProbe) Mutate(_ context.Context, e coordinator.Mutation) (coordinator.MutationResult, error) {
	return coordinator.MutationResult{}, u.recordKey(e.Key)
}

// Put implements [Store].
func (u *KeyProbe) Put(_ context.Context, p coordinator.Put) (coordinator.PutResult, error) {
	return coordinator.PutResult{}, u.recordKey(p.Key)
}

// Clear implements [Store].
func (u *KeyProbe) Clear(_ context.Context, e coordinator.Mutation, _ ...kv.ItemKind) (int, error) {
	return 0, u.recordKey(e.Key)
}

// KindsOf implements [Store].
func (u *KeyProbe) KindsOf(_ context.Context, _ coordinator.Options, key kv.Key) ([]kv.ItemKind, error) {
	return nil, u.recordKey(key)
}

// ByScore implements [Store].
func (u *KeyProbe) ByScore(_ context.Context, q coordinator.ScoreQuery) ([]coordinator.ScoredMember, bool, error) {
	return nil, false, u.recordKey(q.Key)
}

// CountScores implements [Store].
func (u *KeyProbe) CountScores(_ context.Context, q coordinator.ScoreQuery) (uint64, error) {
	return 0, u.recordKey(q.Key)
}

// Count implements [Store].
func (u *KeyProbe) Count(_ context.Context, _ coordinator.Options, key kv.Key, _ kv.ItemKind) (uint64, error) {
	return 0, u.recordKey(key)
}

// List implements [Store].
func (u *KeyProbe) List(_ context.Context, l coordinator.List) (coordinator.ListResult, error) {
	// A KeyProbe records the key that decides which replica runs a script, but listing a bucket involves no
	// key. Record a made-up one. In a bucket whose keys can all change together, every key leads to the same
	// replica.
	return coordinator.ListResult{}, u.recordKey(kv.Key{Bucket: l.Bucket, Name: "-"})
}

// Savepoint returns false, because a KeyProbe never holds uncommitted writes. Savepoint, Rollback, Pending
// and Commit exist so that a KeyProbe can be used as a script's write buffer.
func (u *KeyProbe) Savepoint() bool { return false }

// Rollback does nothing.
func (u *KeyProbe) Rollback() {}

// Pending reports that there are no changes.
func (u *KeyProbe) Pending() (ops, size int) { return 0, 0 }

// Commit does nothing.
func (u *KeyProbe) Commit(context.Context) error { return nil }
