//go:build e2e

package badgerengine

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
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
	t.Run("tables", func(t *testing.T) { testDiskFull(t, false) })
	t.Run("blob files", func(t *testing.T) { testDiskFull(t, true) })
}

func testDiskFull(t *testing.T, blobs bool) {
	t.Helper()
	const size = 640 << 20
	path := mountTmpfs(t, size)
	other := filepath.Join(path, "other")
	if err := os.WriteFile(other, make([]byte, 100<<20), 0o600); err != nil {
		t.Fatal(err)
	}
	d := &disk{path: filepath.Join(path, "data"), blobs: blobs}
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
		t.Errorf("store state is %v, want full", st.State)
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

// Another program suddenly takes all free space, and the store has not noticed yet. Writes to the preallocated log
// continue. The engine must refuse them before it needs a new log, and accept them again once there is space.
func TestDiskFillsSuddenly(t *testing.T) {
	t.Run("large entries", func(t *testing.T) { testDiskFillsSuddenly(t, 1, 8<<10) })
	t.Run("small entries", func(t *testing.T) { testDiskFillsSuddenly(t, 50, 1) })
}

func testDiskFillsSuddenly(t *testing.T, entries, valueBytes int) {
	t.Helper()
	path := mountTmpfs(t, 64<<20)
	d := &disk{path: filepath.Join(path, "data")}
	e := d.Open(t)
	defer e.Close()
	other := filepath.Join(path, "other")
	if err := os.WriteFile(other, make([]byte, 64<<20), 0o600); !errors.Is(err, unix.ENOSPC) {
		t.Fatalf("fill the disk: %v", err)
	}
	commit := func(n int) error {
		var b engine.Batch
		for i := range entries {
			b.Set(fmt.Appendf(nil, "%d-%d", n, i), make([]byte, valueBytes))
		}
		return e.Commit(&b, true)
	}
	accepted, err := 0, commit(0)
	for ; err == nil; err = commit(accepted) {
		accepted++
	}
	if !errors.Is(err, engine.ErrDiskFull) || accepted < 100 {
		t.Errorf("after %d commits: %v, want ErrDiskFull after at least 100", accepted, err)
	}
	if err := os.Remove(other); err != nil {
		t.Fatal(err)
	}
	for n := accepted; n < 4*accepted; n++ { // enough to need a new log
		if err := commit(n); err != nil {
			t.Fatalf("after space was freed: %v", err)
		}
	}
}

// A blob that does not fit on the disk fails its commit and changes nothing. Deleting other blobs still works,
// and makes room for it.
func TestBlobOnAFullDisk(t *testing.T) {
	path := mountTmpfs(t, 64<<20)
	d := &disk{path: filepath.Join(path, "data"), blobs: true}
	e := d.Open(t)
	defer e.Close()
	commitRange(t, e, 0, 20, firstRevision)
	other := filepath.Join(path, "other")
	if err := os.WriteFile(other, make([]byte, 64<<20), 0o600); !errors.Is(err, unix.ENOSPC) {
		t.Fatalf("fill the disk: %v", err)
	}
	defer os.Remove(other) //nolint:errcheck // the engine needs room to close
	commitOps(t, e, deleteBlob(0))
	// The delete freed one of the 20 blobs. The next commit needs room for two, so it fails halfway.
	d.expectBlobSpace(t, 19)
	var b engine.Batch
	b.Add(setBlob(1, 1), setBlob(2, 1), deleteBlob(3))
	if err := e.Commit(&b, true); !errors.Is(err, engine.ErrDiskFull) {
		t.Fatalf("commit: %v, want ErrDiskFull", err)
	}
	d.expectBlobSpace(t, 19)
	for n := 1; n < 20; n++ {
		expectBlob(t, e, n, 0)
	}
	commitRange(t, e, 10, 20, deleteBlob)
	d.expectBlobSpace(t, 9)
	commitOps(t, e, b.Ops()...)
	d.expectBlobSpace(t, 8)
	expectBlob(t, e, 2, 1)
}

// A small disk fills up before level 0 has the usual number of tables that starts a compaction. The engine
// must compact sooner there, or repeatedly overwriting one key would fill the disk permanently.
func TestOverwritesOnASmallDisk(t *testing.T) {
	const size, key = 288 << 20, 17
	path := mountTmpfs(t, size)
	d := &disk{path: filepath.Join(path, "data")}
	e := d.Open(t)
	o := testOptions()
	o.Free, o.SpaceBytes, o.LowWater = d.live.dir.Free, 1<<20, watermark.DefaultLow(size, smallOptions.Reserve(size))
	o.HighWater = watermark.High(size, o.LowWater)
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
			err = writeRevision(s, key, n)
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
	t.Fatal("the disk did not fill up")
	return nil
}

// writeOnceThereIsSpace writes the n-th test record, retrying while the store reports a full disk. The store
// needs time to recheck the free space, and running compactions need time to free their temporary files.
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
