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

	"github.com/starling-kv/starling/node/storage/engine"
)

// tableInfo describes one table file of the LSM tree.
type tableInfo struct {
	id    uint64
	level int
	keys  keyRange
}

// keyRange holds the first and last key of a table, without their versions. The zero value stands for a table
// whose keys cannot be read, and overlaps every range.
type keyRange struct{ first, last []byte }

// overlaps reports whether k may contain a key in [from, to). A nil to means no upper bound.
func (k keyRange) overlaps(from, to []byte) bool {
	return k.last == nil || bytes.Compare(k.last, from) >= 0 && (to == nil || bytes.Compare(k.first, to) < 0)
}

// listTables returns the tables of an open database. It builds the list from the manifest, which names a
// table before badger uses it, and from the key range that was read when each table was first seen.
//
// Badger's DB.Tables is not safe to use. It reads every table's index while holding a level's lock, so an
// unreadable index either crashes the process or leaves the lock held forever.
func (in *inspector) listTables() ([]tableInfo, error) {
	now, err := os.Stat(filepath.Join(in.dir, badger.ManifestFilename))
	if err != nil {
		return nil, err
	}
	in.mu.Lock()
	before, list := in.manifest, in.cachedTables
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
		keys, err := in.keyRangeOf(id)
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
	in.manifest, in.cachedTables = now, list
	maps.DeleteFunc(in.keyRanges, func(id uint64, _ keyRange) bool { _, listed := manifest.Tables[id]; return !listed })
	return list, nil
}

// keyRangeOf returns the first and last key of a table. Tables are immutable, so the result is cached.
func (in *inspector) keyRangeOf(id uint64) (keyRange, error) {
	in.mu.Lock()
	keys, known := in.keyRanges[id]
	in.mu.Unlock()
	if known {
		return keys, nil
	}
	if err := in.checkTable(id, indexOnly); err != nil {
		return keyRange{}, err
	}
	keys, err := readKeyRange(table.NewFilename(id, in.dir))
	if err != nil {
		return keyRange{}, fmt.Errorf("table %d: %w", id, err)
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	in.keyRanges[id] = keys
	return keys, nil
}

// readKeyRange opens a table the way badger does and returns its key range. The table's index must be intact.
// A panic here becomes an error, whereas badger opens tables on its own goroutines, where a panic crashes the
// process.
func readKeyRange(path string) (keys keyRange, err error) {
	file, err := z.OpenMmapFile(path, os.O_RDONLY, 0)
	if err != nil {
		return keyRange{}, err
	}
	defer func() { err = errors.Join(err, file.Close(-1)) }()
	defer recoverFaults(&err)()
	t, err := table.OpenTable(file, table.Options{ReadOnly: true, ChkMode: options.NoVerification, Compression: options.None})
	if err != nil {
		return keyRange{}, fmt.Errorf("%w: %w", engine.ErrCorrupt, err)
	}
	return keyRange{userKey(t.Smallest()), userKey(t.Biggest())}, nil
}
