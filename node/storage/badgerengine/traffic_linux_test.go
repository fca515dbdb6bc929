package badgerengine

import (
	"errors"
	"fmt"
	"os"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/enginetest"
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
	trials.SkipUnlessSlow(t)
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

// A scan of cold data reads little more than it uses, whether its range or its caller ends it.
func TestColdScanReadsLittle(t *testing.T) {
	trials.SkipUnlessSlow(t)
	e := newColdEngine(t, 24_000)
	for _, c := range []struct{ from, to, used, want int }{{100, 300, 200, 200_000}, {600, 20_000, 100, 120_000}} {
		before, _ := diskTraffic(t)
		err := e.Scan(blobKey(c.from), blobKey(c.to), func(_, _ []byte) error {
			if c.used--; c.used == 0 {
				return errStopScan
			}
			return nil
		})
		after, _ := diskTraffic(t)
		if after == before {
			t.Skip("NOT TESTED: this file system does not read from a disk")
		}
		if read := int(after - before); !errors.Is(err, errStopScan) || read > c.want*3/2 {
			t.Errorf("%+v: read %d bytes, %v", c, read, err)
		}
	}
	e.Evict(blobKey(100), blobKey(300))
	before, _ := diskTraffic(t)
	_, err := e.Get(blobKey(200))
	if after, _ := diskTraffic(t); err != nil || after == before {
		t.Errorf("a lookup in an evicted range read nothing from the disk: %v", err)
	}
}

// A scan of cold data does not wait for the disk in page faults, which would stop a Go processor.
func TestColdScanAvoidsPageFaults(t *testing.T) {
	trials.SkipUnlessSlow(t)
	const values = 24_000
	e, seen := newColdEngine(t, values), 0
	var before, after unix.Rusage
	must(t, unix.Getrusage(unix.RUSAGE_SELF, &before))
	must(t, e.Scan(nil, nil, func(_, _ []byte) error { seen++; return nil }))
	must(t, unix.Getrusage(unix.RUSAGE_SELF, &after))
	if faults := after.Majflt - before.Majflt; seen != values || faults > 100 { // the test's own code may be paged in
		t.Errorf("the scan found %d values, and took %d page faults", seen, faults)
	}
}
