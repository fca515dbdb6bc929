package badgerengine

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/datadir"
)

// TestLaterReleasesOpen opens data directories that releases 0.2 and 0.3 wrote. Both hold values, siblings,
// large values, tombstones, TTLs, counters and collections. The 0.3 directory also holds lists and streams,
// in linearizable buckets.
func TestLaterReleasesOpen(t *testing.T) {
	t.Run("0.2", func(t *testing.T) { checkReleaseData(t, "testdata/release-6999e0b") })
	t.Run("0.3", func(t *testing.T) { checkReleaseData(t, "testdata/release-3ea77b2") })
}

// checkReleaseData opens the directory in name.tar.gz, and compares every record and every Merkle
// root with name.golden, which lists what the release itself read there.
func checkReleaseData(t *testing.T, name string) {
	t.Helper()
	path := t.TempDir()
	unpackArchive(t, name+".tar.gz", path)
	want, err := os.ReadFile(name + ".golden")
	if err != nil {
		t.Fatal(err)
	}
	random := uint64(1)
	draw := func() uint64 { random++; return random }
	dir, err := datadir.OpenDir(filepath.Join(path, "data"), "n1", draw)
	if err != nil {
		t.Fatal(err)
	}
	e, err := Open(dir, Options{})
	if err != nil {
		t.Fatal(err)
	}
	s, err := storage.Open(e, storage.Options{Random: draw, Now: time.Now})
	if err != nil {
		t.Fatal(err)
	}
	got := dumpStore(t, s)
	if err := errors.Join(s.Close(), dir.Close()); err != nil {
		t.Error(err)
	}
	if got != string(want) {
		t.Errorf("this build reads\n%s\nthe release read\n%s", got, want)
	}
}
