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

	storageengine "github.com/starling-kv/starling/node/storage/engine"
)

const (
	// startInspection is how long a start may be spent on reading tables, the
	// newest levels first: what is damaged there may show an older version of a key
	// that lies below. The first patrols read the others.
	startInspection = time.Second
	// patrolBytes is how much one patrol reads, one table more at most.
	patrolBytes = 32 << 20
)

// inspector finds damage in the tables of a database by their checksums, which
// badger does not compare: one that is wrong would hide all keys of a block, and
// make a compaction drop the rest of its table. It repairs what it finds, and
// knows what was lost. Its methods are safe for concurrent use.
type inspector struct {
	dir    string
	log    *zap.Logger
	opened time.Time

	mu   sync.Mutex
	keys map[uint64]keyRange // of the tables that were opened once
	// The tables by the manifest as it was when it was last read: it only grows, or is
	// replaced.
	manifest fs.FileInfo
	list     []tableInfo
	read     map[uint64]time.Time // when tables were last read whole
	damage   storageengine.Damage
	lost     []storageengine.Range
	end      storageengine.End // of the logs that were found
}

func newInspector(dir string, log *zap.Logger) *inspector {
	return &inspector{dir: dir, log: log, opened: time.Now(), keys: make(map[uint64]keyRange), read: make(map[uint64]time.Time)}
}

// indexAlone is a part of a table that holds none of its keys.
var indexAlone = storageengine.Range{From: []byte{}, To: []byte{}}

// check repairs the part of a table that may hold keys of a range. It is not an error
// if a compaction deletes the table before or during the check.
func (in *inspector) check(id uint64, part storageengine.Range) error {
	path := table.NewFilename(id, in.dir)
	f, err := checkFile(path, part)
	in.mu.Lock()
	in.damage.Mended += uint64(f.mended)
	in.damage.Lost += uint64(len(f.lost))
	in.lost = append(in.lost, f.lost...)
	if part.From == nil && part.To == nil {
		in.read[id] = time.Now()
	}
	in.mu.Unlock()
	if f.mended > 0 {
		in.log.Warn("the disk had changed single bits of a table; they are as they were: see to the disk",
			zap.String("table", path), zap.Int("bits", f.mended))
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

// start checks the tables of a database that is to be opened, for some time.
func (in *inspector) start(manifest badger.Manifest) error {
	ids := make([]uint64, 0, len(manifest.Tables))
	for id := range manifest.Tables {
		ids = append(ids, id)
	}
	slices.SortFunc(ids, func(a, b uint64) int {
		return cmp.Or(cmp.Compare(manifest.Tables[a].Level, manifest.Tables[b].Level), cmp.Compare(b, a))
	})
	for _, id := range ids {
		var err error
		if time.Since(in.opened) < startInspection {
			err = in.check(id, storageengine.Range{})
		} else {
			in.read[id] = time.Time{} // the first patrols do
		}
		if err == nil {
			_, err = in.keysOf(id)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// patrol reads some of the tables that were last read longer ago than that.
func (in *inspector) patrol(tables []tableInfo, every time.Duration) error {
	var errs []error
	budget := int64(patrolBytes)
	for _, id := range in.due(tables, every, time.Now()) {
		if budget <= 0 {
			break
		}
		if st, err := os.Stat(table.NewFilename(id, in.dir)); err == nil {
			budget -= st.Size()
		}
		errs = append(errs, in.check(id, storageengine.Range{}))
	}
	return errors.Join(errs...)
}

// due returns the tables to read by now, and forgets those that are gone. A table that
// was written since the start counts as read when it was written.
func (in *inspector) due(tables []tableInfo, every time.Duration, now time.Time) []uint64 {
	in.mu.Lock()
	defer in.mu.Unlock()
	read := make(map[uint64]time.Time, len(tables))
	var due []uint64
	for _, t := range tables {
		at, known := in.read[t.id]
		if !known {
			at = now
		}
		if read[t.id] = at; now.Sub(at) >= every {
			due = append(due, t.id)
		}
	}
	in.read = read
	slices.SortStableFunc(due, func(a, b uint64) int { return read[a].Compare(read[b]) })
	return due
}

// within checks what tables hold of a range.
func (in *inspector) within(tables []tableInfo, part storageengine.Range) error {
	var errs []error
	for _, t := range tables {
		if t.keys.overlaps(part.From, part.To) {
			errs = append(errs, in.check(t.id, part))
		}
	}
	return errors.Join(errs...)
}

// found returns what was found so far.
func (in *inspector) found() storageengine.Damage {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.damage
}

// takeLost returns where entries were lost since it was last called.
func (in *inspector) takeLost() []storageengine.Range {
	in.mu.Lock()
	defer in.mu.Unlock()
	lost := in.lost
	in.lost = nil
	return lost
}

var _ storageengine.Checker = (*engine)(nil)

// Check implements [storage.Checker].
func (e *engine) Check(from, to []byte) error {
	return e.inspect(func(tables []tableInfo) error {
		return e.inspector.within(tables, storageengine.Range{From: from, To: to})
	})
}

// Patrol implements [storage.Checker].
func (e *engine) Patrol(every time.Duration) error {
	return e.inspect(func(tables []tableInfo) error { return e.inspector.patrol(tables, every) })
}

func (e *engine) inspect(fn func([]tableInfo) error) error {
	version, ok := e.readers.enter()
	if !ok {
		return storageengine.ErrClosed
	}
	defer e.readers.leave(version)
	tables, err := e.inspector.tables()
	if err != nil {
		return err
	}
	return fn(tables)
}

// Damage implements [storage.Checker].
func (e *engine) Damage() storageengine.Damage { return e.inspector.found() }

// Lost implements [storage.Checker].
func (e *engine) Lost() []storageengine.Range { return e.inspector.takeLost() }
