package storage

import (
	"errors"

	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// Errors that callers match with [errors.Is]. What is returned wraps them with
// the particulars.
var (
	// ErrBusy: the queue of updates is full. Nothing was applied; try again
	// later.
	ErrBusy = errors.New("too many updates are waiting for the disk")

	// ErrFailed: a commit or a sync failed before, so that nobody knows what the
	// disk holds of it. Reads go on; writes need a restart of the process, which
	// reads the disk anew.
	ErrFailed = errors.New("writes ended after a disk error: check the disk, then restart the node")

	// ErrMissingBlob: a record refers to an external value that was neither
	// supplied nor kept. It is wrapped by a [MissingBlobError].
	ErrMissingBlob = errors.New("external values are missing")

	// ErrBadBlob: a supplied external value has not the length or checksum that
	// its record states.
	ErrBadBlob = errors.New("external value does not match its record")

	// ErrLeaf: a leaf of the hash trees and the records beneath it differ, or a
	// record is damaged. Only other replicas know what is missing here.
	ErrLeaf error = engine.DamageError("records and hash tree differ")
)

// Errors of the lower layers that a [Store] passes on. They are repeated here so that callers need only this package.
var (
	ErrNotFound = engine.ErrNotFound
	ErrCorrupt  = engine.ErrCorrupt
	ErrFormat   = engine.ErrFormat
	ErrDiskFull = engine.ErrDiskFull
	ErrShort    = engine.ErrShort
	ErrClosed   = engine.ErrClosed
	ErrTooLarge = engine.ErrTooLarge
	ErrBadKey   = keys.ErrBadKey
)
