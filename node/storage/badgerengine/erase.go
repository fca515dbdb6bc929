package badgerengine

import (
	"bytes"
	"errors"
	"math"
	"time"

	"github.com/dgraph-io/badger/v4"

	"github.com/starling-kv/starling/node/storage/engine"
)

// eraseRounds limits how often a forced compaction merges the levels. Two rounds normally suffice.
const eraseRounds = 4

var errGarbageLeft = errors.New("some deleted data is still in the files: run the compaction again")

// eraseGarbage runs a forced compaction. If it returns nil, no file holds an entry that was deleted or overwritten
// before the call.
func (r *reclaimer) eraseGarbage() error {
	if err := r.replaceDictionaries(); err != nil {
		return err
	}
	if err := r.findAllBlobGarbage(); err != nil {
		return err
	}
	version, err := r.awaitOlderReads()
	if err != nil {
		return err
	}
	if err := r.freeGarbage(); err != nil {
		return err
	}
	for range eraseRounds {
		// Heavy writes keep the levels from becoming one, but the old entries may be gone nevertheless.
		busy := r.mergeLevels(math.MaxUint64, func() (bool, error) { return false, nil })
		if busy != nil && !errors.Is(busy, errBusy) {
			return busy
		}
		if marked, err := r.markObsoleteTables(version); err != nil || !marked {
			return err
		}
		if busy != nil {
			return busy
		}
	}
	return errGarbageLeft
}

// findAllBlobGarbage scans the blob files, because a restart loses the list of the blobs to free.
func (r *reclaimer) findAllBlobGarbage() error {
	for began := time.Now(); ; {
		file, found := r.blobs.files.TakeWalkedBefore(began)
		if !found {
			return nil
		}
		if err := r.findGarbageIn(file); err != nil {
			return err
		}
	}
}

// awaitOlderReads returns the current commit version, once no read needs an older one.
func (r *reclaimer) awaitOlderReads() (uint64, error) {
	version, err := r.awaitOlderSnapshots()
	for err == nil && r.readers.oldestVersion() < version {
		err = r.pauseBriefly()
	}
	return version, err
}

// markObsoleteTables makes the next merge rewrite each table with an entry that was obsolete at the given version,
// and reports whether there is such a table.
//
// A compaction keeps the entries that a read or a backup still needs, so they can reach the last level. Badger
// rewrites a table there only if a key in its range arrives from above. The mark is such a key.
func (r *reclaimer) markObsoleteTables(version uint64) (marked bool, err error) {
	tables, err := r.inspector.listTables()
	for i := 0; i < len(tables) && err == nil; i++ {
		var key []byte
		if key, err = r.findObsoleteKey(tables[i].keys, version); key != nil {
			marked, err = true, r.writeExpired(key, []byte{0xff}, func() bool { return true })
		}
	}
	return marked, err
}

// findObsoleteKey returns the first key in a range that had been deleted or overwritten at the given version, and
// whose old entry is still stored. It returns nil if there is none.
func (r *reclaimer) findObsoleteKey(in keyRange, version uint64) (key []byte, err error) {
	current, ok := r.readers.beginRead() // keeps the engine from closing
	if !ok {
		return nil, engine.ErrClosed
	}
	defer r.readers.endRead(current)
	defer recoverFaults(&err)()
	it := r.db.NewTransactionAt(version, false).NewIterator(badger.IteratorOptions{AllVersions: true})
	defer closeIterator(it)
	var previous []byte
	for it.Seek(in.first); it.Valid() && in.overlaps(it.Item().Key(), nil); it.Next() {
		item := it.Item()
		if isObsolete(item, previous) && string(item.Key()) != paddingKey {
			return item.KeyCopy(nil), nil
		}
		previous = item.KeyCopy(previous)
	}
	return nil, nil
}

// isObsolete reports whether an entry is a delete or an old version, given the key of the entry before it.
func isObsolete(item *badger.Item, previous []byte) bool {
	return item.IsDeletedOrExpired() || bytes.Equal(item.Key(), previous)
}
