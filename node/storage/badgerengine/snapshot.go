package badgerengine

import "github.com/starling-kv/starling/node/storage/engine"

// snapshot implements [engine.Snapshot] by pinning a version, which compactions must then keep.
type snapshot struct {
	engine  *badgerEngine
	version uint64
}

func (e *badgerEngine) Snapshot() (engine.EngineSnapshot, error) {
	s := &snapshot{engine: e}
	if !e.readers.pinSnapshot(s) {
		return nil, engine.ErrClosed
	}
	return s, nil
}

func (s *snapshot) Get(key []byte) ([]byte, error) {
	if !s.engine.readers.beginSnapshotRead(s) {
		return nil, engine.ErrClosed
	}
	defer s.engine.readers.endRead(s.version)
	return s.engine.getAt(s.version, key)
}

func (s *snapshot) Scan(from, to []byte, fn func(key, value []byte) error) error {
	if !s.engine.readers.beginSnapshotRead(s) {
		return engine.ErrClosed
	}
	defer s.engine.readers.endRead(s.version)
	return s.engine.scanAt(s.version, false, from, stopAt(to, fn))
}

func (s *snapshot) Release() { s.engine.readers.unpinSnapshot(s) }
