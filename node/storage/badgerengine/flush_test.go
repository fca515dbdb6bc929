package badgerengine

import (
	"os"
	"path/filepath"
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/table"

	"github.com/starling-kv/starling/node/storage/engine"
)

// writeUntilRotation fills the active memtable, and returns the path of its log.
func (m *modelDisk) writeUntilRotation() string {
	log := m.e.wal.number
	for n := 0; m.e.wal.number == log; n++ {
		m.write(n, 10<<10)
	}
	return m.e.wal.logPath(log)
}

// pinMemtables keeps badger from deleting the current logs, as a long scan does.
func (m *modelDisk) pinMemtables() *badger.Iterator {
	return m.e.db.NewTransactionAt(0, false).NewIterator(badger.IteratorOptions{})
}

func statSize(t *testing.T, path string) int64 {
	t.Helper()
	info, err := os.Stat(path)
	must(t, err)
	return info.Size()
}

func TestBadgerDoesNotDeleteLogUnderItsLock(t *testing.T) {
	flushed, resume := make(chan struct{}, 1), make(chan struct{})
	m := openModelDisk(t, func(o *Options) {
		o.Flushing = func() func() { return func() { flushed <- struct{}{}; <-resume } }
	})
	first := m.writeUntilRotation()
	<-flushed
	// Flushes are serial, so badger has dropped its reference to the first memtable once it has deleted the second log.
	second := m.writeUntilRotation()
	eventually(t, "the second log is deleted", func() bool { _, err := os.Stat(second); return err != nil })
	if info, err := os.Stat(first); err != nil || info.Size() == 0 {
		t.Errorf("badger has deleted the first log: %v", err)
	}
	close(resume)
	m.waitForFlush(t)
	m.expectModel()
}

func TestFlushedLogShrinksInSteps(t *testing.T) {
	var flushedAt time.Time
	m := openModelDisk(t, func(o *Options) {
		o.Flushing = func() func() { return func() { flushedAt = time.Now() } }
	})
	pin := m.pinMemtables()
	log, err := os.Open(m.e.wal.logPath(m.e.wal.number))
	must(t, err)
	path := m.writeUntilRotation()
	m.e.flushes.followers.Wait()
	if took := time.Since(flushedAt); took < minMemTable/shrinkBytes*flushStepInterval {
		t.Errorf("the log was freed within %v", took)
	}
	old, err := log.Stat()
	must(t, err, log.Close())
	if current, err := os.Stat(path); err != nil || old.Size() != 0 || os.SameFile(old, current) {
		t.Errorf("the log has %d bytes, or has shrunk under its own name: %v", old.Size(), err)
	}

	killed := filepath.Join(t.TempDir(), "data")
	must(t, os.CopyFS(killed, os.DirFS(m.path)))
	pin.Close()
	m.waitForFlush(t)
	must(t, m.live.Close())
	m.path = killed
	if m.open(); m.e.LogState() != engine.LogIntact {
		t.Errorf("after a kill, the log's state is %d", m.e.LogState())
	}
	m.expectModel()
}

func TestFailedFlushKeepsItsLog(t *testing.T) {
	d := newDisk(t)
	d.Open(t)
	e := d.lastEngine(t)
	must(t, os.WriteFile(table.NewFilename(1, e.path), nil, 0o600)) // badger cannot create the table
	pin := e.db.NewTransactionAt(0, false).NewIterator(badger.IteratorOptions{})
	var b engine.Batch
	b.Set([]byte("a"), make([]byte, 100<<10))
	for err := error(nil); err == nil && e.wal.number == 1; {
		err = e.Commit(&b, false)
	}
	<-e.alarm.raised
	e.flushes.followers.Wait()
	if size := statSize(t, e.wal.logPath(1)); size != 2*minMemTable {
		t.Errorf("the only copy of the memtable has %d bytes", size)
	}
	pin.Close()
	closeFailedEngine(d, e)
}

// The end of an earlier flush must not pass for the end of a later one.
func TestFlushIsNotFollowedBehindOlderLog(t *testing.T) {
	var followed atomic.Int32
	m := openModelDisk(t, func(o *Options) {
		o.Flushing = func() func() { followed.Add(1); return func() {} }
	})
	pin := m.pinMemtables()
	m.writeUntilRotation()
	m.writeUntilRotation()
	m.e.flushes.followers.Wait()
	if n := followed.Load(); n != 1 {
		t.Errorf("%d of two flushes were followed, want only the first", n)
	}
	pin.Close()
	m.waitForFlush(t)
	m.writeUntilRotation()
	eventually(t, "the third flush is followed", func() bool { return followed.Load() == 2 })
}

func TestCloseReleasesPinnedMemtable(t *testing.T) {
	m := openModelDisk(t, nil)
	for n := 0; m.e.flushes.next == nil; n++ {
		m.write(n, 10<<10)
	}
	must(t, m.live.Close())
	if n := m.countFiles(t, "*"+logSuffix); n != 0 {
		t.Errorf("%d logs are left", n)
	}
	m.open()
	m.expectModel()
}

func TestWritebackFollowsNewTables(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux can start a writeback")
	}
	const size = 4 * writebackLag
	dir := t.TempDir()
	must(t, os.WriteFile(table.NewFilename(7, dir), []byte("an old table"), 0o600))
	w := newTableWriteback(dir)
	expect := func(id uint64, started int64) {
		t.Helper()
		if w.advance(); w.id != id || w.started != started {
			t.Fatalf("the writeback is at byte %d of table %d, want byte %d of table %d", w.started, w.id, started, id)
		}
	}
	expect(8, 0)
	f, err := os.Create(table.NewFilename(8, dir))
	must(t, err)
	expect(8, 0)
	must(t, f.Truncate(size))
	for filled := int64(0); filled < size; filled += writebackLag {
		expect(8, max(filled-writebackLag, 0))
		_, err = f.Write(make([]byte, writebackLag))
		must(t, err)
	}
	expect(9, 0)
	must(t, f.Close())
}
