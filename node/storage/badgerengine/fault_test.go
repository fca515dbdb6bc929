package badgerengine

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/dgraph-io/badger/v4"
	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
)

func openStore(tb testing.TB, d *disk) *storage.Store {
	tb.Helper()
	s, err := storage.Open(d.Open(tb), testOptions())
	if err != nil {
		tb.Fatal(err)
	}
	return s
}

func closeStore(tb testing.TB, s *storage.Store) {
	tb.Helper()
	if err := s.Close(); err != nil {
		tb.Fatal(err)
	}
}

// fillStore performs the writes numbered [from, to), and syncs the last one.
func fillStore(tb testing.TB, s *storage.Store, from, to uint64) {
	tb.Helper()
	for n := from; n < to; n++ {
		if err := submitWrite(s, n, n == to-1); err != nil {
			tb.Fatalf("write %d: %v", n, err)
		}
	}
}

func verifyWrites(tb testing.TB, s *storage.Store, writes uint64) {
	tb.Helper()
	for n := range writes {
		if err := readBack(s, n); err != nil {
			tb.Fatalf("write %d: %v", n, err)
		}
	}
}

// A killed process loses no acknowledged write, whether or not it was synced.
func TestKillNine(t *testing.T) {
	d := newDisk(t)
	for round := range 3 {
		child, lines := startChild(t, "write", d.path)
		var acked []string
		for len(acked) < 3000 && lines.Scan() {
			acked = append(acked, lines.Text())
		}
		acked = append(acked, killChild(t, child, lines)...)
		s := openStore(t, d)
		if end := d.lastEngine(t).End(); end != engine.EndWhole {
			t.Errorf("round %d: end %d of the log", round, end)
		}
		for _, line := range acked {
			n, err := strconv.ParseUint(line, 10, 64)
			if err != nil {
				t.Fatal(err)
			}
			if err := readBack(s, n); err != nil {
				t.Errorf("round %d: write %d was acknowledged: %v", round, n, err)
			}
		}
		if len(acked) < 3000 {
			t.Errorf("the child ended after %d writes", len(acked))
		}
		if s.Starts() != uint64(2*round+2) {
			t.Errorf("start %d in round %d", s.Starts(), round)
		}
		if n := s.Stats().Rebuilt; n != 0 {
			t.Errorf("round %d: %d leaves of the trees were rebuilt", round, n)
		}
		checkTrees(t, s)
		closeStore(t, s)
	}
}

