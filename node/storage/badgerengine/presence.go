package badgerengine

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/table"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
)

// A presenceChecker verifies that a restart would find the files that the engine is using. Writes and syncs succeed on
// a file that was removed, so nothing else would notice before the restart. It looks up each file by its path, which
// also reveals a directory that was renamed, replaced or unmounted. It does not wait for commits.
type presenceChecker struct {
	dir  *datadir.Dir
	lost atomic.Bool

	mu           sync.Mutex
	manifest     *os.File // kept open, so that it can be read after it was replaced
	manifestInfo fs.FileInfo
	wasCorrupt   bool                   // whether the previous check could not parse the manifest
	tables       map[uint64]fs.FileInfo // the tables in the manifest; nil for one that was not checked yet
	rotation     datadir.Rotation
}

var _ engine.PresenceChecker = (*badgerEngine)(nil)

// CheckPresence implements [engine.PresenceChecker].
func (e *badgerEngine) CheckPresence() error {
	version, ok := e.readers.beginRead()
	if !ok {
		return engine.ErrClosed
	}
	defer e.readers.endRead(version)
	return e.checkRequiredFiles()
}

// PrepareRestart implements [engine.PresenceChecker]. A copy does not count as the original files. It may lack the latest
// writes, which can then be read only through this process.
func (e *badgerEngine) PrepareRestart() error {
	version, ok := e.readers.beginRead()
	if !ok {
		return engine.ErrClosed
	}
	defer e.readers.endRead(version)
	if err := e.alarm.err(); errors.Is(err, errUnreadable) { // the next process would fail on the same table
		return err
	}
	e.presence.mu.Lock()
	e.presence.rotation = datadir.Rotation{}
	e.blobs.files.ResetRotation()
	e.presence.mu.Unlock()
	if err := cmp.Or(e.checkRequiredFiles(), checkFreeSpace(e.path, Options{MemTableSize: e.memTable})); err != nil {
		return err
	}
	// The kernel may have dropped pages that it could not write, which leaves a log that looks complete. The next process
	// must therefore catch up before it counts. Writing this file also tests the disk.
	return writeLogState(e.path, engine.LogDamaged)
}

func (e *badgerEngine) checkRequiredFiles() error {
	p := &e.presence
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.dir == nil { // the engine is not part of a data directory
		return nil
	}
	var other error
	for _, check := range []func() error{p.dir.CheckMarker, e.checkNewestLog, e.followManifest, e.statTables, e.blobs.files.CheckPresence} {
		err := check()
		if errors.Is(err, engine.ErrFileLost) {
			e.stopAfterLoss(err)
			return err
		}
		other = cmp.Or(other, err)
	}
	return other
}

// stopAfterLoss stops all writes, and records the loss for the next start. That start may otherwise look normal, for
// example if the directory was replaced by a recent copy.
func (e *badgerEngine) stopAfterLoss(cause error) {
	wasLost := e.presence.lost.Swap(true)
	e.alarm.raise(cause)
	// Without this node's marker, the directory cannot start as this node. It may belong to another one, or be half removed.
	if e.presence.dir.CheckMarker() != nil {
		return
	}
	err := errors.Join(writeLogState(e.path, engine.LogDamaged), e.blobs.files.RecordLost())
	if err != nil && !errors.Is(err, fs.ErrNotExist) && !wasLost {
		e.inspector.log.Error("could not record the loss of a file: restart the node only with an empty directory", zap.Error(err))
	}
}

// A logIdentity describes the write-ahead log that receives commits.
type logIdentity struct {
	number   int
	info     fs.FileInfo
	version  atomic.Uint64 // of the last complete commit in this log, or 0
	verifier logVerifier   // guarded by presenceChecker.mu
}

// checkNewestLog ignores older logs, because badger is already writing their contents from memory to tables.
func (e *badgerEngine) checkNewestLog() error {
	log := e.wal.identity.Load()
	_, err := datadir.StatRequired(e.wal.logPath(log.number), log.info.Size(), log.info)
	if err == nil {
		err = log.verifier.verifyFile(e.wal.logPath(log.number), log.info.Size(), log.version.Load())
	}
	if err == nil {
		return nil
	}
	// Badger deletes a log only after it has created the next one, or has failed a commit in the attempt.
	rotationFailed := e.failed.Load() && e.alarm.rotated.Load()
	if _, nextErr := os.Stat(e.wal.logPath(log.number + 1)); nextErr == nil || e.wal.identity.Load() != log || rotationFailed {
		return nil
	}
	return err
}

// followManifest checks that only badger has changed the manifest, and updates the list of tables.
func (e *badgerEngine) followManifest() error {
	p, path := &e.presence, filepath.Join(e.path, badger.ManifestFilename)
	info, err := datadir.StatRequired(path, 1, nil)
	if err != nil {
		return err
	}
	if p.manifest == nil || !os.SameFile(info, p.manifestInfo) {
		return p.openManifest(path)
	}
	switch {
	case info.Size() == p.manifestInfo.Size():
		return nil
	case info.Size() < p.manifestInfo.Size():
		return fmt.Errorf("%w: %s was truncated", engine.ErrFileLost, path)
	}
	manifest, err := p.replayManifest(p.manifest)
	if err == nil {
		p.setTables(manifest, info)
	}
	return err
}

