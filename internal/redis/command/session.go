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
	// HasHomes reports whether that bucket is linearizable.
	HasHomes() bool
	// Reserve accounts for n bytes of memory until the reply is sent. It returns an error if that exceeds the limit.
	Reserve(n int) error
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

// Storage is a handler's only way to the data. In a linearizable bucket, all calls of a command on one key group
// take effect together, and all its reads see one committed version.
//
// At the key's home, a lock and a write buffer ensure that. The client's node serves a command only as long as it
// just reads an unchanging key, or makes one small write. Any other call fails with [ErrNeedsHome] before anything has
// been stored.
type Storage interface {
	Reader

	// Mutate applies any number of operations to a key, provided that the precondition holds. On the client's node, it
	// must be the command's last access.
	Mutate(key kv.Key, precondition coordinator.Precondition, ops ...coordinator.Op) ([]coordinator.OpDone, error)
	// Replace sets or removes a key's value, as op says, and removes all its collections. It reports whether the key
	// existed. If op is exclusive and the key exists, it fails with [kv.CodePrecondition].
	Replace(key kv.Key, op coordinator.Op) (existed bool, err error)
	// Clear removes a key's collections of the given kinds, whatever their size, and returns the number of their items.
	Clear(key kv.Key, kinds ...kv.ItemKind) (removed int, err error)
}

// Reader is the part of [Storage] that reads. Its methods are those of [Store], with the session's context and options.
type Reader interface {
	Query(query coordinator.Query) (coordinator.QueryResult, error)
	KindsOf(key kv.Key) ([]kv.ItemKind, error)
	Count(key kv.Key, kind kv.ItemKind) (uint64, error)
	ByScore(key kv.Key, q kv.Scores) (found []coordinator.ScoredMember, more bool, err error)
	CountScores(key kv.Key, q kv.Scores) (uint64, error)
	List(l coordinator.List) (coordinator.ListResult, error)
}

// ErrNeedsHome stops a command on the client's node before it has changed anything. The whole command then runs
// again at its key's home, or is refused if the bucket is not linearizable.
var ErrNeedsHome = errors.New("the command must run at the home of its key")

// Store provides the reads and writes from which a [Storage] is built. It has two main implementations. A
// command on the client's node uses the coordinator, which sends each operation to the replicas. A command
// that runs atomically at one replica uses a write buffer, whose reads see the buffered writes.
type Store interface {
	Query(ctx context.Context, l coordinator.Query) (coordinator.QueryResult, error)
	Mutate(ctx context.Context, e coordinator.Mutation) (coordinator.MutationResult, error)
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
