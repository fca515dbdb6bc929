package badgerengine

import (
	"bytes"
	"errors"

	"github.com/dgraph-io/badger/v4"

	storageengine "github.com/starling-kv/starling/node/storage/engine"
)

func (e *engine) Scan(from, to []byte, fn func(key, value []byte) error) error {
	return e.scan(false, from, stopAt(to, fn))
}

// stopAt returns a function that calls fn, but ends an ascending scan at the key to.
func stopAt(to []byte, fn func(key, value []byte) error) func(key, value []byte) error {
	return func(key, value []byte) error {
		if to != nil && bytes.Compare(key, to) >= 0 {
			return errEnd
		}
		return fn(key, value)
	}
}

func (e *engine) ScanBack(from, to []byte, fn func(key, value []byte) error) error {
	return e.scan(true, to, func(key, value []byte) error {
		switch {
		case bytes.Compare(key, from) < 0:
			return errEnd
		case bytes.Equal(key, to): // the iterator begins with it
			return nil
		}
		return fn(key, value)
	})
}

// View implements [storage.Viewer]. An iterator reuses its buffers from one value to the next.
func (e *engine) View(prefix []byte, fn func(value []byte) bool) {
	version, ok := e.readers.enter()
	if !ok {
		return
	}
	defer e.readers.leave(version)
	var ignored error // the caller's Get meets the same damage, and reports it
	defer guard(&ignored)()
	it := e.db.NewTransactionAt(version, false).NewIterator(badger.IteratorOptions{Prefix: prefix})
	defer closeIterator(it)
	visit := func(value []byte) error {
		if !fn(value) {
			return errEnd
		}
		return nil
	}
	it.Seek(prefix)
	for it.Valid() && it.Item().Value(visit) == nil {
		it.Next()
	}
}

var errEnd = errors.New("end of the range")

// scan calls fn with each key from one on, in either direction, until it returns an error.
func (e *engine) scan(back bool, first []byte, fn func(key, value []byte) error) error {
	version, ok := e.readers.enter()
	if !ok {
		return storageengine.ErrClosed
	}
	defer e.readers.leave(version)
	return e.scanAt(version, back, first, fn)
}

// scanAt is scan at a version that the caller has entered.
func (e *engine) scanAt(version uint64, back bool, first []byte, fn func(key, value []byte) error) error {
	it, err := newIterator(e.db, version, back)
	if err != nil {
		return e.explain(err)
	}
	defer closeIterator(it)
	if err := seek(it, first); err != nil {
		return e.explain(err)
	}
	for {
		key, value, err := next(it)
		if err != nil {
			return e.explain(err)
		}
		if key == nil {
			return nil
		}
		if err := fn(key, value); err != nil {
			if err == errEnd { //nolint:errorlint // ours, never wrapped
				return nil
			}
			return err
		}
	}
}

// newIterator makes no use of its transaction but for the version: with
// versions from outside a transaction that only reads has nothing to discard.
func newIterator(db *badger.DB, version uint64, back bool) (it *badger.Iterator, err error) {
	defer guard(&err)()
	o := badger.DefaultIteratorOptions
	o.PrefetchValues = false // values lie beside their keys
	o.Reverse = back
	return db.NewTransactionAt(version, false).NewIterator(o), nil
}

func seek(it *badger.Iterator, from []byte) (err error) {
	defer guard(&err)()
	it.Seek(from)
	return nil
}

func closeIterator(it *badger.Iterator) {
	var err error // of no use: everything was read, or an error returned
	defer guard(&err)()
	it.Close()
}

// next returns copies of what it stands on and moves it on; after the end the
// key is nil.
func next(it *badger.Iterator) (key, value []byte, err error) {
	defer guard(&err)()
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
