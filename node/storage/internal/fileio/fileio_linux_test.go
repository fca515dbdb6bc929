package fileio

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/node/storage/enginetest"
)

func createFile(t *testing.T, path string, size int) *os.File {
	t.Helper()
	f, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = f.Close() })
	if _, err := f.WriteString(strings.Repeat("x", size)); err != nil {
		t.Fatal(err)
	}
	return f
}

// A Syncer returns only after the dirty pages have been written, with and without asynchronous I/O.
func TestSyncerWritesDirtyPages(t *testing.T) {
	f := createFile(t, filepath.Join(t.TempDir(), "file"), 1)
	for _, s := range []*Syncer{NewSyncer(), {}} {
		for i := range 100 {
			if _, err := f.WriteAt(make([]byte, 64<<10), int64(i)<<12); err != nil {
				t.Fatal(err)
			}
			if err := s.Sync(f); err != nil {
				t.Fatal(err)
			}
			var pages unix.Cachestat_t
			if err := unix.Cachestat(uint(f.Fd()), &unix.CachestatRange{}, &pages, 0); err != nil {
				t.Skipf("NOT TESTED: counting dirty pages needs Linux 6.5: %v", err)
			}
			if pages.Dirty+pages.Writeback > 0 {
				t.Fatalf("after sync %d, %d pages are dirty and %d are being written", i, pages.Dirty, pages.Writeback)
			}
		}
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	}
}

// The kernel accepts the request to sync a folder of /proc, but the sync itself then fails.
func TestSyncerReportsErrors(t *testing.T) {
	s := NewSyncer()
	defer s.Close()
	for _, path := range []string{"/proc/self", os.DevNull} {
		f, err := os.Open(path)
		if err != nil {
			t.Fatal(err)
		}
		if err := s.Sync(f); !errors.Is(err, unix.EINVAL) {
			t.Errorf("sync of %s: %v, want EINVAL", path, err)
		}
		_ = f.Close()
	}
}

func TestHoles(t *testing.T) {
	const part = 1 << 20
	f := createFile(t, filepath.Join(t.TempDir(), "file"), 2*part)
	if err := PunchHole(f, 0, part); errors.Is(err, errors.ErrUnsupported) {
		t.Skip("NOT TESTED: this file system has no holes")
	}
	if next, err := SkipHole(f, 0); next != part || err != nil {
		t.Errorf("the data begins at %d (%v), want %d", next, err, part)
	}
	if err := PunchHole(f, part, part); err != nil {
		t.Fatal(err)
	}
	if next, err := SkipHole(f, 0); !errors.Is(err, io.EOF) {
		t.Errorf("the data begins at %d (%v), want none", next, err)
	}
}

// Read-ahead changes only for the maps of the named files, even if their folder is reached by a symbolic link.
func TestSetReadAhead(t *testing.T) {
	enginetest.SkipIfEmulated(t)
	dir, other, link := t.TempDir(), t.TempDir(), filepath.Join(t.TempDir(), "link")
	if err := os.Symlink(dir, link); err != nil {
		t.Fatal(err)
	}
	paths := []string{filepath.Join(dir, "a b.log"), filepath.Join(dir, "a.table"), filepath.Join(other, "a.log")}
	for _, path := range paths {
		memory, err := unix.Mmap(int(createFile(t, path, 1<<16).Fd()), 0, 1<<16, unix.PROT_READ, unix.MAP_SHARED)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = unix.Munmap(memory) })
	}
	for _, on := range []bool{false, true} {
		SetReadAhead(link, on, func(name string) bool { return strings.HasSuffix(name, ".log") })
		smaps, err := os.ReadFile("/proc/self/smaps")
		if err != nil {
			t.Fatal(err)
		}
		for i, path := range paths {
			flags := regexp.MustCompile(regexp.QuoteMeta(path) + `\n(?:.*\n)*?VmFlags:(.*)`).FindSubmatch(smaps)
			if flags == nil {
				t.Fatalf("%s is not mapped", path)
			}
			if random := strings.Contains(string(flags[1]), " rr"); random != (i == 0 && !on) {
				t.Errorf("with read-ahead %t, %s has the flags%s", on, path, flags[1])
			}
		}
	}
}
