package badgerengine

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/enginetest"
	"github.com/starling-kv/starling/vclock"
)

// childEnv is the environment variable that makes this test binary run as a child process. The tests of kills
// and power failures run a store in such a child, which prints the writes that were acknowledged.

const childEnv = "STARLING_TEST_CHILD"

func isChild() bool { return os.Getenv(childEnv) != "" }

// childMain runs the workload named in childEnv, in the directory named there, and returns an exit code.
func childMain() int {
	mode, path, _ := strings.Cut(os.Getenv(childEnv), " ")
	run := map[string]func(*storage.Store) error{
		"write": childWrite, "rotate": childRotate, "async": childAsync, "hold": childHold,
	}[mode]
	err := childRun(path, run)
	_, _ = fmt.Fprintln(os.Stdout, "ended:", err)
	return 1
}

func childRun(path string, run func(*storage.Store) error) error {
	d := &disk{path: path}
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

func testOptions() storage.Options {
	random := rand.New(rand.NewPCG(uint64(time.Now().UnixNano()), 0))
	return storage.Options{Random: random.Uint64, Now: time.Now, JournalLen: 64}
}

// startChild starts a child process that runs the workload mode in path. It returns the process and a scanner
// of its output.
func startChild(t *testing.T, mode, path string) (*exec.Cmd, *bufio.Scanner) {
	t.Helper()
	child := enginetest.SelfCommand()
	child.Env = append(os.Environ(), childEnv+"="+mode+" "+path)
	child.Stderr = os.Stderr
	out, err := child.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := child.Start(); err != nil {
		t.Fatal(err)
	}
	return child, bufio.NewScanner(out)
}

// killChild kills a child process and returns its unread output lines.
func killChild(t *testing.T, child *exec.Cmd, lines *bufio.Scanner) []string {
	t.Helper()
	if err := child.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	var rest []string
	for lines.Scan() {
		rest = append(rest, lines.Text())
	}
	_ = child.Wait()
	return rest
}

// testValue returns the value that write number n stores. Every 50th value is large enough to be stored in
// pieces.
func testValue(n uint64) []byte {
	size := 100 + n%900
	if n%50 == 0 {
		size = 300 << 10
	}
	b := make([]byte, size)
	source := rand.NewChaCha8([32]byte(fmt.Appendf(nil, "%032d", n)))
	_, _ = source.Read(b)
	return b
}

// testPartitions is the number of partitions over which the test records are spread.
const testPartitions = 7

func testSlot(n uint64) kv.Slot {
	return kv.Slot{Partition: uint16(n % testPartitions), Key: kv.Key{Bucket: "b", Name: strconv.FormatUint(n, 10)}}
}

// testUpdate returns the update that performs write number n.
func testUpdate(n uint64, sync bool, done func(error)) storage.Update {
	value := testValue(n)
	u := storage.Update{Slot: testSlot(n), Sync: sync, Size: len(value), Done: done}
	u.Apply = func(old kv.Record, session uint64) (storage.Change, error) {
		s := kv.Sibling{Kind: kv.KindValue, N: 1, Length: uint64(len(value)), Checksum: xxhash.Sum64(value)}
		if s.External = len(value) > kv.InlineLimit; !s.External {
			s.Inline = value
		}
		next, dot := old.Put(s, old.Clock, session, func() vclock.Actor { return vclock.Actor(n + 1) }, time.Time{})
		return storage.Change{Record: next, Blobs: []kv.Blob{{Dot: dot, Data: value}}}, nil
	}
	return u
}

func submitWrite(s *storage.Store, n uint64, sync bool) error {
	done := make(chan error, 1)
	if err := s.Submit(testUpdate(n, sync, func(err error) { done <- err })); err != nil {
		return err
	}
	return <-done
}

// readBack returns an error unless the store holds the value of write number n.
func readBack(s *storage.Store, n uint64) error {
	r, err := s.Get(testSlot(n))
	if err != nil {
		return err
	}
	if len(r.Live) != 1 {
		return fmt.Errorf("%w: write %d left %d siblings", engine.ErrNotFound, n, len(r.Live))
	}
	v := r.Live[0]
	data := v.Value.Inline
	if v.Value.External {
		if data, err = s.Value(testSlot(n), v.Dot, v.Value.Length, v.Value.Checksum); err != nil {
			return err
		}
	}
	if string(data) != string(testValue(n)) {
		return fmt.Errorf("write %d reads another value", n)
	}
	return nil
}

// childWrite runs 32 concurrent writers and syncs every second write. It prints the number of each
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

// rotateStep is the distance between the write numbers of childRotate. It makes every fifth value a large
// one.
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

// childAsync writes without syncing, and prints the number of each acknowledged write.
func childAsync(s *storage.Store) error {
	for n := s.Starts() << 32; ; n++ {
		if err := submitWrite(s, n, false); err != nil {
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
