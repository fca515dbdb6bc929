package engine

import (
	"errors"

	"github.com/starling-kv/starling/kv"
)

// DamageError is an error that other replicas can heal. It matches [kv.ErrDamaged].
type DamageError string

func (h DamageError) Error() string { return string(h) }

func (h DamageError) Is(err error) bool { return err == kv.ErrDamaged }

// Errors of engines.
var (
	// ErrNotFound: an engine holds no value under the key, or a chunk of an
	// external value is missing: it was replaced meanwhile, so read the record
	// again.
	ErrNotFound = errors.New("not found")

	// ErrCorrupt: what the disk returned is not what was written there. It says
	// nothing about what the key holds; only other replicas know.
	ErrCorrupt error = DamageError("stored data are damaged")

	// ErrFormat: the data were written by a version of the program that this
	// one does not know.
	ErrFormat = errors.New("stored data are of an unknown format")

	// ErrDiskFull: there is too little free space to write. Reads go on, and
	// writes are taken again once space is freed.
	ErrDiskFull = errors.New("the disk is full")

	// ErrShort: the process has no open file or memory map left for the engine.
	// Writes are taken again once it has.
	ErrShort = errors.New("the node has no open files left for its storage")

	// ErrClosed: the store or engine was closed.
	ErrClosed = errors.New("storage is closed")

	// ErrTooLarge: more bytes than one transaction of the engine takes.
	ErrTooLarge = errors.New("too large for one transaction")
)
