package badgerengine

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
	"time"

	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/enginetest"
)

func TestMain(m *testing.M) {
	if isChild() {
		os.Exit(childMain())
	}
	goleak.VerifyTestMain(m, goleak.IgnoreTopFunction("github.com/starling-kv/starling/node/storage/badgerengine.abandonCompaction"))
}

func TestEngine(t *testing.T) {
	enginetest.Run(t, func(tb testing.TB) enginetest.Disk {
		tb.Helper()
		return newDisk(tb)
	})
}

// Compactions must discard old versions, or the disk would fill up, but must keep the versions that a running
// scan needs.
func TestOldVersions(t *testing.T) {
	trials.SkipUnlessSlow(t)
	d := newDisk(t)
	e := d.Open(t)
	const keys, rounds = 300, 60
	generation := func(n int) *engine.Batch {
		var b engine.Batch
		for i := range keys {
			b.Set(fmt.Appendf(nil, "%04d", i), fmt.Appendf(make([]byte, 1000), "%d", n))
		}
		return &b
	}
	if err := e.Commit(generation(0), false); err != nil {
		t.Fatal(err)
	}
	seen := 0
	err := e.Scan(nil, nil, func(_, value []byte) error {
		if string(value[1000:]) != "0" {
			return fmt.Errorf("generation %s at key %d", value[1000:], seen)
		}
		if seen++; seen%5 != 0 {
			return nil
		}
		return e.Commit(generation(seen), false)
	})
	if err != nil || seen != keys {
		t.Errorf("a scan during %d rounds of overwriting saw %d of %d keys: %v", rounds, seen, keys, err)
	}
	if n := len(d.lastEngine(t).readers.active); n != 0 {
		t.Errorf("%d reads are still registered as in progress", n)
	}
	for n := range 200 {
		if err := e.Commit(generation(n), false); err != nil {
			t.Fatal(err)
		}
	}
	d.waitForCompaction(t, 40<<20)
	if err := e.Close(); err != nil {
		t.Fatal(err)
	}
}

// waitForLock blocks until badger's lock on dir is released.
func waitForLock(t *testing.T, dir string) {
	t.Helper()
	f, err := os.Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(unix.Flock(int(f.Fd()), unix.LOCK_EX), f.Close()); err != nil {
		t.Fatal(err)
	}
}

// Close must return if the disk fails, although badger would retry its flush forever. The committed writes
// survive in the write-ahead logs.
func TestCloseOnAFailingDisk(t *testing.T) {
	trials.SkipUnlessSlow(t)
	d := newDisk(t)
	s := openStore(t, d)
	fillStore(t, s, 0, 100)
	inside, moved := filepath.Join(d.path, "engine"), filepath.Join(d.path, "away")
	if err := os.Rename(inside, moved); err != nil {
		t.Fatal(err)
	}
	if err := s.Close(); !errors.Is(err, storage.ErrFailed) {
		t.Errorf("Close returned %v, want ErrFailed", err)
	}
	if err := os.Rename(moved, inside); err != nil {
		t.Fatal(err)
	}
	// The failed Close left badger running. It releases the directory lock once it has managed to flush its
	// memtable.
	waitForLock(t, inside)
	s = openStore(t, d)
	verifyWrites(t, s, 100)
	closeStore(t, s)
}

// Reading a mapped page that the disk cannot return raises a signal, which must become an error. The test
// provokes the same signal by truncating a table while the engine is open.
func TestUnreadablePages(t *testing.T) {
	d := newDisk(t)
	s := openStore(t, d)
	fillStore(t, s, 0, 120)
	closeStore(t, s)
	s = openStore(t, d)
	if err := os.Truncate(d.enginePath("000001"+tableSuffix), 1<<12); err != nil {
		t.Fatal(err)
	}
	damaged := 0
	for n := range uint64(120) {
		err := readBack(s, n)
		if errors.Is(err, engine.ErrCorrupt) {
			damaged++
		} else if err != nil {
			t.Errorf("write %d: %v", n, err)
		}
	}
	if err := s.ScanPartition(1, func(kv.Key, kv.Record) error { return nil }); !errors.Is(err, engine.ErrCorrupt) {
		t.Errorf("scan: %v, want ErrCorrupt", err)
	}
	if damaged == 0 {
		t.Error("no read hit the missing pages")
	}
	_ = s.Close()
}

// After overwrites, removals and kills, the Merkle trees must be correct, and opening the store must never
// rebuild them from the records.
func TestTreesSurviveKills(t *testing.T) {
	d := newDisk(t)
	for start := range uint64(4) {
		s := openStore(t, d)
		if n := s.Stats().Rebuilt; n != 0 {
			t.Errorf("start %d: %d leaves were rebuilt", start, n)
		}
		checkTrees(t, s)
		for n := range uint64(400) {
			if err := submitWrite(s, (n+start*7)%250, n%30 == 0); err != nil {
				t.Fatal(err)
			}
		}
		for n := range uint64(20) {
			removeRecord(t, s, n*start)
		}
		checkTrees(t, s)
		closeOrKill(t, s, d, start)
	}
	s := openStore(t, d)
	checkTrees(t, s)
	closeStore(t, s)
}

func removeRecord(t *testing.T, s *storage.Store, n uint64) {
	t.Helper()
	done := make(chan error, 1)
	u := storage.Update{Slot: testSlot(n), Done: func(err error) { done <- err }}
	u.Apply = func(kv.Record, uint64) (storage.Change, error) { return storage.Change{}, nil }
	if err := s.Submit(u); err != nil {
		t.Fatal(err)
	}
	if err := <-done; err != nil {
		t.Fatal(err)
	}
}

// closeOrKill closes the store cleanly in odd iterations of a test, and simulates a kill in even ones. The
// argument start is the iteration number.
func closeOrKill(t *testing.T, s *storage.Store, d *disk, start uint64) {
	t.Helper()
	if start%2 == 1 {
		closeStore(t, s)
		return
	}
	d.Kill(t) // Kill also closes the engine
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
}

// waitForCompaction waits until the total size of the tables is at most limit bytes.
func (d *disk) waitForCompaction(t *testing.T, limit int64) {
	t.Helper()
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for range 3000 {
		if d.totalSize(t, tableSuffix) <= limit {
			return
		}
		<-tick.C
	}
	t.Errorf("%d bytes of tables, want %d at most", d.totalSize(t, tableSuffix), limit)
}

// totalSize returns the total size of the engine's files whose names end in suffix.
func (d *disk) totalSize(tb testing.TB, suffix string) int64 {
	tb.Helper()
	paths, err := filesWithSuffix(filepath.Dir(d.enginePath("x")), suffix)
	if err != nil {
		tb.Fatal(err)
	}
	var size int64
	for _, path := range paths {
		st, err := os.Stat(path)
		switch {
		case errors.Is(err, fs.ErrNotExist): // a compaction has deleted the file
		case err != nil:
			tb.Fatal(err)
		default:
			size += st.Size()
		}
	}
	return size
}
