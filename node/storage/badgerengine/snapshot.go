package badgerengine

import storageengine "github.com/starling-kv/starling/node/storage/engine"

// snapshot implements [engine.Snapshot] by pinning a version, which compactions must then keep.
type snapshot struct {
	engine  *engine
	version uint64
}

func (e *engine) Snapshot() (storageengine.EngineSnapshot, error) {
	s := &snapshot{engine: e}
	if !e.readers.pin(s) {
		return nil, storageengine.ErrClosed
	}
	return s, nil
}

func (s *snapshot) Get(key []byte) ([]byte, error) {
	if !s.engine.readers.enterPinned(s) {
		return nil, storageengine.ErrClosed
	}
	defer s.engine.readers.leave(s.version)
	return s.engine.getAt(s.version, key)
}

func (s *snapshot) Scan(from, to []byte, fn func(key, value []byte) error) error {
	if !s.engine.readers.enterPinned(s) {
		return storageengine.ErrClosed
	}
	defer s.engine.readers.leave(s.version)
	return s.engine.scanAt(s.version, false, from, stopAt(to, fn))
}

func (s *snapshot) Release() { s.engine.readers.unpin(s) }
