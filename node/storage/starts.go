package storage

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/node/storage/watermark"
)

// startsAddress is where the store saves its schema version and the count of how often it has been opened.
var startsAddress = keys.Address{Space: keys.SpaceStore, Name: "starts"}

// Starts returns how often the store has been opened, including this time. The result is higher if
// [Store.RaiseStarts] has raised it. The count is durable, so a decrease shows that the disk was rolled back.
func (s *Store) Starts() uint64 { return s.starts.Load() }

// RaiseStarts durably raises [Store.Starts], the count of how often the store was opened, to at least the
// given value. A node whose disk was rolled back uses it to exceed the count that its peers remember. It
// waits for the commit, and returns the errors of [Store.Submit] or of the commit.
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
		if s.HasSchema(kv.SchemaTimes) {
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

// countStart durably increments the count of how often the store has been opened. It also checks that this
// release supports the store's schema version.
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
	s.setSchema(schema)
	var b engine.Batch
	b.Set(key, keys.Seal(key, appendStarts(keys.NewEnvelope(16), schema, s.Starts())))
	mark, err := s.index.loadMark(s.Starts())
	if err != nil {
		return err
	}
	b.Add(mark)
	b.Add(s.loadHashedMarks()...)
	return s.engine.Commit(&b, true)
}

// setSchema records the schema version that is on disk, and lets the engine use what that version allows.
func (s *Store) setSchema(schema kv.Schema) {
	s.schema.Store(uint64(schema))
	if keeper, ok := s.engine.(engine.BlobKeeper); ok && schema >= kv.SchemaLarge {
		keeper.EnableBlobFiles()
	}
}

// HasSchema reports whether the store's schema version is at least schema. A new store has the oldest
// version. A Starling release refuses to open a store whose version it does not know.
func (s *Store) HasSchema(schema kv.Schema) bool { return s.schema.Load() >= uint64(schema) }

// RaiseSchema durably raises the store's schema version to at least schema, and waits for the commit
// goroutine to do so. The store also raises the version automatically before it writes the first record that
// requires it.
func (s *Store) RaiseSchema(schema kv.Schema) error {
	if s.HasSchema(schema) {
		return nil
	}
	return s.runTask(task{sync: true, run: func(r *round) (bool, error) { return true, r.raiseSchema(schema) }})
}

// ensureSchema raises the schema version if the change c requires it. Older releases then refuse to open the
// store, instead of misreading the record.
func (r *round) ensureSchema(slot kv.Slot, c *Change) error {
	if r.s.HasSchema(kv.SchemaLatest) || c.Unchanged {
		return nil
	}
	if needs := r.s.findSchema(slot.Key, c); !r.s.HasSchema(needs) {
		return r.raiseSchema(needs)
	}
	return nil
}

// findSchema returns the schema version in which the store writes a change.
func (s *Store) findSchema(key kv.Key, c *Change) kv.Schema {
	needs := c.Record.Schema(key)
	if s.opts.AllowsLarge && usesLargeSchema(c) {
		needs = max(needs, kv.SchemaLarge)
	}
	return needs
}

// usesLargeSchema reports whether c has a value for a blob file, or writes that may be acknowledged while they are only in a
// log record. Other stores keep their schema, because a higher one adds a sequence number to every record.
func usesLargeSchema(c *Change) bool {
	return len(c.Record.Pending()) > 0 || slices.ContainsFunc(c.Blobs, func(b kv.Blob) bool { return len(b.Data) >= keys.MinLargePieceBytes })
}

func (r *round) raiseSchema(schema kv.Schema) error {
	// from this schema version on, changes get sequence numbers for watchers
	if schema >= kv.SchemaTimes && !r.s.HasSchema(kv.SchemaTimes) {
		if err := r.raiseFloor(r.nextSeq()); err != nil {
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
		r.s.setSchema(max(schema, kv.Schema(r.s.schema.Load())))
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
		return 0, 0, fmt.Errorf("%w: found schema %d, but this version supports %d to %d: run the version that wrote the data",
			ErrFormat, schema, kv.SchemaPlain, kv.SchemaLatest)
	}
	starts = r.Uvarint()
	if err := r.Close(); err != nil {
		return 0, 0, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	return schema, starts, nil
}
