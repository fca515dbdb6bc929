package badgerengine

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/starling-kv/starling/node/storage"
)

// TestReleaseWithHomesOpens opens a data directory that release 0.3 wrote, and compares every record and
// every Merkle root with what 0.3 read there. The directory holds values, siblings, large values, tombstones,
// TTLs, counters, collections, lists and streams, in one plain bucket and two with homes and groups.
func TestReleaseWithHomesOpens(t *testing.T) {
	path := t.TempDir()
	unpack(t, "testdata/release-3ea77b2.tar.gz", path)
	want, err := os.ReadFile("testdata/release-3ea77b2.golden")
	if err != nil {
		t.Fatal(err)
	}
	random := uint64(1)
	draw := func() uint64 { random++; return random }
	dir, err := storage.OpenDir(filepath.Join(path, "data"), "n1", draw)
	if err != nil {
		t.Fatal(err)
	}
	engine, err := Open(dir, Options{})
	if err != nil {
		t.Fatal(err)
	}
	s, err := storage.Open(engine, storage.Options{Random: draw, Now: time.Now})
	if err != nil {
		t.Fatal(err)
	}
	got := contents(t, s)
	if err := errors.Join(s.Close(), dir.Close()); err != nil {
		t.Error(err)
	}
	if got != string(want) {
		t.Errorf("this build reads\n%s\nrelease 0.3 read\n%s", got, want)
	}
}
