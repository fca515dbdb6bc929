package command

import (
	"context"
	"errors"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// Session is the environment in which a command runs: either a client's connection, or a procedure at the key's
// home (the replica that orders the key's writes). Handlers use only this interface, so the same handler serves both.
type Session interface {
	Storage

	// Bucket returns the bucket that holds the selected database.
	Bucket() string
	// Options returns the quorum and durability options for requests to the bucket.
	Options() coordinator.Options
	// HasHomes reports whether commands can be forwarded to the homes of the bucket's keys. It is false in a procedure.
	HasHomes() bool
	// HasOldMember reports whether a cluster member runs release 0.3. It is false in a procedure.
	HasOldMember() bool
	// Reserve accounts for n bytes of memory until the reply is sent. It returns an error if that exceeds the limit.
	Reserve(n int) error
	// RunAtHome runs a command as a procedure at the key's home and returns the encoded reply. In a bucket without
	// homes, a replica runs the procedure under a lease. It must not be called from a procedure.
	RunAtHome(key kv.Key, args ...[]byte) ([]byte, error)
	// Parallel calls do for each i below n, concurrently if the session allows that, and returns the first error. The
	// function must use the Call that it is given for its requests, and must not write a reply.
	Parallel(n int, do func(one *Call, i int) error) error
	// Publish sends pub/sub messages, given as alternating channels and payloads, and returns the number of receivers.
	// A procedure defers its messages until its writes are stored, and returns 0.
	Publish(messages [][]byte) int64
	// Eval runs the current command, which must be EVAL or one of its variants.
	Eval() error
}

// Storage is the part of a [Session] that reads and writes keys.
type Storage interface {
	// Store returns the store, for requests that are not batched with those of other commands.
	Store() Store
	// Query reads a key. On a connection, the request may be batched with those of other pipelined commands.
	Query(query coordinator.Look) (coordinator.Looked, error)
	// Mutate changes a key atomically. On a connection, the request may be batched with those of other pipelined commands.
	Mutate(mutation coordinator.Edit) (coordinator.Edited, error)
	// ClearItems removes all collection items of a key, and returns a positive count if there were any. Outside a procedure
	// this takes several writes and is not atomic.
	ClearItems(key kv.Key) (removed int, err error)
}

// Store carries the operations out that commands are made of. That of a connection is the
// cluster; a script has one of its own, which shows it what it has written.
type Store interface {
	Look(ctx context.Context, l coordinator.Look) (coordinator.Looked, error)
	Edit(ctx context.Context, e coordinator.Edit) (coordinator.Edited, error)
	Put(ctx context.Context, p coordinator.Put) (coordinator.PutDone, error)
	Clear(ctx context.Context, e coordinator.Edit, kinds ...kv.ItemKind) (removed int, err error)
	Stands(ctx context.Context, o coordinator.Options, key kv.Key) ([]kv.ItemKind, error)
	ByScore(ctx context.Context, q coordinator.ByScore) (found []coordinator.Scored, more bool, err error)
	CountScores(ctx context.Context, q coordinator.ByScore) (uint64, error)
	Count(ctx context.Context, o coordinator.Options, key kv.Key, kind kv.ItemKind) (uint64, error)
	List(ctx context.Context, l coordinator.List) (coordinator.Listed, error)
}

// KeyProbe is what a script works on that has declared no key. It has nothing, but notes
// which key the script wants.
type KeyProbe struct{ Key kv.Key }

// ErrKeyNeeded ends the script: it is run again where the key is.
var ErrKeyNeeded = errors.Join(context.Canceled, errors.New("the script wants a key that it has not declared"))

func (u *KeyProbe) recordKey(key kv.Key) error {
	u.Key = key
	return ErrKeyNeeded
}

// Look implements [Store], as do all others.
func (u *KeyProbe) Look(_ context.Context, l coordinator.Look) (coordinator.Looked, error) {
	return coordinator.Looked{}, u.recordKey(l.Key)
}

func (u *KeyProbe) Edit(_ context.Context, e coordinator.Edit) (coordinator.Edited, error) {
	return coordinator.Edited{}, u.recordKey(e.Key)
}

func (u *KeyProbe) Put(_ context.Context, p coordinator.Put) (coordinator.PutDone, error) {
	return coordinator.PutDone{}, u.recordKey(p.Key)
}

func (u *KeyProbe) Clear(_ context.Context, e coordinator.Edit, _ ...kv.ItemKind) (int, error) {
	return 0, u.recordKey(e.Key)
}

func (u *KeyProbe) Stands(_ context.Context, _ coordinator.Options, key kv.Key) ([]kv.ItemKind, error) {
	return nil, u.recordKey(key)
}

func (u *KeyProbe) ByScore(_ context.Context, q coordinator.ByScore) ([]coordinator.Scored, bool, error) {
	return nil, false, u.recordKey(q.Key)
}

func (u *KeyProbe) CountScores(_ context.Context, q coordinator.ByScore) (uint64, error) {
	return 0, u.recordKey(q.Key)
}

func (u *KeyProbe) Count(_ context.Context, _ coordinator.Options, key kv.Key, _ kv.ItemKind) (uint64, error) {
	return 0, u.recordKey(key)
}

func (u *KeyProbe) List(_ context.Context, l coordinator.List) (coordinator.Listed, error) {
	return coordinator.Listed{}, u.recordKey(kv.Key{Bucket: l.Bucket, Name: "-"}) // the bucket is one group, so any name leads to its home
}

// Keep, Undo, Pending and Commit have nothing to do.
func (u *KeyProbe) Keep() bool { return false }

func (u *KeyProbe) Undo() {}

func (u *KeyProbe) Pending() (ops, size int) { return 0, 0 }

func (u *KeyProbe) Commit(context.Context) error { return nil }
