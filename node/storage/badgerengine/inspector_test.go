package badgerengine

import (
	"errors"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
)

// inspections are all the ways in which a running engine reads its table files.
var inspections = map[string]func(*badgerEngine) error{
	"before a compaction": func(e *badgerEngine) error { return e.prepareCompaction(new(compaction)) },
	"Patrol":              func(e *badgerEngine) error { return e.Patrol(0) },
	"Check":               func(e *badgerEngine) error { return e.Check(nil, nil) },
	"listing new tables": func(e *badgerEngine) error {
		e.inspector.manifest = nil
		clear(e.inspector.keyRanges)
		return e.Check(nil, nil)
	},
}

// deletionStages reproduce the states that a table's file goes through while badger deletes it.
var deletionStages = map[string]func(path string) error{
	"truncated": func(path string) error { return os.WriteFile(path, nil, 0o600) },
	"removed":   os.RemoveAll,
}

// If a compaction deletes tables after a checksum check has listed them, the check must not report damage.
func TestTablesDeletedDuringInspection(t *testing.T) {
	trials.SkipUnlessSlow(t)
	original := readFiles(t, newFilledDisk(t).path)
	for name, inspect := range inspections {
		for stage, reachStage := range deletionStages {
			t.Run(name+"/"+stage, func(t *testing.T) {
				// interrupt, if set, is called once, when the engine next logs a repair. The test damages
				// every table, so the call comes just after the engine has checked the first table.
				var interrupt atomic.Pointer[func()]
				core, logs := observer.New(zap.WarnLevel)
				e, paths := openCopy(t, original, zap.New(core, zap.Hooks(func(zapcore.Entry) error {
					if f := interrupt.Swap(nil); f != nil {
						(*f)()
					}
					return nil
				})))
				for _, path := range paths {
					flipIndexChecksum(t, path)
				}
				interrupt.Store(new(func() {
					err := e.db.DropPrefix([]byte("sstarts")) // DropPrefix forces a compaction of all flushed tables
					for _, path := range paths {
						err = errors.Join(err, reachStage(path))
					}
					if err != nil {
						t.Fatal(err)
					}
				}))

				if err := inspect(e); err != nil {
					t.Errorf("the inspection failed: %v", err)
				}
				if interrupt.Load() != nil {
					t.Error("no compaction ran during the inspection")
				}
				for _, entry := range logs.FilterLevelExact(zap.ErrorLevel).All() {
					t.Errorf("logged an error: %s: %v", entry.Message, entry.ContextMap())
				}
				if err := e.Close(); err != nil {
					t.Error(err)
				}
			})
		}
	}
}

// A truncated or removed file counts as damage if the manifest still lists the table.
func TestLiveTableEmptiedOrRemoved(t *testing.T) {
	trials.SkipUnlessSlow(t)
	original := readFiles(t, newFilledDisk(t).path)
	want := map[string]error{"truncated": engine.ErrCorrupt, "removed": datadir.ErrIncomplete}
	for name, inspect := range inspections {
		for stage, reachStage := range deletionStages {
			t.Run(name+"/"+stage, func(t *testing.T) {
				e, paths := openCopy(t, original, zap.NewNop())
				// Badger keeps the removed file memory-mapped, so the database can still be closed.
				if err := errors.Join(os.Remove(paths[0]), reachStage(paths[0])); err != nil {
					t.Fatal(err)
				}
				if err := inspect(e); !errors.Is(err, want[stage]) {
					t.Errorf("got %v, want %v", err, want[stage])
				}
				if err := e.Close(); err != nil {
					t.Error(err)
				}
			})
		}
	}
}

// openCopy opens an engine on a copy of a data directory, and returns the paths of its tables.
func openCopy(t *testing.T, original dirContents, log *zap.Logger) (e *badgerEngine, tables []string) {
	t.Helper()
	dir := t.TempDir()
	original.writeTo(t, dir)
	o := smallOptions
	o.Logger = log
	e, err := openEngine(filepath.Join(dir, "engine"), o)
	if err != nil {
		t.Fatal(err)
	}
	if tables, err = filesWithSuffix(e.path, tableSuffix); err != nil || len(tables) < 2 {
		t.Fatalf("want several tables, got %v, %v", tables, err)
	}
	return e, tables
}

// flipIndexChecksum flips a bit in the checksum of a table's index, which every inspection reads.
func flipIndexChecksum(t *testing.T, path string) {
	t.Helper()
	info, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	// A table ends with the index checksum and then a 4-byte length. Flip a bit in the checksum's last byte.
	flipBit(t, path, int(info.Size()-5)*8)
}
