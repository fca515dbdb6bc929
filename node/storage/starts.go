package storage

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/node/storage/watermark"
)

// startsAddress is where the count of starts is kept, with the schema.
var startsAddress = keys.Address{Space: keys.SpaceStore, Name: "starts"}

// Starts returns how often the store was opened, this time included, or what
// the count was raised to. It is durable: a store whose count falls was set
// back to an earlier state.
func (s *Store) Starts() uint64 { return s.starts.Load() }

// RaiseStarts makes [Store.Starts] at least to, durably: nil says that it is
// on disk. A node whose disk was set back goes on beyond what its peers know.
// It waits for its turn; the errors are those of [Store.Submit] and of a commit.
func (s *Store) RaiseStarts(to uint64) error {
	if err := s.space.Admit(watermark.ForMetadata); err != nil {
		return err
	}
	raise := func(old []byte) ([]byte, error) {
		schema, starts, err := parseStarts(old)
		if err != nil || starts >= to {
			return old, err
		}
		return appendStarts(nil, schema, to), nil
	}
	err := s.runTask(task{sync: true, run: func(r *round) (bool, error) {
		s.index.mark.starts, s.index.unsaved = max(to, s.index.mark.starts), true
		if s.Takes(kv.SchemaTimes) {
			if err := r.raiseFloor(kv.FirstMoment(to) + 1); err != nil {
				return false, err
			}
		}
		return r.applyEntry(startsAddress, raise)
	}})
	if err != nil {
		return err
	}
	for {
		now := s.starts.Load()
		if now >= to || s.starts.CompareAndSwap(now, to) {
			return nil
		}
	}
}

// countStart counts this start durably, and with it checks that the directory
// is of a schema that this version knows.
func (s *Store) countStart() error {
	key, schema := startsAddress.Bytes(), kv.SchemaPlain
	envelope, err := s.engine.Get(key)
	switch {
	case errors.Is(err, ErrNotFound):
	case err != nil:
		return err
	default:
		payload, err := keys.Unseal(key, envelope)
		if err != nil {
			return fmt.Errorf("%v: %w", startsAddress, err)
		}
		var starts uint64
		if schema, starts, err = parseStarts(payload); err != nil {
			return fmt.Errorf("%v: %w", startsAddress, err)
		}
		s.starts.Store(starts)
	}
	s.starts.Add(1)
	s.schema.Store(uint64(schema))
	var b engine.Batch
	b.Set(key, keys.Seal(key, appendStarts(keys.NewEnvelope(16), schema, s.Starts())))
	mark, err := s.index.loadMark(s.Starts())
	if err != nil {
		return err
	}
	b.Add(mark)
	return s.engine.Commit(&b, true)
}

// Takes reports whether the directory may hold what a schema stands for. It begins with the
// first one, and older versions refuse it from a later one on.
func (s *Store) Takes(schema kv.Schema) bool { return s.schema.Load() >= uint64(schema) }

// Take makes it so, durably. It waits for its turn, and does so by itself before the first
// record that needs it.
func (s *Store) Take(schema kv.Schema) error {
	if s.Takes(schema) {
		return nil
	}
	return s.runTask(task{sync: true, run: func(r *round) (bool, error) { return true, r.raiseSchema(schema) }})
}

// ensureSchema makes sure that older versions do not open the directory any more, before the
// first change that they could not read.
func (r *round) ensureSchema(slot kv.Slot, c *Change) error {
	if r.s.Takes(kv.SchemaLatest) || c.Same {
		return nil
	}
	if needs := c.Record.Schema(slot.Key); !r.s.Takes(needs) {
		return r.raiseSchema(needs)
	}
	return nil
}

func (r *round) raiseSchema(schema kv.Schema) error {
	if schema >= kv.SchemaTimes && !r.s.Takes(kv.SchemaTimes) { // earlier changes have no moments
		if err := r.raiseFloor(r.s.changes.assigned + 1); err != nil {
			return err
		}
	}
	_, err := r.applyEntry(startsAddress, func(old []byte) ([]byte, error) {
		was, starts, err := parseStarts(old)
		return appendStarts(nil, max(was, schema), starts), err
	})
	if err != nil {
		return err
	}
	if r.flush(true); r.err == nil {
		r.s.schema.Store(max(uint64(schema), r.s.schema.Load()))
	}
	return r.err
}

func appendStarts(dst []byte, schema kv.Schema, starts uint64) []byte {
	return binary.AppendUvarint(binary.AppendUvarint(dst, uint64(schema)), starts)
}

func parseStarts(payload []byte) (schema kv.Schema, starts uint64, err error) {
	r := wire.NewReader(payload)
	schema = kv.Schema(r.Uvarint())
	if r.Err() == nil && (schema < kv.SchemaPlain || schema > kv.SchemaLatest) {
		return 0, 0, fmt.Errorf("%w: schema %d, this version knows %d to %d: start the version that wrote it",
			ErrFormat, schema, kv.SchemaPlain, kv.SchemaLatest)
	}
	starts = r.Uvarint()
	if err := r.Close(); err != nil {
		return 0, 0, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	return schema, starts, nil
}
