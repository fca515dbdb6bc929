package badgerengine

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/starling-kv/starling/node/storage"
)

// childEnv is the environment variable that makes this test binary run as a child process. The tests of kills
// and power failures run a store in such a child, which prints the writes that were acknowledged.

const childEnv = "STARLING_TEST_CHILD"

func isChild() bool { return os.Getenv(childEnv) != "" }

// childMain runs the workload named in childEnv, in the directory named there, and returns an exit code.
func childMain() int {
	mode, path, _ := strings.Cut(os.Getenv(childEnv), " ")
	run := map[string]func(*storage.Store) error{
		"write": childWrite, "rotate": childRotate, "async": childAsync, "hold": childHold, "overwrite": childOverwrite,
		"shrink": func(s *storage.Store) error { return childShrink(s, filepath.Join(path, "engine")) },
	}[mode]
	err := childRun(&disk{path: path, blobs: mode == "write" || mode == "overwrite"}, run)
	_, _ = fmt.Fprintln(os.Stdout, "ended:", err)
	return 1
}

func childRun(d *disk, run func(*storage.Store) error) error {
	e, err := d.openWith(smallOptions)
	if err != nil {
		return err
	}
	s, err := storage.Open(e, testOptions())
	if err != nil {
		return err
	}
	return errors.Join(run(s), s.Close())
}

// childWrite runs 32 concurrent writers and syncs every other write. It prints the number of each
// acknowledged write.
func childWrite(s *storage.Store) error {
	var next atomic.Uint64
	next.Store(s.Starts() << 32)
	failed := make(chan error, 32)
	for range 32 {
		go func() {
			for {
				n := next.Add(1)
				if err := submitWrite(s, n, n%2 == 0); err != nil {
					failed <- err
					return
				}
				printLine(n)
			}
		}()
	}
	return <-failed
}

// rotateStep is the gap between the numbers of the test records that the log rotation workload writes. Every
// 50th number has a large value, so with a gap of 10, every fifth write is large.
const rotateStep = 10

// childRotate repeatedly makes enough unsynced writes to rotate the log several times, followed by one synced
// write. It prints the number of each synced write, which means that all writes up to it are durable.
func childRotate(s *storage.Store) error {
	from := s.Starts() << 32
	for i := uint64(0); ; i++ {
		n, sync := from+i*rotateStep, i%200 == 199
		if err := submitWrite(s, n, sync); err != nil {
			return err
		}
		if sync {
			printLine(n)
		}
	}
}

// childShrink fills the first memtable of a new store with synced writes. Once the memtable's log in dir has durably begun to
// shrink, it prints the number of the last write and stops the process.
func childShrink(s *storage.Store, dir string) error {
	log, err := os.Open(filepath.Join(dir, "00001.mem"))
	if err != nil {
		return err
	}
	var last uint64
	for logs := []int{1}; err == nil && logs[len(logs)-1] == 1; logs, _ = logNumbers(dir) {
		last += rotateStep
		err = submitWrite(s, last, true)
	}
	for size, ticks := int64(minMemTable), time.Tick(time.Millisecond); err == nil && size >= minMemTable; <-ticks {
		size, err = log.Seek(0, io.SeekEnd)
	}
	if err := errors.Join(err, log.Sync()); err != nil {
		return err
	}
	printLine(last)
	return syscall.Kill(os.Getpid(), syscall.SIGSTOP)
}

// childAsync writes without syncing, and prints the number of each acknowledged write.
func childAsync(s *storage.Store) error {
	for n := s.Starts() << 32; ; n++ {
		if err := submitWrite(s, n, false); err != nil {
			return err
		}
		printLine(n)
	}
}

// overwrittenKeys are the keys that childOverwrite writes repeatedly. They are chosen so that their test
// values are large enough for a blob file, and are written without a sync.
var overwrittenKeys = []uint64{17, 62, 107, 152, 377}

// childOverwrite durably stores large values, and then overwrites them forever without syncing. Now and then it
// lets the engine free the old values. It prints the number of each revision that it has written to all keys.
func childOverwrite(s *storage.Store) error {
	for n := uint64(0); ; n++ {
		for _, key := range overwrittenKeys {
			if err := writeRevision(s, key, n); err != nil {
				return err
			}
		}
		var err error
		if n == 0 {
			err = submitWrite(s, 1, true)
		} else if n%20 == 0 {
			err = s.CheckFiles(time.Hour, nil)
		}
		if err != nil {
			return err
		}
		printLine(n)
	}
}

// childHold prints a line to show that the store is open, and then blocks.
func childHold(*storage.Store) error {
	printLine(0)
	select {} // wait to be killed
}

var printing sync.Mutex

func printLine(n uint64) {
	printing.Lock()
	defer printing.Unlock()
	_, _ = io.WriteString(os.Stdout, strconv.FormatUint(n, 10)+"\n")
}
