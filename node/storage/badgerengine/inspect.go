package badgerengine

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/table"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/node/storage/engine"
)

const (
	// startupCheckTime limits the time spent verifying tables at startup. The newest levels go first, because
	// damage there can expose an older version of a key in a lower level. The first calls of Patrol verify
	// the remaining tables.
	startupCheckTime = time.Second
	// patrolBytes is the number of bytes that one call of Patrol verifies. The call may exceed it by one
	// table.
	patrolBytes = 32 << 20
)

// inspector verifies the checksums of a database's tables, repairs the damage that it finds, and records
// which key ranges were lost. Badger's own verification is turned off, because there a bad checksum hides all
// keys of a block and makes a compaction drop the rest of the table. The methods are safe for concurrent use.
type inspector struct {
	dir    string
	log    *zap.Logger
	opened time.Time

	mu        sync.Mutex
	keyRanges map[uint64]keyRange // cached key ranges, by table id
	// cachedTables is the list of tables from the last read of the manifest, and manifest describes the file
	// at that time. The file is only appended to or replaced, so its identity and size show whether the list
	// is current.
	manifest     fs.FileInfo
	cachedTables []tableInfo
	lastChecked  map[uint64]time.Time // when each table was last verified completely, by id
	damage       engine.Damage
	lost         []engine.Range
	logState     engine.End // worst state of the write-ahead logs found at startup
}

func newInspector(dir string, log *zap.Logger) *inspector {
	return &inspector{dir: dir, log: log, opened: time.Now(), keyRanges: make(map[uint64]keyRange), lastChecked: make(map[uint64]time.Time)}
}

// indexOnly is an empty key range. Checking it verifies a table's index but none of its blocks.
var indexOnly = engine.Range{From: []byte{}, To: []byte{}}

// checkTable verifies and repairs a table's index and the blocks that may hold keys in part. It is not an
// error if a compaction deletes the table before or during the check.
func (in *inspector) checkTable(id uint64, part engine.Range) error {
	path := table.NewFilename(id, in.dir)
	f, err := checkFile(path, part)
	in.mu.Lock()
	in.damage.Mended += uint64(f.repaired)
	in.damage.Lost += uint64(len(f.lost))
	in.lost = append(in.lost, f.lost...)
	if part.From == nil && part.To == nil {
		in.lastChecked[id] = time.Now()
	}
	in.mu.Unlock()
	if f.repaired > 0 {
		in.log.Warn("the disk had changed single bits of a table; they are as they were: see to the disk",
			zap.String("table", path), zap.Int("bits", f.repaired))
	}
	if len(f.lost) > 0 {
		in.log.Error("the disk has damaged a table; what could not be read is fetched from the other owners: see to the disk",
			zap.String("table", path), zap.Int("blocks", len(f.lost)))
	}
	if err != nil && !in.isDeleted(id) {
		return fmt.Errorf("table %d: %w", id, err)
	}
	return nil
}

// isDeleted reports whether a compaction has dropped a table from the database.
//
// The file cannot answer this. Badger truncates it before it removes it, so for a moment
// a deleted table looks like a damaged one. The manifest can: badger updates it first.
func (in *inspector) isDeleted(id uint64) bool {
	manifest, err := readManifest(in.dir)
	_, listed := manifest.Tables[id]
	return err == nil && !listed
}

// checkAtStartup runs before badger opens the database. It verifies whole tables for up to startupCheckTime,
// and only the index and key range of the remaining ones.
func (in *inspector) checkAtStartup(manifest badger.Manifest) error {
	ids := make([]uint64, 0, len(manifest.Tables))
	for id := range manifest.Tables {
		ids = append(ids, id)
	}
	slices.SortFunc(ids, func(a, b uint64) int {
		return cmp.Or(cmp.Compare(manifest.Tables[a].Level, manifest.Tables[b].Level), cmp.Compare(b, a))
	})
	for _, id := range ids {
		var err error
		if time.Since(in.opened) < startupCheckTime {
			err = in.checkTable(id, engine.Range{})
		} else {
			in.lastChecked[id] = time.Time{} // mark the table as overdue, so that Patrol verifies it soon
		}
		if err == nil {
			_, err = in.keyRangeOf(id)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// checkOverdue verifies about patrolBytes of the tables that have not been verified within the interval
// every.
func (in *inspector) checkOverdue(tables []tableInfo, every time.Duration) error {
	var errs []error
	budget := int64(patrolBytes)
	for _, id := range in.overdueTables(tables, every, time.Now()) {
		if budget <= 0 {
			break
		}
		if st, err := os.Stat(table.NewFilename(id, in.dir)); err == nil {
			budget -= st.Size()
		}
		errs = append(errs, in.checkTable(id, engine.Range{}))
	}
	return errors.Join(errs...)
}

// overdueTables returns the ids of the tables that have not been verified within the interval every, most
// overdue first. It also forgets deleted tables. A table written since startup counts as verified when it is
// first listed here.
func (in *inspector) overdueTables(tables []tableInfo, every time.Duration, now time.Time) []uint64 {
	in.mu.Lock()
	defer in.mu.Unlock()
	lastChecked := make(map[uint64]time.Time, len(tables))
	var due []uint64
	for _, t := range tables {
		at, known := in.lastChecked[t.id]
		if !known {
			at = now
		}
		if lastChecked[t.id] = at; now.Sub(at) >= every {
			due = append(due, t.id)
		}
	}
	in.lastChecked = lastChecked
	slices.SortStableFunc(due, func(a, b uint64) int { return lastChecked[a].Compare(lastChecked[b]) })
	return due
}

// checkRange verifies and repairs the blocks of all tables that may hold keys in part.
func (in *inspector) checkRange(tables []tableInfo, part engine.Range) error {
	var errs []error
	for _, t := range tables {
		if t.keys.overlaps(part.From, part.To) {
			errs = append(errs, in.checkTable(t.id, part))
		}
	}
	return errors.Join(errs...)
}

// damageFound returns the counts of the damage found so far.
func (in *inspector) damageFound() engine.Damage {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.damage
}

// takeLost returns the key ranges in which entries were lost since the previous call.
func (in *inspector) takeLost() []engine.Range {
	in.mu.Lock()
	defer in.mu.Unlock()
	lost := in.lost
	in.lost = nil
	return lost
}

var _ engine.Checker = (*badgerEngine)(nil)

// Check implements [engine.Checker].
func (e *badgerEngine) Check(from, to []byte) error {
	return e.withTables(func(tables []tableInfo) error {
		return e.inspector.checkRange(tables, engine.Range{From: from, To: to})
	})
}

// Patrol implements [engine.Checker].
func (e *badgerEngine) Patrol(every time.Duration) error {
	return e.withTables(func(tables []tableInfo) error { return e.inspector.checkOverdue(tables, every) })
}

func (e *badgerEngine) withTables(fn func([]tableInfo) error) error {
	version, ok := e.readers.beginRead()
	if !ok {
		return engine.ErrClosed
	}
	defer e.readers.endRead(version)
	tables, err := e.inspector.listTables()
	if err != nil {
		return err
	}
	return fn(tables)
}

// Damage implements [engine.Checker].
func (e *badgerEngine) Damage() engine.Damage { return e.inspector.damageFound() }

// Lost implements [engine.Checker].
func (e *badgerEngine) Lost() []engine.Range { return e.inspector.takeLost() }
