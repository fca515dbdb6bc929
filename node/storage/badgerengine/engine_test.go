package badgerengine

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/enginetest"
)

func TestMain(m *testing.M) {
	if isChild() {
		os.Exit(childMain())
	}
	goleak.VerifyTestMain(m)
}

// smallOptions use the smallest memtables, so that tests soon cause log rotations, flushes and compactions.
var smallOptions = Options{MemTableSize: minMemTable}

// disk is a data directory for tests. It simulates a kill by continuing with a copy of the files, taken while
// the engine is open.
type disk struct {
	path string
	live *engineWithDir
}

// engineWithDir is an engine whose Close also closes its data directory.
type engineWithDir struct {
	engine.Checker
	dir *datadir.Dir
}

func (o *engineWithDir) Close() error { return errors.Join(o.Checker.Close(), o.dir.Close()) }

func newDisk(tb testing.TB) *disk {
	tb.Helper()
	return &disk{path: filepath.Join(tb.TempDir(), "data")}
}

func (d *disk) Open(tb testing.TB) engine.Engine {
	tb.Helper()
	e, err := d.openWith(smallOptions)
	if err != nil {
		tb.Fatal(err)
	}
	return e
}

// lastEngine returns the concrete engine that was most recently opened on d.
func (d *disk) lastEngine(tb testing.TB) *badgerEngine {
	tb.Helper()
	e, ok := d.live.Checker.(*badgerEngine)
	if !ok {
		tb.Fatalf("engine of type %T", d.live.Checker)
	}
	return e
}

func (d *disk) openWith(o Options) (engine.Engine, error) {
	dir, err := datadir.OpenDir(d.path, "node", func() uint64 { return 1 })
	if err != nil {
		return nil, err
	}
	e, err := Open(dir, o)
	if err != nil {
		return nil, errors.Join(err, dir.Close())
	}
	checker, ok := e.(engine.Checker)
	if !ok {
		return nil, fmt.Errorf("engine of type %T", e)
	}
	d.live = &engineWithDir{Checker: checker, dir: dir}
	return d.live, nil
}

func (d *disk) Kill(tb testing.TB) {
	tb.Helper()
	d.waitForFlush(tb)
	snapshot := filepath.Join(tb.TempDir(), "data")
	if err := os.CopyFS(snapshot, os.DirFS(d.path)); err != nil {
		tb.Fatal(err)
	}
	if err := d.live.Close(); err != nil {
		tb.Fatal(err)
	}
	d.path = snapshot
}

// waitForFlush waits until badger has flushed the logs that it found at startup, so that the files do not
// change while they are being copied.
func (d *disk) waitForFlush(tb testing.TB) {
	tb.Helper()
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for range 2000 {
		if d.countFiles(tb, "*"+logSuffix) == 1 {
			return
		}
		<-tick.C
	}
	tb.Fatal("badger does not flush its logs")
}

// enginePath returns the path of the named file in the engine's directory.
func (d *disk) enginePath(name string) string { return filepath.Join(d.path, "engine", name) }

func TestEngine(t *testing.T) {
	enginetest.Run(t, func(tb testing.TB) enginetest.Disk {
		tb.Helper()
		return newDisk(tb)
	})
}
