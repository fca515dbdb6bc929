package badgerengine

import (
	"bytes"
	"errors"

	"github.com/dgraph-io/badger/v4"

	"github.com/starling-kv/starling/node/storage/engine"
)

func (e *badgerEngine) Scan(from, to []byte, fn func(key, value []byte) error) error {
	return e.scanLatest(false, from, stopAt(to, fn))
}

// stopAt wraps fn so that an ascending scan ends just before the key to. A nil to means no upper bound.
func stopAt(to []byte, fn func(key, value []byte) error) func(key, value []byte) error {
	return func(key, value []byte) error {
		if to != nil && bytes.Compare(key, to) >= 0 {
			return errStopScan
		}
		return fn(key, value)
	}
}

func (e *badgerEngine) ScanBack(from, to []byte, fn func(key, value []byte) error) error {
	return e.scanLatest(true, to, func(key, value []byte) error {
		switch {
		case bytes.Compare(key, from) < 0:
			return errStopScan
		case bytes.Equal(key, to): // a reverse seek includes the upper bound, which the range excludes
			return nil
		}
		return fn(key, value)
	})
}

// View implements [engine.Viewer]. It uses one iterator, which reuses its buffers for every value.
func (e *badgerEngine) View(prefix []byte, fn func(value []byte) bool) {
	version, ok := e.readers.beginRead()
	if !ok {
		return
	}
	defer e.readers.endRead(version)
	var ignored error // the caller falls back to Get, which reports the same damage
	defer recoverFaults(&ignored)()
	it := e.db.NewTransactionAt(version, false).NewIterator(badger.IteratorOptions{Prefix: prefix})
	defer closeIterator(it)
	visit := func(value []byte) error {
		if !fn(value) {
			return errStopScan
		}
		return nil
	}
	it.Seek(prefix)
	for it.Valid() && it.Item().Value(visit) == nil {
		it.Next()
	}
}

var errStopScan = errors.New("end of the range")

// scanLatest calls fn for each key of the visible version, starting at first, in descending order if back is
// set. It stops when fn returns an error.
func (e *badgerEngine) scanLatest(back bool, first []byte, fn func(key, value []byte) error) error {
	version, ok := e.readers.beginRead()
	if !ok {
		return engine.ErrClosed
	}
	defer e.readers.endRead(version)
	return e.scanAt(version, back, first, fn)
}

// scanAt is like scanLatest, but reads the given version. The caller must have registered the read with
// e.readers.
func (e *badgerEngine) scanAt(version uint64, back bool, first []byte, fn func(key, value []byte) error) error {
	it, err := newIterator(e.db, version, back)
	if err != nil {
		return e.wrapReadError(err)
	}
	defer closeIterator(it)
	if err := seekIterator(it, first); err != nil {
		return e.wrapReadError(err)
	}
	for {
		key, value, err := readAndAdvance(it)
		if err != nil {
			return e.wrapReadError(err)
		}
		if key == nil {
			return nil
		}
		if err := fn(key, value); err != nil {
			if err == errStopScan { //nolint:errorlint // ours, never wrapped
				return nil
			}
			return err
		}
	}
}

// newIterator returns an iterator over the given version. Its transaction need not be discarded, because a
// read-only transaction holds no resources in badger's managed mode.
func newIterator(db *badger.DB, version uint64, back bool) (it *badger.Iterator, err error) {
	defer recoverFaults(&err)()
	o := badger.DefaultIteratorOptions
	o.PrefetchValues = false // values are stored next to their keys, so prefetching gains nothing
	o.Reverse = back
	return db.NewTransactionAt(version, false).NewIterator(o), nil
}

func seekIterator(it *badger.Iterator, from []byte) (err error) {
	defer recoverFaults(&err)()
	it.Seek(from)
	return nil
}

func closeIterator(it *badger.Iterator) {
	var err error // ignored, because the scan has already finished or failed
	defer recoverFaults(&err)()
	it.Close()
}

// readAndAdvance returns copies of the iterator's current key and value, and advances it. The key is nil at
// the end of the iteration.
func readAndAdvance(it *badger.Iterator) (key, value []byte, err error) {
	defer recoverFaults(&err)()
	if !it.Valid() {
		return nil, nil, nil
	}
	key = it.Item().KeyCopy(nil)
	if value, err = it.Item().ValueCopy(nil); err != nil {
		return nil, nil, err
	}
	it.Next()
	return key, value, nil
}
