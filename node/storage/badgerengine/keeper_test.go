package badgerengine

import (
	"errors"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing"

	"github.com/dgraph-io/badger/v4/table"

	"github.com/starling-kv/starling/node/storage/engine"
)

// An unorderedDisk models a file system on which a power failure takes each table that no sync of the directory has covered,
// and keeps all other changes. Cutting the power of ext4 cannot show this, because its journal orders the changes.
type unorderedDisk struct {
	t *testing.T
	// cutsAtSync makes the power fail just before each sync. The files must not be changing at that moment.
	cutsAtSync bool

	mu       sync.Mutex
	durable  []string // names of tables
	remnants []string // for each power failure, the data directory that it has left
}

func listTableNames(t *testing.T, dataDir string) []string {
	t.Helper()
	paths, err := filesWithSuffix(filepath.Join(dataDir, "engine"), tableSuffix)
	if err != nil {
		t.Error(err)
	}
	for i, path := range paths {
		paths[i] = filepath.Base(path)
	}
	return paths
}

func (u *unorderedDisk) syncDir(dir *os.File) error {
	dataDir := filepath.Dir(dir.Name())
	if u.cutsAtSync {
		u.cutPower(dataDir)
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	u.durable = listTableNames(u.t, dataDir)
	return dir.Sync()
}

// cutPower saves what a power failure would leave of dataDir.
func (u *unorderedDisk) cutPower(dataDir string) {
	u.mu.Lock()
	defer u.mu.Unlock()
	remnant := filepath.Join(u.t.TempDir(), "data")
	err := os.CopyFS(remnant, os.DirFS(dataDir))
	for _, name := range listTableNames(u.t, remnant) {
		if !slices.Contains(u.durable, name) {
			err = errors.Join(err, os.Remove(filepath.Join(remnant, "engine", name)))
		}
	}
	if err != nil {
		u.t.Error(err)
	}
	u.remnants = append(u.remnants, remnant)
}

// The power fails after a flush has freed its log, and also earlier, when only the manifest knows the new table.
func TestFlushSurvivesPowerCutOnUnorderedDisk(t *testing.T) {
	for name, flush := range map[string]func(m *modelDisk, u *unorderedDisk){
		"full memtable": func(m *modelDisk, _ *unorderedDisk) {
			m.writeUntilRotation()
			m.waitForFlush(m.t)
		},
		"flushes that fall behind": func(m *modelDisk, u *unorderedDisk) {
			u.cutsAtSync = false
			scan := m.pinMemtables() // the older log keeps the engine from following the later flushes
			m.writeUntilRotation()
			m.writeUntilRotation()
			m.writeUntilRotation()
			scan.Close()
			m.waitForFlush(m.t)
		},
		"close": func(m *modelDisk, _ *unorderedDisk) { m.check(m.live.Close()) },
		"replay": func(m *modelDisk, u *unorderedDisk) {
			u.cutsAtSync = false
			m.Kill(m.t)
			u.cutsAtSync, u.durable = true, nil
			m.open()
			m.waitForFlush(m.t)
		},
	} {
		t.Run(name, func(t *testing.T) {
			u := &unorderedDisk{t: t, cutsAtSync: true}
			m := openModelDisk(t, func(o *Options) { o.syncDir = u.syncDir })
			m.write(0, 100)
			flush(m, u)
			u.cutPower(m.path)
			u.cutsAtSync = false
			model := maps.Clone(m.model)
			m.options.syncDir = nil
			for _, remnant := range u.remnants {
				m.check(m.live.Close())
				m.path, m.model = remnant, maps.Clone(model)
				if m.open(); m.e.LogState() != engine.LogIntact {
					t.Errorf("the log's state is %d", m.e.LogState())
				}
				m.expectModel()
				m.write(1, 100)
				compactFlushed(t, m.e) // a compaction must accept the table that replaced a missing one
				m.expectModel()
			}
		})
	}
}

// Once its log is gone, a missing table is a loss, which must not pass for an interrupted flush.
func TestMissingTableWithoutLogIsRefused(t *testing.T) {
	m := openModelDisk(t, nil)
	m.writeUntilRotation()
	m.Kill(t)
	must(t, os.Remove(table.NewFilename(1, m.enginePath(""))))
	if e, err := m.openWith(m.options); err == nil {
		t.Error("the engine opened without its table", e.Close())
	}
}

func TestFailedDirectorySyncStopsWritesAndKeepsLog(t *testing.T) {
	d, o := newDisk(t), smallOptions
	o.syncDir = func(*os.File) error { return syscall.EIO }
	opened, err := d.openWith(o)
	must(t, err)
	e := d.lastEngine(t)
	defer closeFailedEngine(d, e)
	var b engine.Batch
	b.Set([]byte("a"), make([]byte, 100<<10))
	for e.wal.number == 1 {
		must(t, e.Commit(&b, false))
	}
	eventually(t, "the flush has ended", func() bool { return e.alarm.err() != nil || d.countFiles(t, "*"+logSuffix) == 1 })
	if err := e.Commit(&b, false); !errors.Is(err, syscall.EIO) {
		t.Errorf("commit: %v, want the error of the sync", err)
	}
	if err := opened.Close(); !errors.Is(err, syscall.EIO) {
		t.Errorf("close: %v, want the error of the sync", err)
	}
	if size := statSize(t, e.wal.logPath(1)); size != 2*minMemTable {
		t.Errorf("the only durable copy of the memtable has %d bytes", size)
	}
}
