package badgerengine

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/dictionary"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/node/storage/watermark"
)

// Many values depend on one compression dictionary, so it is stored twice: in a file, and as an entry in
// badger. Both hold the same envelope, and are named by a prefix and the dictionary's id. These rules keep
// the values readable:
//
//   - Both copies are durable before the first value uses the dictionary.
//   - A damaged or missing copy is rewritten at each start, and once per scrub.
//   - A dictionary is removed only after all its values have been durably rewritten, and all reads that could
//     see the old ones have ended.
const (
	dictionaryFilePrefix = "DICTIONARY-"
	dictionaryKeyPrefix  = "y" // in none of the store's key spaces
	// maxDictionaries bounds the memory of the dictionaries to 16 MiB. Beyond it, the newest stays in use.
	maxDictionaries = 256
	// rewriteBytes is how much a forced compaction reads for one commit, during which other commits wait.
	rewriteBytes = 128 << 10
)

func dictionaryKey(id uint64) []byte { return fmt.Append(nil, dictionaryKeyPrefix, id) }

func dictionaryPath(dir string, id uint64) string {
	return filepath.Join(dir, fmt.Sprint(dictionaryFilePrefix, id))
}

// sealDictionary returns the contents of both copies of a dictionary.
func sealDictionary(d *dictionary.Dictionary) []byte {
	return keys.Seal(dictionaryKey(d.ID), append(keys.NewEnvelope(len(d.Content)), d.Content...))
}

// loadDictionaries reads all dictionaries that have an intact copy, and restores their other copies.
func (e *badgerEngine) loadDictionaries(dir *datadir.Dir) error {
	c, known := &e.compressor, dictionary.Set{}
	c.dir = dir
	add := func(number string, envelope []byte) {
		id, _ := strconv.ParseUint(number, 10, 64) // the checksum fails for a wrong id
		content, _ := keys.Unseal(dictionaryKey(id), envelope)
		if d := dictionary.New(id, content); d != nil {
			known[id], c.lastID = d, max(c.lastID, id)
		}
	}
	files, err := e.listDictionaryFiles()
	if err != nil {
		return err
	}
	for _, name := range files {
		envelope, _ := os.ReadFile(filepath.Join(e.path, name)) // an unreadable copy counts as damaged
		add(strings.TrimPrefix(name, dictionaryFilePrefix), envelope)
	}
	from, to := keys.PrefixRange([]byte(dictionaryKeyPrefix))
	err = cmp.Or(e.Check(from, to), e.Scan(from, to, func(key, envelope []byte) error {
		add(strings.TrimPrefix(string(key), dictionaryKeyPrefix), envelope)
		return nil
	}))
	if err != nil && !errors.Is(err, engine.ErrCorrupt) {
		return err
	}
	c.known.Store(&known)
	c.current = known[c.lastID]
	if err := e.checkDictionaries(0); err != nil {
		c.current = nil // it may have only one copy
		e.inspector.log.Warn("could not restore a copy of a compression dictionary; trying again later", zap.Error(err))
	}
	return nil
}

// listDictionaryFiles returns the names of the dictionary files, including those that a crash left unfinished.
func (e *badgerEngine) listDictionaryFiles() (names []string, err error) {
	entries, err := os.ReadDir(e.path)
	for _, entry := range entries {
		if strings.HasPrefix(entry.Name(), dictionaryFilePrefix) {
			names = append(names, entry.Name())
		}
	}
	return names, err
}

