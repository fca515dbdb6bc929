//go:build e2e

package badgerengine

import (
	"bufio"
	"bytes"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/enginetest"
)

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

// waitChild waits for a child process to exit after a disk failure. The child must notice the failure and
// close its store by itself. waitChild fails the test if that takes more than 30 seconds.
func waitChild(t *testing.T, child *exec.Cmd, lines *bufio.Scanner) {
	t.Helper()
	stuck := time.AfterFunc(30*time.Second, func() { _ = child.Process.Kill() })
	for lines.Scan() {
		if line := lines.Text(); strings.HasPrefix(line, "ended") {
			t.Log(line)
		}
	}
	_ = child.Wait()
	if !stuck.Stop() {
		t.Error("the child process did not exit after its disk failed")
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
		if end := d.lastEngine(t).LogState(); end != engine.LogIntact {
			t.Errorf("round %d: log state is %d, want intact", round, end)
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
			t.Errorf("the child process exited after only %d writes", len(acked))
		}
		if s.Starts() != uint64(2*round+2) {
			t.Errorf("unexpected start number %d in round %d", s.Starts(), round)
		}
		if n := s.Stats().Rebuilt; n != 0 {
			t.Errorf("round %d: %d leaves of the trees were rebuilt", round, n)
		}
		checkTrees(t, s)
		closeStore(t, s)
	}
}

// loopDisk is an ext4 file system on a loop device, on which a test can simulate a power failure.
type loopDisk struct{ image, path string }

func (l loopDisk) mountDisk(t *testing.T) {
	t.Helper()
	if out, err := exec.Command("mount", "-o", "loop", l.image, l.path).CombinedOutput(); err != nil {
		t.Skipf("NOT TESTED: a power cut: mounting a file system needs root: %v %s", err, out)
	}
}

// cutPower stops all writes to the disk immediately, so that data in the page cache is lost. It uses the
// shutdown ioctl that ext4 and XFS provide for testing.
func (l loopDisk) cutPower(t *testing.T) {
	t.Helper()
	const shutdown, noLogFlush = 0x8004587d, 2 // EXT4_IOC_SHUTDOWN is _IOR('X', 125, __u32)
	if err := os.WriteFile(filepath.Join(l.path, "control"), []byte(unsyncedText), 0o600); err != nil {
		t.Fatal(err)
	}
	f, err := os.Open(l.path)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(unix.IoctlSetPointerInt(int(f.Fd()), shutdown, noLogFlush), f.Close()); err != nil {
		t.Fatal(err)
	}
}

// unsyncedText is written to a control file just before the power is cut, and is not synced.
const unsyncedText = "this must not survive"

// remountDisk makes the disk usable again after cutPower. It fails the test if the control file survived,
// because such a power cut would prove nothing.
func (l loopDisk) remountDisk(t *testing.T) {
	t.Helper()
	if err := unix.Unmount(l.path, 0); err != nil {
		t.Fatal(err)
	}
	l.mountDisk(t)
	control := filepath.Join(l.path, "control")
	if text, _ := os.ReadFile(control); string(text) == unsyncedText {
		t.Fatal("the power cut did not drop unsynced data")
	}
	// Remove the file that proves that unsynced data is lost, so that the next power cut creates a new one.
	// Overwriting the existing file would make ext4 flush it to disk.
	_ = os.Remove(control)
}

func newLoopDisk(t *testing.T) loopDisk {
	t.Helper()
	l := loopDisk{image: filepath.Join(t.TempDir(), "image"), path: t.TempDir()}
	if err := errors.Join(os.WriteFile(l.image, nil, 0o600), os.Truncate(l.image, 400<<20)); err != nil {
		t.Fatal(err)
	}
	if out, err := exec.Command("mkfs.ext4", "-q", "-F", l.image).CombinedOutput(); err != nil {
		t.Skipf("NOT TESTED: a power cut: making a file system: %v %s", err, out)
	}
	l.mountDisk(t)
	t.Cleanup(func() { _ = unix.Unmount(l.path, unix.MNT_DETACH) })
	return l
}

// A commit waits on a frozen file system, but the Go runtime can still stop the world, as every garbage collection does.
func TestFrozenDiskStopsOnlyCommits(t *testing.T) {
	l := newLoopDisk(t)
	e := (&disk{path: filepath.Join(l.path, "data")}).Open(t)
	var b engine.Batch
	b.Set([]byte("k"), []byte("v"))
	must(t, e.Commit(&b, true))
	// Another process thaws the disk, because this one may be stopped.
	thaw := exec.Command("bash", "-c", `read -t 30; fsfreeze -u "$0"`, l.path)
	release, err := thaw.StdinPipe()
	must(t, errors.Join(err, exec.Command("fsfreeze", "-f", l.path).Run(), thaw.Start()))
	committed := make(chan error, 1)
	go func() { committed <- e.Commit(&b, true) }()
	stacks := make([]byte, 1<<20)
	for waiting := 0; waiting < 100 && len(committed) == 0; {
		if bytes.Contains(stacks[:runtime.Stack(stacks, true)], []byte("commitBatch")) { // this stops the world
			waiting++
		}
		runtime.Gosched()
	}
	if len(committed) > 0 {
		t.Error("the process has stood still until the disk was thawed")
	}
	must(t, errors.Join(release.Close(), thaw.Wait(), <-committed, e.Close()))
}

