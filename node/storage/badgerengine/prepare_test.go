package badgerengine

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/dgraph-io/badger/v4"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
)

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

// The unflushed writes of a killed process survive a restart with smaller memtables.
func TestSmallerMemtablesAfterAKill(t *testing.T) {
	trials.SkipUnlessSlow(t)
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
	for range 2 { // the first open flushes the oversized log, so the second finds none
		s = openStore(t, d)
		verifyWrites(t, s, writes)
		closeStore(t, s)
	}
}

func TestManifestMissing(t *testing.T) {
	d := newFilledDisk(t)
	if err := os.Remove(d.enginePath(badger.ManifestFilename)); err != nil {
		t.Fatal(err)
	}
	d.expectOpenError(t, "manifest missing", datadir.ErrIncomplete, "MANIFEST")
	if _, err := openEngine(filepath.Dir(d.enginePath("x")), smallOptions); !errors.Is(err, datadir.ErrIncomplete) {
		t.Errorf("without the marker: %v, want ErrIncomplete", err)
	}
}

func TestManifestTruncatedOrChanged(t *testing.T) {
	trials.SkipUnlessSlow(t)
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
		what := fmt.Sprintf("truncated to %d of %d bytes", n, len(text))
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
			t.Errorf("byte %d flipped: Open succeeded, want an error", n)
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
	d.expectOpenError(t, "truncated to the header", datadir.ErrIncomplete, "MANIFEST lists none of")
}

// A failed read of the manifest is retried only if the file has grown in the meantime.
func TestManifestGrowsWhileRead(t *testing.T) {
	f, err := os.Create(filepath.Join(t.TempDir(), "manifest"))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	errInvalid := errors.New("invalid entry")
	var seen []string
	err = retryIfGrown(f, func() error {
		text, err := io.ReadAll(f)
		if seen = append(seen, string(text)); err == nil && len(seen) < 3 {
			_, err = f.WriteString("x")
		}
		return errors.Join(errInvalid, err)
	})
	if want := []string{"", "x", "xx"}; !errors.Is(err, errInvalid) || !slices.Equal(seen, want) {
		t.Errorf("read %q and returned %v, want %q and the last read's error", seen, err, want)
	}
}

func TestTableMissingOrTruncated(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for name, corrupt := range map[string]func(path string) error{
		"missing":    os.Remove,
		"empty":      func(path string) error { return os.Truncate(path, 0) },
		"truncated":  func(path string) error { return os.Truncate(path, 1000) },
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
		if name == "missing" {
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
