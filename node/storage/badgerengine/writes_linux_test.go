package badgerengine

import (
	"fmt"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/node/storage/engine"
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

// A small synced commit writes little more than one page, however much the log already holds, and also in the
// logs that follow the first one.
func TestSyncWritesLittle(t *testing.T) {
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
