package engine

import (
	"errors"

	"github.com/starling-kv/starling/kv"
)

// DamageError is an error about damaged data that other replicas can repair. It matches [kv.ErrDamaged].
type DamageError string

func (e DamageError) Error() string { return string(e) }

// Is reports whether err is [kv.ErrDamaged].
func (e DamageError) Is(err error) bool { return err == kv.ErrDamaged }

// Errors of engines.
var (
	// ErrNotFound means that the engine has no value for a key. When reading a large value, which is stored
	// in pieces outside its record, it means that the value was replaced meanwhile: read the record again.
	ErrNotFound = errors.New("not found")

	// ErrCorrupt means that the disk returned something other than what was written. Only other replicas can
	// tell what the key holds.
	ErrCorrupt error = DamageError("stored data is damaged")

	// ErrFileLost means that a file was removed, truncated or replaced while the engine depended on it.
	ErrFileLost = errors.New("a data file was lost")

	// ErrFormat means that the data was written in a format that this version does not support.
	ErrFormat = errors.New("stored data has an unknown format")

	// ErrDiskFull means that there is too little free space to write. Reads continue, and writes resume once
	// space is freed.
	ErrDiskFull = errors.New("the disk is full")

	// ErrShortage means that the process has run out of file descriptors or memory maps for the engine.
	// Writes resume once some are available.
	ErrShortage = errors.New("the node has run out of file descriptors or memory maps for its storage")

	// ErrWouldBlock means that a read which must not wait needs data from the disk.
	ErrWouldBlock = errors.New("the data is not in memory")

	// ErrClosed means that the store or engine is closed.
	ErrClosed = errors.New("storage is closed")

	// ErrErased means that a [Loader] must be discarded, because it may hold data that a forced compaction has promised to erase.
	ErrErased = errors.New("a forced compaction has begun")

	// ErrUndecided means that a restart may or may not find the effect of a failed [Loader.Adopt].
	ErrUndecided = errors.New("the switch to the rebuilt data has an unknown outcome")

	// ErrTooLarge means that a write does not fit into one transaction of the engine.
	ErrTooLarge = errors.New("too large for one transaction")
)