// minRewriteDeletions is a number of deleted tables below which badger never rewrites its manifest. It is half of
// manifestDeletionsRewriteThreshold in badger's manifest.go.
const minRewriteDeletions = 5000

// isRewrite reports whether badger itself may have replaced the manifest old with next. It does so to drop the entries
// of deleted tables, in place of appending a change that may delete any of the remaining ones.
func isRewrite(old, next badger.Manifest) bool {
	return old.Deletions+len(old.Tables) >= minRewriteDeletions && next.Deletions < old.Deletions
}

// openManifest starts to follow the file at path. It reports a loss if badger is still appending to the previous file.
func (p *presenceChecker) openManifest(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	info, statErr := f.Stat()
	next, err := p.replayManifest(f)
	if err = cmp.Or(statErr, err); err == nil && p.manifest != nil {
		var old badger.Manifest
		if old, err = p.replayManifest(p.manifest); err == nil && !isRewrite(old, next) {
			err = fmt.Errorf("%w: %s was replaced", engine.ErrFileLost, path)
		}
	}
	if err != nil {
		return errors.Join(err, f.Close())
	}
	p.closeManifest()
	p.manifest = f
	p.setTables(next, info)
	return nil
}

// replayManifest reports a loss only at the second failure in a row, because the first may have met a half-written entry.
func (p *presenceChecker) replayManifest(f *os.File) (badger.Manifest, error) {
	if _, err := f.Seek(0, io.SeekStart); err != nil {
		return badger.Manifest{}, err
	}
	manifest, _, err := badger.ReplayManifestFile(f, 0, badger.Options{})
	isCorrupt := err != nil && !datadir.CausedBy(err, syscall.EIO, syscall.ENOMEM)
	if isCorrupt && p.wasCorrupt {
		err = fmt.Errorf("%w: %s was overwritten: %w", engine.ErrFileLost, f.Name(), err)
	}
	p.wasCorrupt = isCorrupt
	return manifest, err
}

func (p *presenceChecker) setTables(manifest badger.Manifest, info fs.FileInfo) {
	tables := make(map[uint64]fs.FileInfo, len(manifest.Tables))
	for id := range manifest.Tables {
		tables[id] = p.tables[id]
	}
	p.tables, p.manifestInfo = tables, info
}

func (p *presenceChecker) closeManifest() {
	if p.manifest != nil {
		_ = p.manifest.Close() // only read from
	}
}

// statTables checks the files of the tables that the manifest lists.
func (e *badgerEngine) statTables() error {
	p := &e.presence
	isDue := p.rotation.NextRound(e.path, len(p.tables))
	for id, original := range p.tables {
		minSize := int64(1)
		if original != nil {
			if minSize = original.Size(); !isDue(id) {
				continue
			}
		}
		info, statErr := datadir.StatRequired(table.NewFilename(id, e.path), minSize, original)
		// A compaction removes a table from the manifest before it deletes the file.
		if statErr != nil {
			if err := e.followManifest(); err != nil {
				return err
			}
		}
		if _, listed := p.tables[id]; !listed {
			continue
		}
		if statErr != nil {
			return statErr
		}
		p.tables[id] = info
	}
	return nil
}

// runningName is the name of a file that exists only while badger must have a write-ahead log, and holds that log's size.
// It reveals a log that was lost just before or after a crash. Because of its suffix, removeUnusedFiles deletes it in
// earlier releases too, so it cannot become outdated after a rollback.
const runningName = "RUNNING.DISCARD"

// startPresenceChecks notes the current files as the originals.
func (e *badgerEngine) startPresenceChecks(dir *datadir.Dir) error {
	e.presence.dir = dir
	size := strconv.FormatInt(e.wal.identity.Load().info.Size(), 10)
	return cmp.Or(e.checkRequiredFiles(), datadir.ReplaceFile(filepath.Join(e.path, runningName), []byte(size)))
}

// removeRunningFile must be called before badger closes, which deletes its logs.
func removeRunningFile(dir string) error {
	if err := os.Remove(filepath.Join(dir, runningName)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return datadir.Sync(dir)
}

// checkLogSurvived durably records a loss if the previous process did not close badger, and yet left no complete log.
func (in *inspector) checkLogSurvived() error {
	text, err := os.ReadFile(filepath.Join(in.dir, runningName))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	logs, listErr := filesWithSuffix(in.dir, logSuffix)
	if err := cmp.Or(err, listErr); err != nil {
		return err
	}
	size, _ := strconv.ParseInt(string(text), 10, 64) // if the file is damaged, any log will do
	for _, path := range logs {
		if _, err := datadir.StatRequired(path, size, nil); !errors.Is(err, engine.ErrFileLost) {
			return err
		}
	}
	in.log.Error("the write-ahead log is missing or truncated, and the latest writes are lost", zap.String("dir", in.dir))
	return writeLogState(in.dir, engine.LogDamaged)
}
