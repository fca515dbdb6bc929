package badgerengine

import (
	"archive/tar"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/datadir"
)

// TestReleaseOpens opens a data directory that release 0.1 wrote. Every record digest and every Merkle root
// must equal the value that release 0.1 read from the same directory.
func TestReleaseOpens(t *testing.T) {
	path := t.TempDir()
	unpackArchive(t, "testdata/release-4f30ae9.tar.gz", path)
	want, err := os.ReadFile("testdata/release-4f30ae9.golden")
	if err != nil {
		t.Fatal(err)
	}
	random := uint64(1)
	draw := func() uint64 { random++; return random }
	dir, err := datadir.Open(filepath.Join(path, "data"), "n1", draw)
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
		t.Errorf("the directory holds\n%s\nthe release read\n%s", got, want)
	}
}

// TestLaterReleasesOpen opens data directories that releases 0.2 and 0.3 wrote. Both hold values, siblings,
// large values, tombstones, TTLs, counters and collections. The 0.3 directory also holds lists and streams,
// in linearizable buckets.
func TestLaterReleasesOpen(t *testing.T) {
	t.Run("0.2", func(t *testing.T) { checkReleaseData(t, "testdata/release-6999e0b") })
	t.Run("0.3", func(t *testing.T) { checkReleaseData(t, "testdata/release-3ea77b2") })
}

// checkReleaseData opens a data directory that an earlier release wrote, archived in name.tar.gz. It compares
// every record and Merkle root with name.golden, which lists what that release read from the directory.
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
	dir, err := datadir.Open(filepath.Join(path, "data"), "n1", draw)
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

// dumpStore returns a text listing of the records and Merkle trees in the first sixteen partitions of s.
func dumpStore(t *testing.T, s *storage.Store) string {
	t.Helper()
	var b strings.Builder
	for partition := range uint16(16) {
		for _, tree := range s.Trees(partition) {
			fmt.Fprintf(&b, "tree %+v\n", tree)
		}
		err := s.ScanPartition(partition, func(k kv.Key, r kv.Record) error {
			for _, v := range r.Live {
				if !v.Value.External {
					continue
				}
				if _, err := s.Value(kv.Slot{Partition: partition, Key: k}, v.Dot, v.Value.Length, v.Value.Checksum); err != nil {
					return err
				}
			}
			fmt.Fprintf(&b, "%v %016x\n", k, kv.Digest(k, kv.AppendRecord(nil, r)))
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	return b.String()
}

// unpackArchive extracts a .tar.gz archive of small files into the directory to.
func unpackArchive(t *testing.T, archive, to string) {
	t.Helper()
	f, err := os.Open(archive)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	z, err := gzip.NewReader(f)
	if err != nil {
		t.Fatal(err)
	}
	for files := tar.NewReader(z); ; {
		h, err := files.Next()
		if errors.Is(err, io.EOF) {
			return
		}
		if err != nil {
			t.Fatal(err)
		}
		path := filepath.Join(to, filepath.Clean("/"+h.Name))
		if h.Typeflag == tar.TypeDir {
			err = os.MkdirAll(path, 0o700)
		} else {
			var b []byte
			if b, err = io.ReadAll(files); err == nil {
				err = os.WriteFile(path, b, 0o600)
			}
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}
