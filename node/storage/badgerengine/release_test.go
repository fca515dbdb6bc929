package badgerengine

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/releasedata"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/vclock"
)

var writeGolden = flag.String("write-golden", "", "write the golden file for the archive of this release, such as 0.4")

// TestReleasesOpen opens the data directories that each release wrote. Every record digest, Merkle root and hint must
// equal the one in the golden file, which lists what that release read from the same directories.
//
// Since 0.2, the archives hold values, siblings, large values, tombstones, TTLs, counters and collections. Release 0.3
// adds lists and streams. Since 0.4, an archive is a cluster with blob files, hints, pending writes and a crashed node.
// Release 0.5 adds compressed values, and 0.6 a link, a quota and an access token. Release 0.7 adds the saved totals
// of quotas, which package totals checks, and the markers of retried writes. Release 0.8 adds hidden overwrites, notices,
// writes without a majority, and the expiries that changes and deletes set.
func TestReleasesOpen(t *testing.T) {
	for release, commit := range map[string]string{
		"0.1": "4f30ae9", "0.2": "6999e0b", "0.3": "3ea77b2", "0.4": "40677aa", "0.5": "b9f13c7", "0.6": "20171f0", "0.7": "c5788b8",
		"0.8": "5fe3a97",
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

// TestRetryMarkersOfRelease07 checks that each kind of retry marker is still read from the version vector, and still applies to
// the ID of the retried write. The actors are spelled out, because they are part of the disk format.
func TestRetryMarkersOfRelease07(t *testing.T) {
	const client, node, early, kept vclock.Actor = 0x7265_7472_6965_6421, 0x7265_7472_6965_6422, 0x7265_7472_6965_6423, 0x7265_7472_6965_6424
	s := openRecordedStore(t, filepath.Join(releasedata.Unpack(t, "testdata/release-c5788b8.tar.gz"), "n2"), "n2")
	records := make(map[string]kv.Record)
	for partition := range uint16(16) {
		if err := s.ScanPartition(partition, func(k kv.Key, r kv.Record) error {
			if name, ok := strings.CutPrefix(k.Name, "retried-"); ok {
				records[name] = r
			}
			return nil
		}); err != nil {
			t.Fatal(err)
		}
	}
	for name, c := range map[string]struct {
		marker vclock.Actor
		newID  func(time.Time, func() uint64) kv.WriteID
	}{"by-client": {client, kv.NewWriteID}, "by-node": {node, kv.NewForwardingID}, "early": {early, kv.NewWriteID}} {
		r := records[name]
		appliesAt := func(at time.Time) bool { return r.MayHaveLeaderlessRetry(c.newID(at, func() uint64 { return 1 })) }
		if at := r.Clock.MarkerTime(c.marker); r.Clock.Counter(c.marker) == 0 || !appliesAt(at) || appliesAt(at.Add(time.Millisecond)) {
			t.Errorf("%s: the marker in %v does not cover exactly the IDs up to its time", name, r.Clock)
		}
	}
	if r := records["crosswise"]; r.Clock.Counter(kept) == 0 || len(r.Live) != 2 {
		t.Errorf("writes that replaced each other have %d versions and the clock %v, want two and a marker", len(r.Live), r.Clock)
	}
	if r := records["at-home"]; !r.DroppedAnswer(kv.NewWriteID(time.UnixMilli(1), func() uint64 { return uint64(client) })) {
		t.Error("the record of a linearizable bucket has no marker")
	}
}

// TestMarkersOfRelease08 ensures that the archive, and so its golden file, has each marker that release 0.8 added.
func TestMarkersOfRelease08(t *testing.T) {
	const restorable, notice, flagMask vclock.Actor = 0x7265_7472_6965_6425, 0x7265_7472_6965_6426, 0x666c_6167_6765_6421
	s := openRecordedStore(t, filepath.Join(releasedata.Unpack(t, "testdata/release-5fe3a97.tar.gz"), "n2"), "n2")
	records := make(map[string]kv.Record)
	for partition := range uint16(16) {
		if err := s.ScanPartition(partition, func(k kv.Key, r kv.Record) error { records[k.Name] = r; return nil }); err != nil {
			t.Fatal(err)
		}
	}
	raced := records["raced"]
	if len(raced.Live) < 2 {
		t.Fatalf("concurrent overwrites have left %d versions", len(raced.Live))
	}
	for name, marker := range map[string]vclock.Actor{
		"retried-crosswise": restorable, "noticed": notice, "raced": raced.Live[0].Dot.Actor ^ flagMask,
	} {
		if clock := records[name].Clock; clock.Counter(marker) == 0 {
			t.Errorf("%s lacks the marker %x in %v", name, marker, clock)
		}
	}
}

// dumpArchive lists the contents of an archive's data directories: "data" for a single node, or one for each of three.
func dumpArchive(t *testing.T, archive string) string {
	t.Helper()
	path := releasedata.Unpack(t, archive)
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
	s := openRecordedStore(t, path, node)
	return dumpStore(t, s) + dumpHints(t, s)
}

// openRecordedStore opens the store in a data directory until the test ends.
func openRecordedStore(t *testing.T, path, node string) *storage.Store {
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
	t.Cleanup(func() {
		if err := errors.Join(s.Close(), dir.Close()); err != nil {
			t.Error(err)
		}
	})
	return s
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
