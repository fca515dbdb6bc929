package badgerengine

import (
	"bufio"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/watermark"
)

// mountTmpfs mounts a tmpfs of the given size and returns its path. It skips the test if mounting fails.
func mountTmpfs(t *testing.T, bytes int) string {
	t.Helper()
	path := t.TempDir()
	if err := unix.Mount("tmpfs", path, "tmpfs", 0, fmt.Sprintf("size=%d", bytes)); err != nil {
		t.Skipf("NOT TESTED: a full disk: mounting a tmpfs needs root: %v", err)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(path, 0); err != nil {
			t.Error(err)
		}
	})
	return path
}

// The store's own writes fill a disk that also holds another file. The process must survive, reads must
// continue, and writes must resume once the other file is removed.
func TestDiskFull(t *testing.T) {
	const size = 640 << 20
	path := mountTmpfs(t, size)
	other := filepath.Join(path, "other")
	if err := os.WriteFile(other, make([]byte, 100<<20), 0o600); err != nil {
		t.Fatal(err)
	}
	d := &disk{path: filepath.Join(path, "data")}
	e := d.Open(t)
	o := testOptions()
	o.Free, o.SpaceBytes, o.QueueBytes = d.live.dir.Free, 1<<20, 4<<20
	o.LowWater = smallOptions.Reserve(size) + uint64(o.QueueBytes)
	s, err := storage.Open(e, o)
	if err != nil {
		t.Fatal(err)
	}
	defer closeStore(t, s)
	written := fillUntilFull(t, s, size)
	if st := s.Stats(); st.State != storage.StateFull {
		t.Errorf("the store is %v", st.State)
	}
	readAll := func() {
		for _, n := range written {
			if err := readBack(s, n); err != nil {
				t.Errorf("write %d: %v", n, err)
			}
		}
	}
	readAll()
	if err := os.Remove(other); err != nil {
		t.Fatal(err)
	}
	written = append(written, 1)
	writeOnceThereIsSpace(t, s, 1)
	readAll()
}

// Another program suddenly takes all free space. Writes to the preallocated log continue until the store
// notices.
func TestDiskFillsSuddenly(t *testing.T) {
	path := mountTmpfs(t, 64<<20)
	d := &disk{path: filepath.Join(path, "data")}
	e := d.Open(t)
	defer e.Close()
	other := filepath.Join(path, "other")
	if err := os.WriteFile(other, make([]byte, 64<<20), 0o600); !errors.Is(err, unix.ENOSPC) {
		t.Fatalf("fill the disk: %v", err)
	}
	defer os.Remove(other) //nolint:errcheck // the engine needs room to close
	for i := range 100 {
		var b engine.Batch
		b.Set([]byte{byte(i + 1)}, make([]byte, 8<<10))
		if err := e.Commit(&b, true); err != nil {
			t.Fatal(err)
		}
	}
}

// A small disk is full before the usual number of flushed tables has piled up. The engine
// must compact sooner there, or overwriting one key would fill the disk permanently.
func TestOverwritesOnASmallDisk(t *testing.T) {
	const size, key = 288 << 20, 17
	path := mountTmpfs(t, size)
	d := &disk{path: filepath.Join(path, "data")}
	e := d.Open(t)
	o := testOptions()
	o.Free, o.SpaceBytes, o.LowWater = d.live.dir.Free, 1<<20, watermark.Watermark(size, smallOptions.Reserve(size))
	o.HighWater = watermark.HighWatermark(size, o.LowWater)
	s, err := storage.Open(e, o)
	if err != nil {
		t.Fatal(err)
	}
	defer closeStore(t, s)
	other, revisions := filepath.Join(path, "other"), 2*(size-o.LowWater)/uint64(len(revisionValue(key, 0)))
	for n := range revisions {
		if n%(revisions/8) == 0 { // fill the disk at different points of the compaction cycle
			if err := os.WriteFile(other, make([]byte, size-o.LowWater), 0o600); err != nil {
				t.Fatal(err)
			}
			eventually(t, "the store is full", func() bool { return s.Stats().State == storage.StateFull })
			if err := os.Remove(other); err != nil {
				t.Fatal(err)
			}
		}
		eventually(t, "a compaction frees space", func() bool {
			err = writeRevision(s, key, n, false)
			return !errors.Is(err, engine.ErrDiskFull)
		})
		if err != nil {
			t.Fatalf("write %d: %v", n, err)
		}
	}
}

