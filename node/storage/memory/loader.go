package memory

import (
	"bytes"
	"fmt"

	"github.com/starling-kv/starling/node/storage/engine"
)

// loader implements [engine.Loader] with a second disk.
type loader struct {
	engine *memEngine
	spare  *Disk
}

// NewLoader implements [engine.Replaceable].
func (e *memEngine) NewLoader() (engine.Loader, error) {
	spare := New()
	spare.SetMaxBatch(e.MaxBatch())
	return &loader{engine: e, spare: spare}, nil
}

func (l *loader) NewStream() engine.Stream { return &stream{disk: l.spare} }

func (l *loader) Usage() (stored, temporary uint64) {
	l.spare.mu.Lock()
	defer l.spare.mu.Unlock()
	return uint64(l.spare.current.bytes), 0
}

func (*loader) Expect(uint64) error { return nil }

func (l *loader) Finish(check func() error) (engine.Engine, error) { return l.spare.Open(), check() }

// Adopt takes only the durable data, so that a test notices a missing sync. It counts as a sync for [Disk.FailSync].
func (l *loader) Adopt() error {
	d, adopted := l.engine.disk, l.spare.Clone()
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.checkAlive(l.engine.generation); err != nil {
		return err
	}
	if err := d.trySync(); err != nil {
		return fmt.Errorf("%w: %w", engine.ErrUndecided, err)
	}
	d.current, d.durable = adopted.current, adopted.durable
	return nil
}

func (*loader) Close() error { return nil }

type stream struct {
	disk *Disk
	last []byte
}

func (s *stream) AddSorted(op engine.Op) error {
	if bytes.Compare(op.Key, s.last) <= 0 {
		return fmt.Errorf("key %q does not follow %q", op.Key, s.last)
	}
	s.last = append(s.last[:0], op.Key...)
	return s.Add(op)
}

func (s *stream) Add(op engine.Op) error {
	s.disk.mu.Lock()
	defer s.disk.mu.Unlock()
	if _, exists := s.disk.current.get(op.Key); exists {
		return fmt.Errorf("key %q was added twice", op.Key)
	}
	s.disk.current.applyOps([]engine.Op{{Key: bytes.Clone(op.Key), Value: bytes.Clone(op.Value)}})
	return nil
}

func (*stream) Close() error { return nil }
