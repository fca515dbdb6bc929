package badgerengine

import (
	"archive/tar"
	"compress/gzip"
	"errors"
	"flag"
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

var writeGolden = flag.String("write-golden", "", "write the golden file for the archive of this release, such as 0.4")

// TestReleasesOpen opens the data directories that each release wrote. Every record digest, Merkle root and hint must
// equal the one in the golden file, which lists what that release read from the same directories.
//
// Since 0.2, the archives hold values, siblings, large values, tombstones, TTLs, counters and collections. Release 0.3
// adds lists and streams. Since 0.4, an archive is a cluster with blob files, hints, pending writes and a crashed node.
// Release 0.5 adds compressed values, and 0.6 a link, a quota and an access token.
func TestReleasesOpen(t *testing.T) {
	for release, commit := range map[string]string{
		"0.1": "4f30ae9", "0.2": "6999e0b", "0.3": "3ea77b2", "0.4": "40677aa", "0.5": "b9f13c7", "0.6": "20171f0",
	} {
		t.Run(release, func(t *testing.T) {
			name := "testdata/release-" + commit
			got := dumpArchive(t, name+".tar.gz")
			if *writeGolden == release {
				if err := os.WriteFile(name+".golden", []byte(got), 0o600); err != nil {
					t.Fatal(err)
				}
			}
			want, err := os.ReadFile(name + ".golden")
			if err != nil {
				t.Fatal(err)
			}
			if got != string(want) {
				t.Errorf("this build reads\n%s\nthe release read\n%s", got, want)
			}
		})
	}
}

// dumpArchive lists the contents of an archive's data directories: "data" for a single node, or one for each of three.
func dumpArchive(t *testing.T, archive string) string {
	t.Helper()
	path := t.TempDir()
	unpackArchive(t, archive, path)
	if _, err := os.Stat(filepath.Join(path, "data")); err == nil {
		return dumpDirectory(t, filepath.Join(path, "data"), "n1")
	}
	var b strings.Builder
	for _, node := range []string{"n1", "n2", "n3"} {
		fmt.Fprintf(&b, "node %s\n%s", node, dumpDirectory(t, filepath.Join(path, node), node))
	}
	return b.String()
}

func dumpDirectory(t *testing.T, path, node string) string {
	t.Helper()
	random := uint64(1)
	draw := func() uint64 { random++; return random }
	dir, err := datadir.Open(path, node, draw)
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
	got := dumpStore(t, s) + dumpHints(t, s)
	if err := errors.Join(s.Close(), dir.Close()); err != nil {
		t.Error(err)
	}
	return got
}

// dumpHints lists the hints and the fallback records that s keeps for other nodes.
func dumpHints(t *testing.T, s *storage.Store) string {
	t.Helper()
	var b strings.Builder
	targets, err := s.MissedTargets()
	for _, target := range targets {
		err = errors.Join(err, s.ScanMissed(target, func(m storage.Missed) error {
			fmt.Fprintf(&b, "hint for %v: %v since %d\n", target, m.Key, m.Since.UnixMilli())
			return nil
		}))
	}
	for _, target := range s.FallbackTargets() {
		err = errors.Join(err, s.ScanHints(target, func(slot kv.Slot, r kv.Record) error {
			fmt.Fprintf(&b, "fallback record for %v: %v %016x\n", target, slot.Key, kv.Digest(slot.Key, kv.AppendRecord(nil, r)))
			return nil
		}))
	}
	if err != nil {
		t.Fatal(err)
	}
	return b.String()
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
			for _, write := range r.Pending() {
				fmt.Fprintf(&b, "pending write of %v\n", write.Of(k))
			}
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