func TestEmptyFiles(t *testing.T) {
	d := newDisk(t)
	s := openStore(t, d)
	fillStore(t, s, 0, 100)
	d.Kill(t)
	closeStore(t, s)
	for _, name := range []string{"00002.mem", "00009.mem", "000002.vlog", "000009.vlog"} {
		if err := os.WriteFile(d.enginePath(name), nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	s = openStore(t, d)
	verifyWrites(t, s, 100)
	closeStore(t, s)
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

// The unflushed writes of a killed process survive a restart with smaller memtables.
func TestSmallerMemtablesAfterAKill(t *testing.T) {
	d := newDisk(t)
	e, err := d.openWith(Options{MemTableSize: 4 * minMemTable})
	if err != nil {
		t.Fatal(err)
	}
	s, err := storage.Open(e, testOptions())
	if err != nil {
		t.Fatal(err)
	}
	const writes = 1500 // about 10 MiB in total
	fillStore(t, s, 0, writes)
	d.Kill(t)
	closeStore(t, s)
	for range 2 { // the second open finds no oversized log
		s = openStore(t, d)
		verifyWrites(t, s, writes)
		closeStore(t, s)
	}
}

// Close must return if the disk fails, although badger would retry its flush forever. The committed writes
// survive in the write-ahead logs.
func TestCloseOnAFailingDisk(t *testing.T) {
	d := newDisk(t)
	s := openStore(t, d)
	fillStore(t, s, 0, 100)
	inside, moved := filepath.Join(d.path, "engine"), filepath.Join(d.path, "away")
	if err := os.Rename(inside, moved); err != nil {
		t.Fatal(err)
	}
	if err := s.Close(); !errors.Is(err, storage.ErrFailed) {
		t.Errorf("closed: %v", err)
	}
	if err := os.Rename(moved, inside); err != nil {
		t.Fatal(err)
	}
	waitForLock(t, inside) // the abandoned badger holds its lock until its retry succeeds
	s = openStore(t, d)
	verifyWrites(t, s, 100)
	closeStore(t, s)
}

// newFilledDisk returns a cleanly closed disk that holds 600 writes in several tables.
func newFilledDisk(t *testing.T) *disk {
	t.Helper()
	d := newDisk(t)
	for i := range uint64(3) {
		s := openStore(t, d)
		fillStore(t, s, i*200, (i+1)*200)
		closeStore(t, s)
	}
	return d
}

func (d *disk) expectOpenError(tb testing.TB, what string, kind error, words ...string) {
	tb.Helper()
	tables := d.countFiles(tb, "*"+tableSuffix)
	e, err := d.openWith(smallOptions)
	if err == nil {
		tb.Errorf("%s: opened", what)
		_ = e.Close()
		return
	}
	if !errors.Is(err, kind) {
		tb.Errorf("%s: %v, want %v", what, err, kind)
	}
	for _, w := range append(words, "keep the data directory") {
		if !strings.Contains(err.Error(), w) {
			tb.Errorf("%s: error %q does not say %q", what, err, w)
		}
	}
	if left := d.countFiles(tb, "*"+tableSuffix); left != tables {
		tb.Errorf("%s: %d of %d tables are left after the refusal", what, left, tables)
	}
}

func (d *disk) countFiles(tb testing.TB, pattern string) int {
	tb.Helper()
	files, err := filepath.Glob(d.enginePath(pattern))
	if err != nil {
		tb.Fatal(err)
	}
	return len(files)
}

func TestManifestMissing(t *testing.T) {
	d := newFilledDisk(t)
	if err := os.Remove(d.enginePath(badger.ManifestFilename)); err != nil {
		t.Fatal(err)
	}
	d.expectOpenError(t, "manifest gone", datadir.ErrIncomplete, "MANIFEST")
	if _, err := openEngine(filepath.Dir(d.enginePath("x")), smallOptions); !errors.Is(err, datadir.ErrIncomplete) {
		t.Errorf("without the marker: %v, want ErrIncomplete", err)
	}
}

func TestManifestTruncatedOrChanged(t *testing.T) {
	d := newFilledDisk(t)
	text, err := os.ReadFile(d.enginePath(badger.ManifestFilename))
	if err != nil {
		t.Fatal(err)
	}
	replace := func(d *disk, text []byte) {
		if err := os.WriteFile(d.enginePath(badger.ManifestFilename), text, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for _, n := range []int{0, 4, 8, 20, len(text) / 2, len(text) - 1} {
		replace(d, text[:n])
		what := fmt.Sprintf("cut to %d of %d bytes", n, len(text))
		if n < 8 {
			d.expectOpenError(t, what, engine.ErrCorrupt, "bad magic")
			continue
		}
		d.expectOpenError(t, what, datadir.ErrIncomplete, "MANIFEST was changed")
	}
	for n := 0; n < len(text); n += 7 {
		flipped := bytes.Clone(text)
		flipped[n] ^= 4
		replace(d, flipped)
		if e, err := d.openWith(smallOptions); err == nil {
			t.Errorf("byte %d flipped: opened", n)
			_ = e.Close()
		}
	}
	replace(d, text)
	s := openStore(t, d)
	verifyWrites(t, s, 600)
	closeStore(t, s)
}

// After a crash, there is no record of the manifest's size. The engine must still reject a manifest that
// lists no tables, because badger would delete them all.
func TestManifestTruncatedAfterKill(t *testing.T) {
	d := newFilledDisk(t)
	s := openStore(t, d)
	fillStore(t, s, 600, 700)
	d.Kill(t)
	closeStore(t, s)
	if err := os.Truncate(d.enginePath(badger.ManifestFilename), 16); err != nil {
		t.Fatal(err)
	}
	d.expectOpenError(t, "cut to the head", datadir.ErrIncomplete, "MANIFEST names none of")
}

func TestTableMissingOrTruncated(t *testing.T) {
	for name, corrupt := range map[string]func(path string) error{
		"gone":       os.Remove,
		"empty":      func(path string) error { return os.Truncate(path, 0) },
		"cut":        func(path string) error { return os.Truncate(path, 1000) },
		"tail of 00": func(path string) error { return overwriteTail(path, 0) },
		"tail of ff": func(path string) error { return overwriteTail(path, 0xff) },
	} {
		d := newFilledDisk(t)
		tables, err := filepath.Glob(d.enginePath("*" + tableSuffix))
		if err != nil || len(tables) == 0 {
			t.Fatalf("tables %v, %v", tables, err)
		}
		if err := corrupt(tables[0]); err != nil {
			t.Fatal(err)
		}
		kind := engine.ErrCorrupt
		if name == "gone" {
			kind = datadir.ErrIncomplete
		}
		d.expectOpenError(t, name, kind, "table ")
	}
}

func overwriteTail(path string, b byte) error {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	st, err := f.Stat()
	if err == nil {
		_, err = f.WriteAt(bytes.Repeat([]byte{b}, 40), st.Size()-40)
	}
	return errors.Join(err, f.Close())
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
		t.Error("no read met the missing pages")
	}
	_ = s.Close()
}
