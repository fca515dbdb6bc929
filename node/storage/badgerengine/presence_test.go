package badgerengine

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/pb"
	"google.golang.org/protobuf/proto"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/bitflip"
)

func mustSucceed(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

func commitBlobAndKey(e engine.Engine) error {
	var b engine.Batch
	b.Add(engine.Op{Key: []byte("blob"), Value: testValue(0), Large: true}, engine.Op{Key: []byte("key"), Value: testValue(1)})
	return e.Commit(&b, true)
}

// openWithAllFiles returns a running engine that has a table, a blob file and a write in its log.
func openWithAllFiles(t *testing.T) (*disk, *badgerEngine) {
	t.Helper()
	d := newDisk(t)
	d.blobs = true
	commitLargeValue(t, d.Open(t), 1, false)
	mustSucceed(t, d.live.Close())
	mustSucceed(t, commitBlobAndKey(d.Open(t)))
	return d, d.lastEngine(t)
}

func (d *disk) findFile(t *testing.T, pattern string) string {
	t.Helper()
	paths, err := filepath.Glob(filepath.Join(d.path, pattern))
	if len(paths) == 0 {
		t.Fatalf("no file matches %s: %v", pattern, err)
	}
	return paths[0]
}

func truncateByHalf(path string) error {
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	return os.Truncate(path, info.Size()/2)
}

func renameAway(path string) error { return os.Rename(path, path+".old") }

func replaceWithCopy(path string) error {
	if text, err := os.ReadFile(path); err == nil {
		return cmp.Or(os.Remove(path), os.WriteFile(path, text, 0o600))
	}
	return cmp.Or(renameAway(path), os.CopyFS(path, os.DirFS(path+".old")))
}

func overwriteStart(path string, text []byte) error {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = f.Write(text)
	return errors.Join(err, f.Close())
}

func TestLogOverwrittenByEarlierCopy(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for _, wasChecked := range []bool{false, true} { // whether a check has seen the commit that the copy lacks
		d, e := openWithAllFiles(t)
		path := d.findFile(t, "engine/*.mem")
		earlier, err := os.ReadFile(path)
		mustSucceed(t, err)
		earlier[logHeaderLen+8] ^= 1 // a current copy loses nothing, even with a flipped bit
		mustSucceed(t, overwriteStart(path, earlier), e.Commit(new(engine.Batch), true), e.CheckPresence(), commitBlobAndKey(e))
		if wasChecked {
			mustSucceed(t, e.CheckPresence())
		}
		mustSucceed(t, overwriteStart(path, earlier), commitBlobAndKey(e))
		if err := e.CheckPresence(); !errors.Is(err, engine.ErrFileLost) || commitBlobAndKey(e) == nil || d.live.Close() == nil {
			t.Fatalf("the engine continues after the check has returned %v", err)
		}
		checkRestartKnowsLoss(t, d)
		<-e.compactors.done
		_ = e.db.Close()
	}
}

func TestLostFilesStopWrites(t *testing.T) {
	trials.SkipUnlessSlow(t)
	files := []string{"engine/*.mem", "engine/*.sst", "engine/MANIFEST", "engine/blobs/*.blob"}
	for _, c := range []struct {
		name     string
		apply    func(string) error
		patterns []string
	}{
		{"remove", os.RemoveAll, append([]string{"", "STARLING", "engine/blobs"}, files...)},
		{"truncate", truncateByHalf, append([]string{"STARLING"}, files...)},
		{"replace", replaceWithCopy, append([]string{""}, files...)},
		{"overwrite", func(path string) error { return overwriteStart(path, make([]byte, 64)) }, []string{"engine/*.mem"}},
		{"rename", renameAway, []string{"", "engine"}},
	} {
		for _, pattern := range c.patterns {
			t.Run(c.name+" "+pattern, func(t *testing.T) {
				d, e := openWithAllFiles(t)
				mustSucceed(t, e.CheckPresence(), c.apply(d.findFile(t, pattern)))
				if err := e.CheckPresence(); !errors.Is(err, engine.ErrFileLost) {
					t.Errorf("check: %v", err)
				}
				e.failed.Store(true) // as if the loss had interrupted a commit
				if err := e.PrepareRestart(); !errors.Is(err, engine.ErrFileLost) {
					t.Errorf("prepare a restart: %v", err)
				}
				if commitBlobAndKey(e) == nil || d.live.Close() == nil {
					t.Fatal("a commit or Close succeeded after the loss")
				}
				checkRestartKnowsLoss(t, d)
				// A failed engine leaves badger open. Closing it flushes the memtable, which needs the folder.
				mustSucceed(t, os.MkdirAll(e.path, 0o700))
				<-e.compactors.done
				_ = e.db.Close()
			})
		}
	}
}

func TestRestartOnceFilesAreBack(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for _, pattern := range []string{"", "STARLING", "engine", "engine/*.mem", "engine/*.sst", "engine/MANIFEST", "engine/blobs/*.blob"} {
		t.Run(pattern, func(t *testing.T) {
			d, e := openWithAllFiles(t)
			path := d.findFile(t, pattern)
			mustSucceed(t, e.CheckPresence(), renameAway(path))
			if e.CheckPresence() == nil || e.PrepareRestart() == nil {
				t.Error("a check has passed without the file")
			}
			next := newDisk(t)
			mustSucceed(t, os.Rename(path+".old", path), e.PrepareRestart(), os.CopyFS(next.path, os.DirFS(d.path)))
			restarted := next.Open(t)
			for i, key := range []string{"blob", "key"} {
				if got, err := restarted.Get([]byte(key)); !slices.Equal(got, testValue(uint64(i))) {
					t.Errorf("%s is lost: %v", key, err)
				}
			}
			if got := next.lastEngine(t).LogState(); got != engine.LogDamaged {
				t.Errorf("the log has state %d, so the node would not catch up", got)
			}
			mustSucceed(t, restarted.Close())
			closeFailedEngine(d, e)
		})
	}
}

func closeFailedEngine(d *disk, e *badgerEngine) {
	_ = d.live.Close()
	<-e.compactors.done
	_ = e.db.Close()
}

// The loss cannot be recorded while the path is empty, so a copy that appears there later must be marked too.
func TestLateCopyIsMarked(t *testing.T) {
	d, e := openWithAllFiles(t)
	mustSucceed(t, renameAway(d.path))
	lost := e.CheckPresence()
	mustSucceed(t, os.CopyFS(d.path, os.DirFS(d.path+".old")))
	if lost == nil || e.PrepareRestart() == nil {
		t.Error("a check has passed without the original files")
	}
	checkRestartKnowsLoss(t, d)
	closeFailedEngine(d, e)
}

func TestCompactionStopsWithoutItsFolder(t *testing.T) {
	d, e := openWithAllFiles(t)
	mustSucceed(t, renameAway(d.path))
	var continued atomic.Bool
	go func() { // imitate a compaction that is about to create a table
		e.db.Opts().Logger.Debugf(tableWrittenPrefix+" %d keys in %v", 1, uint64(1), time.Duration(0))
		continued.Store(true)
	}()
	stacks := make([]byte, 1<<20)
	eventually(t, "the compaction stops or continues", func() bool {
		return continued.Load() || (e.alarm.err() != nil && bytes.Contains(stacks[:runtime.Stack(stacks, true)], []byte("abandonCompaction")))
	})
	mustSucceed(t, os.Rename(d.path+".old", d.path), e.PrepareRestart())
	if continued.Load() || commitBlobAndKey(e) == nil {
		t.Error("the engine has continued")
	}
	closeFailedEngine(d, e)
}

// checkRestartKnowsLoss checks that a copy of the directory, if there still is one, is refused or reports lost writes.
func checkRestartKnowsLoss(t *testing.T, d *disk) {
	t.Helper()
	next := newDisk(t)
	if err := os.CopyFS(next.path, os.DirFS(d.path)); errors.Is(err, os.ErrNotExist) {
		return
	}
	if _, err := next.openWith(smallOptions); err != nil {
		t.Log(err)
		return
	}
	e := next.lastEngine(t)
	if _, err := e.Get([]byte("blob")); e.LogState() != engine.LogDamaged || errors.Is(err, engine.ErrCorrupt) {
		t.Errorf("after a restart, the log has state %d, and reading the large value returns %v", e.LogState(), err)
	}
	mustSucceed(t, next.live.Close())
}

func TestLogLostAroundCrash(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for _, c := range []struct {
		apply func(string) error
		want  engine.LogState
	}{{os.Remove, engine.LogDamaged}, {truncateByHalf, engine.LogDamaged}, {replaceWithCopy, engine.LogIntact}} {
		d, _ := openWithAllFiles(t)
		d.Kill(t)
		mustSucceed(t, c.apply(d.findFile(t, "engine/*.mem")))
		d.Open(t)
		if got := d.lastEngine(t).LogState(); got != c.want {
			t.Errorf("the log has state %d, want %d", got, c.want)
		}
		mustSucceed(t, d.live.Close())
	}
}

func TestOwnDeletionsAreNoLoss(t *testing.T) {
	trials.SkipUnlessSlow(t)
	d, _ := openWithAllFiles(t)
	doomed := []string{d.findFile(t, "engine/*.sst"), d.findFile(t, "engine/blobs/*.blob")} //nolint:prealloc // only three
	mustSucceed(t, d.live.Close())
	d.Open(t)
	doomed = append(doomed, d.findFile(t, "engine/*.mem"))
	e := d.lastEngine(t)
	var done atomic.Bool
	var checker sync.WaitGroup
	checker.Go(func() {
		for tick := time.Tick(100 * time.Microsecond); !done.Load(); <-tick {
			if err := e.CheckPresence(); err != nil {
				t.Error(err)
				return
			}
		}
	})
	for i := range 100 {
		commitLargeValue(t, e, i%5, false)
	}
	mustSucceed(t, commitBlobAndKey(e), e.Patrol(time.Hour))
	e.StartCompaction(true)
	eventually(t, "the compaction ends", func() bool { return !e.Compaction().Running })
	done.Store(true)
	checker.Wait()
	for _, path := range doomed {
		if _, err := os.Stat(path); err == nil {
			t.Errorf("the engine did not delete %s", path)
		}
	}
	mustSucceed(t, e.Compaction().Err, d.live.Close())
}

// Badger rewrites its manifest after 10,000 deletions, which is too slow to provoke. So the test writes both files.
func TestManifestRewriteIsNoLoss(t *testing.T) {
	d := newDisk(t)
	mustSucceed(t, d.Open(t).Close())
	path := d.enginePath(badger.ManifestFilename)
	short, err := os.ReadFile(path)
	var changes pb.ManifestChangeSet
	for id := range uint64(10000) {
		changes.Changes = append(changes.Changes, &pb.ManifestChange{Id: id}, &pb.ManifestChange{Id: id, Op: pb.ManifestChange_DELETE})
	}
	entry, marshalErr := proto.Marshal(&changes)
	header := binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(nil, uint32(len(entry))), bitflip.Checksum(entry))
	e := &badgerEngine{path: filepath.Dir(path)}
	defer e.presence.closeManifest()
	mustSucceed(t, err, marshalErr, datadir.ReplaceFile(path, slices.Concat(short, header, entry)), e.followManifest())
	mustSucceed(t, datadir.ReplaceFile(path, short), e.followManifest(), e.followManifest())
}
