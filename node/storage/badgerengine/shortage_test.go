package badgerengine

import (
	"errors"
	"os"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
)

// useUpFiles lowers the open file limit and opens files until the limit is reached. It returns a function
// that closes them and restores the limit.
func useUpFiles(t *testing.T) (release func()) {
	t.Helper()
	var before unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &before); err != nil {
		t.Fatal(err)
	}
	probe, err := os.Open(os.DevNull)
	if err != nil {
		t.Fatal(err)
	}
	files := []*os.File{probe}
	lower := before
	lower.Cur = uint64(probe.Fd()) + 100
	if err := unix.Setrlimit(unix.RLIMIT_NOFILE, &lower); err != nil {
		t.Fatal(err)
	}
	for {
		f, err := os.Open(os.DevNull)
		if errors.Is(err, unix.EMFILE) {
			break
		}
		if err != nil {
			t.Fatal(err)
		}
		files = append(files, f)
	}
	return func() {
		for _, f := range files {
			if err := f.Close(); err != nil {
				t.Error(err)
			}
		}
		files = nil
		if err := unix.Setrlimit(unix.RLIMIT_NOFILE, &before); err != nil {
			t.Error(err)
		}
	}
}

// The process repeatedly runs out of file descriptors while the store needs new files for logs, tables and
// compactions. Writes must wait and then succeed, the engine must report the shortage, and no data may be
// lost.
func TestFileDescriptorShortage(t *testing.T) {
	trials.SkipUnlessSlow(t)
	d := newDisk(t)
	s := openStore(t, d)
	waiter, ok := d.live.Checker.(engine.Waiter)
	if !ok {
		t.Fatal("the engine does not implement engine.Waiter")
	}
	const writes, waits = 4000, 300 * time.Millisecond
	short, served := 0, 0
	for n := uint64(0); n < writes; n += 500 {
		release := useUpFiles(t)
		done := make(chan error, 1)
		go func() { done <- writeRange(s, n, n+500) }()
		select {
		case err := <-done:
			done <- err
		case <-time.After(waits): // the writes are still blocked
			if errors.Is(waiter.Shortage(), engine.ErrShortage) {
				short++
				if canRead(t, s, waits) {
					served++
				}
			}
		}
		release()
		if err := <-done; err != nil {
			t.Fatalf("writes from %d: %v", n, err)
		}
	}
	if err := waiter.Shortage(); err != nil || short == 0 || served < short/2 {
		t.Errorf("final shortage error %v; the engine reported %d shortages, and reads succeeded during %d", err, short, served)
	}
	verifyWrites(t, s, writes)
	closeStore(t, s)
	s = openStore(t, d)
	verifyWrites(t, s, writes)
	closeStore(t, s)
}

// Without a file descriptor, a blob cannot be read, which must not be mistaken for damage. A commit that needs
// a new blob file waits.
func TestBlobsDuringAShortage(t *testing.T) {
	d := newBlobDisk(t)
	e := d.Open(t)
	commitOps(t, e, setBlob(0, 0))
	d.Kill(t) // after a restart, the next blob needs a new file
	e = d.Open(t)
	defer e.Close()
	d.waitForFlush(t)
	release := useUpFiles(t)
	if _, err := e.Get(blobKey(0)); !errors.Is(err, engine.ErrShortage) {
		t.Errorf("read: %v, want ErrShortage", err)
	}
	done := make(chan error, 1)
	go func() {
		var b engine.Batch
		b.Add(setBlob(1, 0))
		done <- e.Commit(&b, true)
	}()
	eventually(t, "the commit waits", func() bool { return d.lastEngine(t).Shortage() != nil })
	release()
	if err := <-done; err != nil {
		t.Fatal(err)
	}
	expectBlob(t, e, 0, 0)
	expectBlob(t, e, 1, 0)
}

// canRead reports whether a read completes within the given time. Reads block if the shortage has stopped
// badger in the middle of a log rotation.
func canRead(t *testing.T, s *storage.Store, within time.Duration) bool {
	t.Helper()
	done := make(chan error, 1)
	go func() { done <- readBack(s, 0) }()
	select {
	case err := <-done:
		if err != nil {
			t.Errorf("read: %v", err)
		}
		return true
	case <-time.After(within):
		return false
	}
}

// A store can open and close even if the open file limit leaves few descriptors besides its tables.
func TestFewOpenFiles(t *testing.T) {
	d := newFilledDisk(t)
	var before unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &before); err != nil {
		t.Fatal(err)
	}
	probe, err := os.Open(os.DevNull)
	if err != nil {
		t.Fatal(err)
	}
	few := before
	few.Cur = uint64(probe.Fd()) + 24
	if err := errors.Join(probe.Close(), unix.Setrlimit(unix.RLIMIT_NOFILE, &few)); err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := unix.Setrlimit(unix.RLIMIT_NOFILE, &before); err != nil {
			t.Error(err)
		}
	}()
	s := openStore(t, d)
	verifyWrites(t, s, 600)
	closeStore(t, s)
}

// writeRange writes the test records with the numbers in [from, to).
func writeRange(s *storage.Store, from, to uint64) error {
	for n := from; n < to; n++ {
		if err := submitWrite(s, n, n%16 == 0); err != nil {
			return err
		}
	}
	return nil
}

func TestIsShortage(t *testing.T) {
	for _, tt := range []struct {
		err  error
		want bool
	}{
		{nil, false},
		{unix.EMFILE, true},
		{errors.New("error while creating table err: open 000012.sst: too many open files"), true},
		{unix.EIO, false},
		{errors.New("fdatasync: input/output error"), false},
		{unix.ENOSPC, false},
	} {
		if got := isShortage(tt.err); got != tt.want {
			t.Errorf("%v: %v", tt.err, got)
		}
	}
}
