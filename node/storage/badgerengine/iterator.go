package badgerengine

import (
	"bytes"

	"github.com/dgraph-io/badger/v4"

	"github.com/starling-kv/starling/node/storage/keys"
)

// maxVersionSteps is the number of versions of one key after which a scan seeks past the rest.
const maxVersionSteps = 16

// maxBadgerKeyBytes is badger's limit on the length of a key.
const maxBadgerKeyBytes = 65000

// A rangeIterator returns the keys of a range that exist at one commit version.
//
// Every write leaves an old version until a compaction drops it. Badger's default iterator steps through all of them, and goes
// on beyond the range until it has found two live keys. So a rangeIterator asks badger for all versions, and skips them itself.
type rangeIterator struct {
	db      *badger.DB
	version uint64
	keys    scanRange
	cost    scanCost

	entries *badger.Iterator
	key     []byte // the key whose versions were passed last
	// isDisordered is set once a damaged block has yielded a key out of order. A seek past such a key could move backward, and
	// the scan would never end.
	isDisordered bool
}

// open moves to the beginning of the range. The transaction need not be discarded, because a read-only transaction holds no
// resources in badger's managed mode.
func (it *rangeIterator) open() (err error) {
	defer recoverFaults(&err)()
	it.entries = it.db.NewTransactionAt(it.version, false).NewIterator(badger.IteratorOptions{AllVersions: true, Reverse: it.keys.back})
	if !it.keys.back {
		it.entries.Seek(it.keys.from)
		return nil
	}
	if it.entries.Seek(it.keys.to); it.isAt(it.keys.to) { // the range excludes its upper bound
		_, _, err = it.passKey()
	}
	return err
}

func (it *rangeIterator) close() {
	if it.entries != nil {
		closeIterator(it.entries)
	}
}

func closeIterator(it *badger.Iterator) {
	var err error // a fault while closing is ignored, because the scan has already finished
	defer recoverFaults(&err)()
	it.Close()
}

func (it *rangeIterator) isAt(key []byte) bool {
	return it.entries.Valid() && bytes.Equal(it.entries.Item().Key(), key)
}

// readNext returns copies of the next key and its stored value. The key is nil at the end of the range, and after an error.
func (it *rangeIterator) readNext() (key, value []byte, err error) {
	defer recoverFaults(&err)()
	for it.entries.Valid() && it.keys.contains(it.entries.Item().Key()) {
		value, exists, err := it.passKey()
		if err != nil {
			return nil, nil, err
		}
		if exists {
			return bytes.Clone(it.key), value, nil
		}
		it.cost.deleted++
	}
	return nil, nil, nil
}

// passKey moves past all versions of the current key, and returns the newest.
func (it *rangeIterator) passKey() (value []byte, exists bool, err error) {
	key := it.entries.Item().Key()
	if it.key != nil && (bytes.Compare(key, it.key) < 0) != it.keys.back {
		it.isDisordered = true
	}
	it.key = append(it.key[:0], key...)
	for steps := 0; err == nil && it.isAt(it.key); steps++ {
		it.cost.entries++
		if item := it.entries.Item(); steps == 0 || it.keys.back { // a descending iterator shows the newest version last
			exists = !item.IsDeletedOrExpired()
			value, err = item.ValueCopy(value)
		}
		switch {
		case steps != maxVersionSteps || it.isDisordered:
			it.entries.Next()
		case it.keys.back:
			value, exists, err = it.seekBelowKey()
		default:
			it.entries.Seek(keys.Successor(it.key))
		}
	}
	return value, exists, err
}

// seekBelowKey moves a descending iterator past the current key, and looks up the newest version, which it has skipped.
func (it *rangeIterator) seekBelowKey() (value []byte, exists bool, err error) {
	if below := findPredecessor(it.key); len(below) > 0 { // badger rewinds if it is given an empty key
		it.entries.Seek(below)
	}
	if value, err = getValue(it.db, it.version, it.key); !isAnswer(err) {
		return nil, false, err
	}
	return value, err == nil, nil
}

// findPredecessor returns the greatest key that badger can store below the given one.
func findPredecessor(key []byte) []byte {
	last := len(key) - 1
	if key[last] == 0 {
		return key[:last]
	}
	below := bytes.Repeat([]byte{0xff}, maxBadgerKeyBytes)
	copy(below, key)
	below[last]--
	return below
}