// The power fails after a synced write that follows many unsynced writes and several log rotations. All of
// these writes must survive, because a sync also makes earlier writes durable.
func TestPowerCut(t *testing.T) {
	l := newLoopDisk(t)
	d := &disk{path: filepath.Join(l.path, "data")}
	for round := range 3 {
		child, lines := startChild(t, "rotate", d.path)
		var durable uint64
		for range 3 {
			if !lines.Scan() {
				t.Fatal("the child process exited early")
			}
			n, err := strconv.ParseUint(lines.Text(), 10, 64)
			if err != nil {
				t.Fatal(err)
			}
			durable = n
		}
		l.cutPower(t)
		waitChild(t, child, lines)
		l.remountDisk(t)
		s := openStore(t, d)
		if d.lastEngine(t).LogState() == engine.LogDamaged {
			t.Error("lost unsynced writes were reported as disk damage")
		}
		from := durable &^ (1<<32 - 1)
		t.Logf("round %d: %d writes are durable", round, (durable-from)/rotateStep+1)
		for n := from; n <= durable; n += rotateStep {
			if err := readBack(s, n); err != nil {
				t.Errorf("write %d: %v", n, err)
			}
		}
		checkTrees(t, s)
		closeStore(t, s)
	}
}

func TestPowerCutWhileLogShrinks(t *testing.T) {
	l := newLoopDisk(t)
	for round := range 3 {
		d := &disk{path: filepath.Join(l.path, strconv.Itoa(round))}
		child, lines := startChild(t, "shrink", d.path)
		lines.Scan()
		last, err := strconv.ParseUint(lines.Text(), 10, 64)
		l.cutPower(t)
		killChild(t, child, lines)
		must(t, err)
		l.remountDisk(t)
		if info, err := os.Stat(d.enginePath("00001.mem")); err == nil && info.Size() > 0 {
			t.Errorf("%d bytes of the flushed log would be replayed", info.Size())
		}
		s := openStore(t, d)
		if state := d.lastEngine(t).LogState(); state == engine.LogDamaged {
			t.Error("the rest of a flushed log was reported as disk damage")
		}
		for n := uint64(rotateStep); n <= last; n += rotateStep {
			must(t, readBack(s, n))
		}
		checkTrees(t, s)
		closeStore(t, s)
	}
}

// The power fails while large values are overwritten without syncs and their old blobs are freed. Each key may
// lose its latest revisions, but must still have a whole value: no pointer may outlive its blob.
func TestPowerCutKeepsBlobs(t *testing.T) {
	l := newLoopDisk(t)
	d := &disk{path: filepath.Join(l.path, "data"), blobs: true}
	for round := range 4 {
		child, lines := startChild(t, "overwrite", d.path)
		for range 41 + 5*round {
			if !lines.Scan() {
				t.Fatal("the child process exited early")
			}
		}
		l.cutPower(t)
		waitChild(t, child, lines)
		l.remountDisk(t)
		s := openStore(t, d)
		for range 2 { // check the values both before and after garbage collection
			checkLargeValues(t, s)
			d.patrolAll(t)
		}
		if size := d.lastEngine(t).blobs.files.Size(); size == 0 || size > 1<<20 {
			t.Errorf("round %d: the blob files occupy %d bytes", round, size)
		}
		checkTrees(t, s)
		closeStore(t, s)
	}
}

// checkLargeValues checks that each of overwrittenKeys has one value, which matches its checksum.
func checkLargeValues(t *testing.T, s *storage.Store) {
	t.Helper()
	for _, key := range overwrittenKeys {
		r, err := s.Get(testSlot(key))
		if err != nil || len(r.Live) != 1 {
			t.Fatalf("key %d has %d values: %v", key, len(r.Live), err)
		}
		v := r.Live[0]
		if _, err := s.Value(testSlot(key), v.Dot, v.Value.Length, v.Value.Checksum); err != nil {
			t.Fatalf("key %d: %v", key, err)
		}
	}
}

// Opening the engine syncs the data that a killed process left in the page cache, so that data survives a
// later power failure.
func TestPowerCutAfterAKill(t *testing.T) {
	l := newLoopDisk(t)
	d := &disk{path: filepath.Join(l.path, "data")}
	child, lines := startChild(t, "async", d.path)
	var acked []string
	for len(acked) < 2000 && lines.Scan() {
		acked = append(acked, lines.Text())
	}
	acked = append(acked, killChild(t, child, lines)...)
	child, lines = startChild(t, "hold", d.path)
	if !lines.Scan() {
		t.Fatal("the child did not open the store")
	}
	l.cutPower(t)
	_ = killChild(t, child, lines)
	l.remountDisk(t)
	s := openStore(t, d)
	for _, line := range acked {
		n, err := strconv.ParseUint(line, 10, 64)
		if err != nil {
			t.Fatal(err)
		}
		if err := readBack(s, n); err != nil {
			t.Errorf("write %d of %d: %v", n, len(acked), err)
		}
	}
	checkTrees(t, s)
	closeStore(t, s)
}

// An operator may copy a data directory to another disk, and start the node without syncing the copy.
func TestPowerCutAfterACopy(t *testing.T) {
	l, original := newLoopDisk(t), newDisk(t)
	child, lines := startChild(t, "write", original.path)
	if !lines.Scan() {
		t.Fatal("the child process exited early")
	}
	acked, err := strconv.ParseUint(lines.Text(), 10, 64)
	killChild(t, child, lines)
	closeStore(t, openStore(t, original)) // moves the write from the log into a table
	d := &disk{path: filepath.Join(l.path, "data")}
	if err := errors.Join(err, os.CopyFS(d.path, os.DirFS(original.path))); err != nil {
		t.Fatal(err)
	}
	child, lines = startChild(t, "hold", d.path)
	if !lines.Scan() {
		t.Fatal("the child did not open the store")
	}
	l.cutPower(t)
	killChild(t, child, lines)
	l.remountDisk(t)
	s := openStore(t, d)
	if err := readBack(s, acked); err != nil {
		t.Error(err)
	}
	closeStore(t, s)
}
