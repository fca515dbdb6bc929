package badgerengine

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/options"
	"github.com/dgraph-io/badger/v4/table"
	"github.com/dgraph-io/ristretto/v2/z"
	"go.uber.org/zap"

	storageengine "github.com/starling-kv/starling/node/storage/engine"
)

// tableInfo is a table of a database, on one of its levels.
type tableInfo struct {
	id    uint64
	level int
	keys  keyRange
}

// keyRange is from the first to the last key of a table, without their versions.
// The zero keyRange is that of a table whose keys cannot be read: it may hold any.
type keyRange struct{ first, last []byte }

// overlaps reports whether there may be a key from <= key < to; a nil to is the end
// of all keys.
func (k keyRange) overlaps(from, to []byte) bool {
	return k.last == nil || bytes.Compare(k.last, from) >= 0 && (to == nil || bytes.Compare(k.first, to) < 0)
}

// tables lists the tables of a database that is open. Badger has a list too
// (DB.Tables), but reads the index of every table for it, with the lock of a level
// held: where the disk cannot return one, the process ends, or that lock is kept for
// ever. So this list is made of the manifest, which names a table before badger uses
// it, and of the keys that were read when a table was first seen.
func (in *inspector) tables() ([]tableInfo, error) {
	now, err := os.Stat(filepath.Join(in.dir, badger.ManifestFilename))
	if err != nil {
		return nil, err
	}
	in.mu.Lock()
	before, list := in.manifest, in.list
	in.mu.Unlock()
	if before != nil && os.SameFile(before, now) && before.Size() == now.Size() {
		return list, nil
	}
	manifest, err := readManifest(in.dir)
	if err != nil {
		return nil, err
	}
	list = make([]tableInfo, 0, len(manifest.Tables))
	for id, t := range manifest.Tables {
		keys, err := in.keysOf(id)
		if err != nil && in.isDeleted(id) {
			continue
		}
		if err != nil {
			in.log.Error("the keys of a table cannot be read", zap.Error(err))
		}
		list = append(list, tableInfo{id: id, level: int(t.Level), keys: keys})
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	in.manifest, in.list = now, list
	maps.DeleteFunc(in.keys, func(id uint64, _ keyRange) bool { _, there := manifest.Tables[id]; return !there })
	return list, nil
}

// keysOf returns the first and the last key of a table, which never change.
func (in *inspector) keysOf(id uint64) (keyRange, error) {
	in.mu.Lock()
	keys, known := in.keys[id]
	in.mu.Unlock()
	if known {
		return keys, nil
	}
	if err := in.check(id, indexAlone); err != nil {
		return keyRange{}, err
	}
	keys, err := readKeys(table.NewFilename(id, in.dir))
	if err != nil {
		return keyRange{}, fmt.Errorf("table %d: %w", id, err)
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	in.keys[id] = keys
	return keys, nil
}

// readKeys opens a table as badger does, whose index is intact. Badger opens tables in
// goroutines of its own, where a panic ends the process.
func readKeys(path string) (keys keyRange, err error) {
	file, err := z.OpenMmapFile(path, os.O_RDONLY, 0)
	if err != nil {
		return keyRange{}, err
	}
	defer func() { err = errors.Join(err, file.Close(-1)) }()
	defer guard(&err)()
	t, err := table.OpenTable(file, table.Options{ReadOnly: true, ChkMode: options.NoVerification, Compression: options.None})
	if err != nil {
		return keyRange{}, fmt.Errorf("%w: %w", storageengine.ErrCorrupt, err)
	}
	return keyRange{user(t.Smallest()), user(t.Biggest())}, nil
}
