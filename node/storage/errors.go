package storage

import (
	"errors"

	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// Errors of the store. They are returned wrapped with details, so match them with [errors.Is].
var (
	// ErrBusy means that the write queue is full. Nothing was applied, and the caller may retry later.
	ErrBusy = errors.New("too many updates are waiting for the disk")

	// ErrFailed means that a commit or sync has failed, so the state of the disk is unknown. Reads continue.
	// Writes require a restart of the process, which rereads the disk.
	ErrFailed = errors.New("writes stopped after a disk error: check the disk; the node exits for a restart once the disk works")

	// ErrMissingBlob means that a record refers to a large value that is neither supplied nor already stored.
	// A [MissingBlobError] wraps it.
	ErrMissingBlob = errors.New("external values are missing")

	// ErrBadBlob means that a supplied large value does not have the length or checksum stated in its record.
	ErrBadBlob = errors.New("external value does not match its record")

	// ErrLeafMismatch means that a leaf of the Merkle trees does not match its records, or that one of them
	// is damaged. Only other replicas can tell what is missing.
	ErrLeafMismatch error = engine.DamageError("records do not match the Merkle tree")
)

// Errors of the lower layers that a [Store] passes on. They are repeated here so that callers need only this package.
var (
	ErrNotFound = engine.ErrNotFound
	ErrCorrupt  = engine.ErrCorrupt
	ErrFormat   = engine.ErrFormat
	ErrDiskFull = engine.ErrDiskFull
	ErrShortage = engine.ErrShortage
	ErrClosed   = engine.ErrClosed
	ErrTooLarge = engine.ErrTooLarge
	ErrBadKey   = keys.ErrBadKey

	ErrWouldBlock = engine.ErrWouldBlock
)