// fillUntilFull writes until the store reports a full disk, and returns the numbers of the accepted writes.
// Large values make up most of the bytes.
func fillUntilFull(t *testing.T, s *storage.Store, size uint64) (written []uint64) {
	t.Helper()
	for n := uint64(0); s.Stats().Bytes < size; n += 25 {
		err := submitWrite(s, n, n%16 == 0)
		if errors.Is(err, engine.ErrDiskFull) {
			return written
		}
		if err != nil {
			t.Fatalf("write %d: %v", n, err)
		}
		written = append(written, n)
	}
	t.Fatal("the disk did not run full")
	return nil
}

// writeOnceThereIsSpace retries write number n while the store reports a full disk. The store needs time to
// recheck the free space, and running compactions need time to release theirs.
func writeOnceThereIsSpace(t *testing.T, s *storage.Store, n uint64) {
	t.Helper()
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	var err error
	for range 1000 {
		if err = submitWrite(s, n, true); !errors.Is(err, engine.ErrDiskFull) {
			break
		}
		<-tick.C
	}
	if err != nil {
		t.Errorf("after space was freed: %v", err)
	}
}

// Opening fails with ErrDiskFull on a nearly full disk, and succeeds once space is freed.
func TestOpenOnAFullDisk(t *testing.T) {
	path := mountTmpfs(t, 64<<20)
	d := &disk{path: filepath.Join(path, "data")}
	s := openStore(t, d)
	fillStore(t, s, 0, 100)
	closeStore(t, s)
	other := filepath.Join(path, "other")
	free, _, err := datadir.DiskSpace(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(other, make([]byte, free-(1<<20)), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := d.openWith(smallOptions); !errors.Is(err, engine.ErrDiskFull) {
		t.Errorf("open: %v, want ErrDiskFull", err)
	}
	if err := os.Remove(other); err != nil {
		t.Fatal(err)
	}
	s = openStore(t, d)
	verifyWrites(t, s, 100)
	closeStore(t, s)
}

// loopDisk is an ext4 file system on a loop device, on which a test can simulate a power failure.
type loopDisk struct{ image, path string }

func newLoopDisk(t *testing.T) loopDisk {
	t.Helper()
	l := loopDisk{image: filepath.Join(t.TempDir(), "image"), path: t.TempDir()}
	if err := errors.Join(os.WriteFile(l.image, nil, 0o600), os.Truncate(l.image, 400<<20)); err != nil {
		t.Fatal(err)
	}
	if out, err := exec.Command("mkfs.ext4", "-q", "-F", l.image).CombinedOutput(); err != nil {
		t.Skipf("NOT TESTED: a power cut: making a file system: %v %s", err, out)
	}
	l.mountDisk(t)
	t.Cleanup(func() { _ = unix.Unmount(l.path, 0) })
	return l
}

func (l loopDisk) mountDisk(t *testing.T) {
	t.Helper()
	if out, err := exec.Command("mount", "-o", "loop", l.image, l.path).CombinedOutput(); err != nil {
		t.Skipf("NOT TESTED: a power cut: mounting a file system needs root: %v %s", err, out)
	}
}

// cutPower stops all writes to the disk immediately, so that data in the page cache is lost. It uses the
// shutdown ioctl that ext4 and XFS provide for testing.
func (l loopDisk) cutPower(t *testing.T) {
	t.Helper()
	const shutdown, noLogFlush = 0x8004587d, 2 // EXT4_IOC_SHUTDOWN is _IOR('X', 125, __u32)
	f, err := os.Open(l.path)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(unix.IoctlSetPointerInt(int(f.Fd()), shutdown, noLogFlush), f.Close()); err != nil {
		t.Fatal(err)
	}
}

func (l loopDisk) remountDisk(t *testing.T) {
	t.Helper()
	if err := unix.Unmount(l.path, 0); err != nil {
		t.Fatal(err)
	}
	l.mountDisk(t)
}

// The power fails after a synced write that follows many unsynced writes and several log rotations. All of
// these writes must survive, because a sync also makes earlier writes durable.
func TestPowerCut(t *testing.T) {
	l := newLoopDisk(t)
	d := &disk{path: filepath.Join(l.path, "data")}
	for round := range 3 {
		child, lines := startChild(t, "rotate", d.path)
		var durable uint64
		for range 3 {
			if !lines.Scan() {
				t.Fatal("the child ended by itself")
			}
			n, err := strconv.ParseUint(lines.Text(), 10, 64)
			if err != nil {
				t.Fatal(err)
			}
			durable = n
		}
		l.cutPower(t)
		waitChild(t, child, lines)
		l.remountDisk(t)
		s := openStore(t, d)
		if d.lastEngine(t).End() == engine.EndLost {
			t.Error("writes that were not synced are taken for damage of the disk")
		}
		from := durable &^ (1<<32 - 1)
		t.Logf("round %d: %d writes are durable", round, (durable-from)/rotateStep+1)
		for n := from; n <= durable; n += rotateStep {
			if err := readBack(s, n); err != nil {
				t.Errorf("write %d: %v", n, err)
			}
		}
		checkTrees(t, s)
		closeStore(t, s)
	}
}

// waitChild waits for a child whose disk has failed to notice the failure, close its store and exit. It fails
// the test if that takes more than 30 seconds.
func waitChild(t *testing.T, child *exec.Cmd, lines *bufio.Scanner) {
	t.Helper()
	stuck := time.AfterFunc(30*time.Second, func() { _ = child.Process.Kill() })
	for lines.Scan() {
		if line := lines.Text(); strings.HasPrefix(line, "ended") {
			t.Log(line)
		}
	}
	_ = child.Wait()
	if !stuck.Stop() {
		t.Error("the child did not end by itself after its disk had failed")
	}
}

// Opening the engine syncs the data that a killed process left in the page cache, so that data survives a
// later power failure.
func TestPowerCutAfterAKill(t *testing.T) {
	l := newLoopDisk(t)
	d := &disk{path: filepath.Join(l.path, "data")}
	child, lines := startChild(t, "async", d.path)
	var acked []string
	for len(acked) < 2000 && lines.Scan() {
		acked = append(acked, lines.Text())
	}
	acked = append(acked, killChild(t, child, lines)...)
	child, lines = startChild(t, "hold", d.path)
	if !lines.Scan() {
		t.Fatal("the child did not open the store")
	}
	l.cutPower(t)
	_ = killChild(t, child, lines)
	l.remountDisk(t)
	s := openStore(t, d)
	for _, line := range acked {
		n, err := strconv.ParseUint(line, 10, 64)
		if err != nil {
			t.Fatal(err)
		}
		if err := readBack(s, n); err != nil {
			t.Errorf("write %d of %d: %v", n, len(acked), err)
		}
	}
	checkTrees(t, s)
	closeStore(t, s)
}

// A sync must cover the logs from before a rotation, and the engine must close the logs that badger has
// deleted. Unlike TestPowerCut, this test checks the engine's bookkeeping and needs no special privileges.
func TestSyncCoversOlderLogs(t *testing.T) {
	d := newDisk(t)
	e := d.Open(t)
	l := d.lastEngine(t).wal
	rotations := 0
	for i := 0; rotations < 6; i++ {
		before := l.number
		commitLargeValue(t, e, i, false)
		if l.number != before {
			rotations++
			if n := len(l.older); n == 0 || l.newest == l.older[n-1] {
				t.Fatalf("log %d is new, %d older ones are noted", l.number, n)
			}
		}
		if len(l.older) > maxFullMemTables+2 {
			t.Fatalf("%d older logs are kept open", len(l.older))
		}
		if _, err := os.Stat(l.logPath(l.number + 1)); err == nil {
			t.Fatalf("log %d is not the newest", l.number)
		}
	}
	commitLargeValue(t, e, -1, true)
	if len(l.older) != 0 || l.dirDirty {
		t.Errorf("after a sync %d older logs are not known to be durable", len(l.older))
	}
	if err := e.Close(); err != nil {
		t.Fatal(err)
	}
	if n := d.countFiles(t, "*"+logSuffix); n != 0 {
		t.Errorf("%d logs are left after a close, which flushes all to tables", n)
	}
}

func commitLargeValue(t *testing.T, e engine.Engine, i int, sync bool) {
	t.Helper()
	var b engine.Batch
	b.Set(fmt.Appendf(nil, "%d", i), make([]byte, 200<<10))
	if err := e.Commit(&b, sync); err != nil {
		t.Fatal(err)
	}
}

// Compactions must discard old versions, or the disk would fill up, but must keep the versions that a running
// scan needs.
func TestOldVersions(t *testing.T) {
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
		t.Errorf("%d reads are noted as under way", n)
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
