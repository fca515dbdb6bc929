package badgerengine

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/enginetest"
	"github.com/starling-kv/starling/node/storage/internal/fileio"
)

// diskTraffic returns how many bytes the process has so far read from disks, and made dirty in the page cache.
func diskTraffic(t *testing.T) (read, written int64) {
	t.Helper()
	var usage unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &usage); err != nil {
		t.Fatal(err)
	}
	return usage.Inblock * 512, usage.Oublock * 512
}

// A small synced commit must write little more than one page to the disk. This must hold however full the
// write-ahead log is, and after the engine has switched to a new log.
func TestSyncWritesLittle(t *testing.T) {
	enginetest.SkipIfEmulated(t)
	d := newDisk(t)
	e := d.Open(t)
	defer e.Close()
	wal := d.lastEngine(t).wal
	for log := range 2 {
		for i := range 14 {
			commitLargeValue(t, e, i, true)
		}
		d.waitForFlush(t)
		const commits = 50
		_, before := diskTraffic(t)
		for i := range commits {
			var b engine.Batch
			b.Set(fmt.Appendf(nil, "small %d", i), make([]byte, 200))
			if err := e.Commit(&b, true); err != nil {
				t.Fatal(err)
			}
		}
		if _, after := diskTraffic(t); (after-before)/commits > int64(4*unix.Getpagesize()) {
			t.Errorf("log %d: a commit of 200 bytes wrote %d bytes", log, (after-before)/commits)
		}
		for number := wal.number; number == wal.number; {
			commitLargeValue(t, e, 0, false)
		}
	}
}

// newColdEngine returns an engine that holds the given number of 1,000-byte values. The values have been
// compacted out of level 0, and are not in the page cache.
func newColdEngine(t *testing.T, values int) *badgerEngine {
	t.Helper()
	enginetest.SkipIfEmulated(t)
	d := newDisk(t)
	e := d.Open(t)
	for first := 0; first < values; first += 400 {
		var b engine.Batch
		for n := first; n < first+400; n++ {
			b.Set(blobKey(n*7919%values), make([]byte, 1000))
		}
		commitOps(t, e, b.Ops()...)
	}
	if err := e.Close(); err != nil {
		t.Fatal(err)
	}
	db, err := openBadger(smallOptions.badgerOptions(d.enginePath(""), nil).WithCompactL0OnClose(true))
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(db.Close(), writeClosed(d.enginePath(""))); err != nil {
		t.Fatal(err)
	}
	e = d.Open(t)
	t.Cleanup(func() { _ = e.Close() })
	for _, large := range []bool{false, true} {
		d.lastEngine(t).readAhead.largeBytes = map[bool]uint64{false: 1 << 30, true: 1 << 20}[large]
		if err := d.live.Patrol(time.Hour); err != nil || d.lastEngine(t).readAhead.isOff.Load() != large {
			t.Fatalf("read-ahead must be off only if the store is large (%t): %v", large, err)
		}
	}
	evictTables(t, d)
	return d.lastEngine(t)
}

// evictTables drops the tables from the page cache, except for the pages that badger has mapped.
func evictTables(t *testing.T, d *disk) {
	t.Helper()
	paths, err := filesWithSuffix(d.enginePath(""), tableSuffix)
	if err != nil {
		t.Fatal(err)
	}
	for _, path := range paths {
		f, err := os.Open(path)
		if err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED), f.Close()); err != nil {
			t.Fatal(err)
		}
	}
}

// A lookup that misses the page cache reads only the pages of its block. A scrub must not have loaded them.
func TestLookupReadsLittle(t *testing.T) {
	const values, lookups = 24_000, 40
	e := newColdEngine(t, values)
	cold, _ := diskTraffic(t)
	must(t, e.Patrol(0))
	before, _ := diskTraffic(t)
	for i := range lookups {
		if _, err := e.Get(blobKey(i * values / lookups)); err != nil {
			t.Fatal(err)
		}
	}
	after, _ := diskTraffic(t)
	if after == cold {
		t.Skip("NOT TESTED: this file system does not read from a disk")
	}
	if each := (after - before) / lookups; each == 0 || each > int64(4*unix.Getpagesize()) {
		t.Errorf("a lookup read %d bytes", each)
	}
}

// prefetchRange must read only the requested key range from the disk, and must stop at the given byte limit.
func TestPrefetchReadsItsRange(t *testing.T) {
	e := newColdEngine(t, 24_000)
	for _, c := range []struct{ from, to, window, want int }{{100, 300, 1 << 20, 200_000}, {600, 20_000, 256 << 10, 256 << 10}} {
		before, _ := diskTraffic(t)
		e.prefetchRange(engine.Range{From: blobKey(c.from), To: blobKey(c.to)}, c.window)
		after, _ := diskTraffic(t)
		if after == before {
			t.Skip("NOT TESTED: this file system does not read from a disk")
		}
		if read := int(after - before); read < c.want*3/4 || read > c.want*3/2 {
			t.Errorf("%+v: read %d bytes", c, read)
		}
	}
}

// A scan of cold data waits for the disk far less often than once per block.
func TestColdScanPrefetches(t *testing.T) {
	const values = 24_000
	e := newColdEngine(t, values)
	seen, before := 0, fileio.MajorFaults()
	if err := e.Scan(nil, nil, func(_, _ []byte) error { seen++; return nil }); err != nil || seen != values {
		t.Fatalf("the scan found %d values: %v", seen, err)
	}
	if faults, pages := fileio.MajorFaults()-before, int64(values*1000/unix.Getpagesize()); faults > pages/4 {
		t.Errorf("the scan waited for %d of its %d pages", faults, pages)
	}
}

func TestScanPrefetchesOnlyAfterPageFaults(t *testing.T) {
	var p scanPrefetcher
	windows := make([]int, 0, 10)
	for _, faults := range []int64{0, 0, 1, 1, 2, 5, 6, 7, 8, 8} {
		windows = append(windows, p.observeSlowStep(faults)>>10)
	}
	if want := []int{0, 0, 128, 0, 256, 512, 1024, 2048, 2048, 0}; !slices.Equal(windows, want) {
		t.Errorf("prefetched %v KiB, want %v", windows, want)
	}
}