// checkDictionaries restores damaged copies from memory, unless it has done so within the given interval.
func (e *badgerEngine) checkDictionaries(every time.Duration) error {
	c := &e.compressor
	if time.Since(c.checkedAt) < every {
		return nil
	}
	for id := range c.listKnown() {
		err := e.withWriteLock(func() error {
			d := c.listKnown()[id]
			if d == nil { // a forced compaction has just removed it
				return nil
			}
			wrote, err := e.saveDictionary(d)
			if wrote && err == nil {
				e.inspector.log.Warn("restored a damaged or missing copy of a compression dictionary", zap.Uint64("id", id))
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	c.checkedAt = time.Now()
	return nil
}

// addDictionary durably stores a new dictionary. The caller must hold e.writing.
func (e *badgerEngine) addDictionary(content []byte) (*dictionary.Dictionary, error) {
	c := &e.compressor
	if err := c.dir.MarkCompressed(true); err != nil {
		return nil, err
	}
	c.lastID++
	d, known := dictionary.New(c.lastID, content), maps.Clone(c.listKnown())
	known[d.ID] = d // even if only one copy gets written, so that a forced compaction erases that
	c.known.Store(&known)
	_, err := e.saveDictionary(d)
	return d, err
}

// saveDictionary durably writes the copies of d that are missing or damaged. The caller must hold e.writing.
func (e *badgerEngine) saveDictionary(d *dictionary.Dictionary) (wrote bool, err error) {
	key, path, envelope := dictionaryKey(d.ID), dictionaryPath(e.path, d.ID), sealDictionary(d)
	if found, _ := os.ReadFile(path); !bytes.Equal(found, envelope) {
		wrote, err = true, datadir.ReplaceFile(path, envelope)
	}
	if found, _ := e.getAt(e.version, key); err == nil && !bytes.Equal(found, envelope) {
		var b engine.Batch
		b.Set(key, envelope)
		wrote, err = true, e.commitInternal(&b, true)
	}
	return wrote, err
}

// listUnretired returns the dictionaries that no forced compaction is removing.
func (c *compressor) listUnretired() dictionary.Set {
	kept := maps.Clone(c.listKnown())
	maps.DeleteFunc(kept, func(id uint64, _ *dictionary.Dictionary) bool { return id <= c.retiredID })
	return kept
}

var errDamageFound = errors.New("stopped because damage was found on the disk: run the compaction again")

// replaceDictionaries removes all dictionaries, because they may contain deleted values. It first rewrites
// the values that use them. These go through the trainer like any others, so the next dictionary contains
// only values that existed after the call began.
func (r *reclaimer) replaceDictionaries() error {
	c, inUse := &r.compressor, false
	if _, err := r.awaitOlderSnapshots(); err != nil {
		return err
	}
	err := r.withWriteLock(func() error {
		c.current, c.trainer, c.retiredID, inUse = nil, dictionary.Trainer{}, c.lastID, len(c.listKnown()) > 0
		// Without this sync, a crash could keep a rewritten value, but lose the rest of the batch that wrote it.
		return r.commitInternal(&engine.Batch{}, true)
	})
	if err == nil && inUse {
		err = r.rewriteAllValues()
	}
	if err != nil {
		return err
	}
	if _, err := r.awaitOlderReads(); err != nil {
		return err
	}
	return r.withWriteLock(r.removeRetired)
}

// rewriteAllValues rewrites the values that use a retired dictionary. A flipped bit could hide such a value
// from the scan, so the tables must be intact both before and after it.
func (r *reclaimer) rewriteAllValues() error {
	err := r.checkAllTables()
	damage := r.inspector.damageFound()
	for next := []byte{0}; err == nil && next != nil; {
		began := time.Now()
		next, err = r.rewriteValues(next)
		r.throttle.pauseAfter(time.Since(began) / pauseFactor) // leaves at least half of the time to other commits
		for err == nil && r.throttle.isUrgent() {
			err = r.pauseBriefly()
		}
	}
	if err == nil {
		err = r.checkAllTables()
	}
	if err == nil && r.inspector.damageFound() != damage {
		return errDamageFound
	}
	return err
}

// checkAllTables is like Check for all keys, but does not make Close wait for the end.
func (r *reclaimer) checkAllTables() error {
	tables, err := r.inspector.listTables()
	for i := 0; i < len(tables) && err == nil; i++ {
		err = r.withTables(func([]tableInfo) error { return r.inspector.checkTable(tables[i].id, engine.Range{}) })
	}
	return err
}

// rewriteValues rewrites one batch of values, starting at a key. It returns the key at which to continue, or
// nil at the end.
func (r *reclaimer) rewriteValues(from []byte) (next []byte, err error) {
	found, next, err := r.findRetiredValues(from)
	if err != nil || len(found) == 0 {
		return next, err
	}
	// Stop before the store would have to refuse writes.
	need := watermark.MinLow(r.options.Reserve(r.options.diskBytes))
	if free, _, err := r.diskSpace(r.path); err == nil && free < need {
		return nil, fmt.Errorf("%w: rewriting the compressed values needs more than %d MiB: free some space", engine.ErrDiskFull, need>>20)
	}
	return next, r.withWriteLock(func() error {
		var b engine.Batch
		for _, op := range found {
			switch current, err := r.getAt(r.version, op.Key); {
			case err != nil && !errors.Is(err, engine.ErrNotFound):
				return err
			case bytes.Equal(current, op.Value): // otherwise a commit has changed it since the scan
				b.Add(op)
			}
		}
		return r.commitInternal(r.compressBatch(&b), false)
	})
}

// findRetiredValues reads about rewriteBytes, and returns operations that rewrite the values with a retired
// dictionary. It skips those that cannot be decompressed, which the store treats as damaged.
func (r *reclaimer) findRetiredValues(from []byte) (found []engine.Op, next []byte, err error) {
	version, ok := r.readers.beginRead()
	if !ok {
		return nil, nil, engine.ErrClosed
	}
	defer r.readers.endRead(version)
	defer recoverFaults(&err)()
	it := rangeIterator{db: r.db, version: version, keys: scanRange{from: from}}
	defer it.close()
	if err := it.open(); err != nil {
		return nil, nil, err
	}
	for size := 0; ; {
		key, stored, err := it.readNext()
		if err != nil || key == nil || size >= rewriteBytes {
			return found, key, err
		}
		op := engine.Op{Key: key, Value: stored, Compressible: true}
		if payload, ok := keys.UnsealCompressed(key, stored); ok && dictionary.ParseID(payload) <= r.compressor.retiredID {
			if op.Value, ok = r.compressor.listKnown().Decompress(payload); ok {
				found = append(found, op)
			}
		}
		size += op.Size()
	}
}

// removeRetired deletes both copies of the retired dictionaries. The caller must hold e.writing.
func (e *badgerEngine) removeRetired() error {
	c := &e.compressor
	kept, keptFiles := c.listUnretired(), map[string]bool{}
	var b engine.Batch
	for id := range c.listKnown() {
		if keptFiles[dictionaryPath(e.path, id)] = kept[id] != nil; kept[id] == nil {
			b.Delete(dictionaryKey(id))
		}
	}
	// The files stay until this sync has made the rewritten values durable.
	if err := e.commitInternal(&b, true); err != nil {
		return err
	}
	c.known.Store(&kept)
	files, err := e.listDictionaryFiles()
	for _, name := range files {
		if path := filepath.Join(e.path, name); !keptFiles[path] {
			err = errors.Join(err, os.Remove(path))
		}
	}
	if err := errors.Join(err, datadir.Sync(e.path)); err != nil {
		return err
	}
	return c.dir.MarkCompressed(len(kept) > 0)
}
