package engine

// Replaceable is an engine whose contents can be replaced, while it runs, by entries that were loaded in bulk.
type Replaceable interface {
	// NewLoader starts an empty replacement. The previous loader must have been closed.
	NewLoader() (Loader, error)
}

// Loader builds the replacement of a [Replaceable] engine, without a log and without compactions. A crash before Adopt discards
// it. The first three methods are safe for concurrent use.
type Loader interface {
	// NewStream returns a new stream. No key may be added twice, even to different streams.
	NewStream() Stream
	// Usage returns how many bytes the entries take so far: those of AddSorted in their final place, and the others in temporary
	// files. Finish needs as much space again as the temporary files have.
	Usage() (stored, temporary uint64)
	// Expect announces the final size in bytes, to which the loader suits its files. Like Adopt, it may fail with [ErrErased].
	Expect(bytes uint64) error
	// Finish opens the replacement, once all streams are closed. It calls check often, and stops if that fails. The result takes
	// commits like any engine, but must not be closed, or used after Adopt.
	Finish(check func() error) (Engine, error)
	// Adopt durably makes the replacement the engine's contents. All commits to both must have been synced, and none may overlap
	// the call. Reads in progress end on the old contents. After an error that wraps [ErrUndecided], a restart may find either
	// contents, so nothing more may be committed.
	Adopt() error
	// Close deletes the contents that the engine does not use. It must be called before the engine is closed.
	Close() error
}

// Stream adds entries to a [Loader]. It is not safe for concurrent use. It retains only operations with [Op.Large].
type Stream interface {
	// AddSorted takes keys in ascending order. No other key of any stream may lie between the first and the last of them.
	AddSorted(op Op) error
	// Add takes keys in any order, and costs more. They must not begin with the same byte as any key of AddSorted.
	Add(op Op) error
	// Close must be called even after an error.
	Close() error
}
