package badgerengine

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"

	"go.uber.org/zap"
	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/bitflip"
	"github.com/starling-kv/starling/node/storage/internal/fileio"
)

const logSuffix = ".mem"

// walSyncer makes badger's write-ahead logs durable.
//
// Each memtable has its own log, %05d.mem, which is written through a memory map. When a transaction finds
// the memtable full, badger starts a new memtable and a new log (db.go, ensureRoomForWrite). The old log
// stays unsynced until its memtable has become a synced table in the manifest (handleMemTableFlush), and is
// then deleted. DB.Sync syncs only the newest log. So a power failure could lose a transaction from before
// the rotation, yet keep a later, synced transaction that depends on it.
//
// walSyncer therefore follows every rotation, and syncs all logs that are not known to be durable, oldest
// first. It calls fdatasync, which also writes pages that were modified through a memory map: in Linux, msync
// with MS_SYNC runs the same code (mm/msync.c). It uses its own file descriptors, so a sync holds none of the
// badger locks that readers need.
//
// A walSyncer is not safe for concurrent use, except for the function that beginSync returns.
type walSyncer struct {
	dir        string
	dirFile    *os.File // kept open so that a sync never needs a new file descriptor
	fullSize   int64    // size of a full log, in bytes
	number     int      // file number of the newest log
	newest     *os.File
	older      []*os.File // earlier logs that are not known to be durable, oldest first
	dirDirty   bool       // whether the newest log's directory entry still needs a sync
	dirtyBytes int        // approximate bytes written to the log since it was last synced or its writeback was started

	// These are byte offsets in the newest log. Its entries reach roughly up to "end". The file has been
	// written with zeros in advance up to "initialized".
	end, initialized int64
	entries          int64 // number of entries in the newest log

	identity atomic.Pointer[logIdentity] // of the newest log; any goroutine may read it

	syncer  *fileio.Syncer
	syncing sync.WaitGroup // tracks the pending sync returned by beginSync
	syncErr error          // first error of a sync from beginSync; read only after syncing.Wait
}

// writebackBytes is how many bytes may accumulate in the page cache before the kernel is asked to start
// writing them. This keeps syncs short, which matters because a sync delays all writes on the node.
const writebackBytes = 1 << 20

// newWALSyncer returns a walSyncer for a newly opened database. It opens only the newest log, because
// prepareDir has synced all others.
func newWALSyncer(dir string, size int64) (*walSyncer, error) {
	numbers, err := logNumbers(dir)
	if err != nil {
		return nil, err
	}
	if len(numbers) == 0 {
		return nil, errors.New("badger did not create a write-ahead log")
	}
	l := &walSyncer{dir: dir, fullSize: size, number: numbers[len(numbers)-1], dirDirty: true}
	if l.newest, err = os.OpenFile(l.logPath(l.number), os.O_RDWR, 0); err != nil {
		return nil, err
	}
	if l.dirFile, err = os.Open(dir); err != nil {
		return nil, errors.Join(err, l.newest.Close())
	}
	l.syncer = fileio.NewSyncer()
	if err := l.prepareNewest(); err != nil {
		return nil, errors.Join(err, l.close())
	}
	return l, nil
}

// logNumbers returns the file numbers of the write-ahead logs in dir, in ascending order.
func logNumbers(dir string) ([]int, error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	var numbers []int
	for _, e := range entries {
		name, ok := strings.CutSuffix(e.Name(), logSuffix)
		if !ok {
			continue
		}
		n, err := strconv.Atoi(name)
		if err != nil {
			return nil, fmt.Errorf("%s is not a write-ahead log: move it out of the data directory", e.Name())
		}
		numbers = append(numbers, n)
	}
	slices.Sort(numbers)
	return numbers, nil
}

func (l *walSyncer) logPath(number int) string {
	return filepath.Join(l.dir, fmt.Sprintf("%05d%s", number, logSuffix))
}

// followRotation switches to the new log after a transaction has made badger rotate it. A transaction causes
// at most one rotation.
func (l *walSyncer) followRotation() error {
	f, err := os.OpenFile(l.logPath(l.number+1), os.O_RDWR, 0)
	if err != nil {
		return fmt.Errorf("open the new write-ahead log: %w", err)
	}
	l.older = append(l.older, l.newest)
	l.number, l.newest, l.dirDirty = l.number+1, f, true
	return errors.Join(l.prepareNewest(), l.closeDeleted())
}

// prepareNewest reserves the disk space of the newest write-ahead log, and turns off the kernel's read-ahead
// for the file. With read-ahead, Linux caches the file in large chunks (folios), and a sync writes a whole
// chunk if one byte has changed. Each sync would then write about half a megabyte instead of one page.
func (l *walSyncer) prepareNewest() error {
	l.end, l.initialized, l.entries = 0, 0, 0
	fileio.Preallocate(l.newest, l.fullSize)
	fileio.SetReadAhead(l.dir, false, func(name string) bool { return strings.HasSuffix(name, logSuffix) })
	info, err := l.newest.Stat()
	if err == nil {
		l.identity.Store(&logIdentity{number: l.number, info: info})
	}
	return err
}

// closeDeleted closes the older logs that badger has deleted. Their contents are already durable in tables.
func (l *walSyncer) closeDeleted() error {
	l.syncing.Wait() // a background sync may still be using these files, which is rare
	var errs []error
	l.older = slices.DeleteFunc(l.older, func(f *os.File) bool {
		var st unix.Stat_t
		if err := unix.Fstat(int(f.Fd()), &st); err != nil || st.Nlink > 0 {
			return false
		}
		errs = append(errs, f.Close())
		return true
	})
	return errors.Join(errs...)
}

// noteWrite records that b was written to the log, and whether it is about to be synced. Once writebackBytes of
// unsynced transactions have accumulated, it starts writing them to disk without waiting.
func (l *walSyncer) noteWrite(b *engine.Batch, sync bool) {
	size := b.PayloadSize() + (b.Len()+2)*logEntryOverhead // +2 allows for badger's end-of-transaction entry
	l.end, l.entries = l.end+int64(size), l.entries+int64(b.Len())+1
	if sync && size < initializeBytes/4 {
		l.initializeAhead()
	}
	if l.dirtyBytes += size; !sync && l.dirtyBytes >= writebackBytes {
		l.dirtyBytes = 0
		fileio.StartWriteback(l.newest, 0, 0)
	}
}

// initializeBytes is how many bytes of zeros initializeAhead writes past the end of the log at a time.
const initializeBytes = 256 << 10

// initializeAhead speeds up later syncs by having the next part of the write-ahead log written with zeros in
// advance. The first write to a disk block changes the file's metadata, which can double the duration of a
// sync. Writing many blocks together pays that cost only once.
//
// It only marks the blocks as dirty, and the next sync writes them. It does nothing while enough prepared
// blocks remain.
func (l *walSyncer) initializeAhead() {
	if l.end+initializeBytes/4 < l.initialized {
		return
	}
	from := max(l.initialized, l.end-l.end%int64(os.Getpagesize()))
	l.initialized = from + initializeBytes
	fileio.MarkDirty(l.newest, from, initializeBytes)
}

// sync makes all transactions committed so far durable.
func (l *walSyncer) sync() error { return l.beginSync()() }

// beginSync returns a function that makes all transactions committed so far durable. The function may run
// concurrently with later commits, and must be called exactly once.
func (l *walSyncer) beginSync() (sync func() error) {
	l.syncing.Wait()
	dirDirty, older, newest := l.dirDirty, l.older, l.newest
	l.dirDirty, l.older, l.dirtyBytes = false, nil, 0
	l.syncing.Add(1)
	return func() error {
		defer l.syncing.Done()
		if l.syncErr == nil {
			l.syncErr = l.syncFiles(dirDirty, older, newest)
		}
		return l.syncErr
	}
}

// syncFiles syncs the directory if dirDirty is set, then the older logs, which it also closes, and finally
// the newest log.
func (l *walSyncer) syncFiles(dirDirty bool, older []*os.File, newest *os.File) error {
	if dirDirty {
		if err := l.dirFile.Sync(); err != nil {
			return err
		}
	}
	for _, f := range older {
		if err := errors.Join(l.syncer.Sync(f), f.Close()); err != nil {
			return err
		}
	}
	return l.syncer.Sync(newest)
}

func (l *walSyncer) close() error {
	l.syncing.Wait()
	err := errors.Join(l.newest.Close(), l.dirFile.Close(), l.syncer.Close())
	for _, f := range l.older {
		err = errors.Join(err, f.Close())
	}
	return err
}

// These constants describe badger's write-ahead log (memtable.go, encodeEntry). The file's header names an
// encryption key, which is zero here. Each entry after it has the form
//
//	meta u8, user meta u8, key length varint, value length varint, expiry varint, key, value, CRC-32C u32
//
// The rest of the file is zeros.
const (
	logHeaderLen      = 20
	maxLogEntryHeader = 22 // largest number of bytes before an entry's key
	logEntryOverhead  = 18 // usual number of bytes that an entry takes besides the stored key and value
)

// txnEndKey is the key prefix of the log entry that commits a transaction. That entry's varints take one byte
// each, so its key begins at txnEndKeyOffset.
var txnEndKey = []byte("!badger!txn")

const txnEndKeyOffset = 5

// repairLogs corrects single flipped bits in the write-ahead logs that a killed process left behind. An entry
// with worse damage cannot be corrected. Badger treats such an entry as the end of the log, so all later
// entries are lost.
func (in *inspector) repairLogs() error {
	logs, err := filesWithSuffix(in.dir, logSuffix)
	for _, path := range logs {
		text, readErr := os.ReadFile(path)
		if readErr != nil {
			return readErr
		}
		repaired, end := repairLog(text)
		if repaired > 0 {
			in.log.Warn("repaired flipped bits in a write-ahead log: check the disk for faults",
				zap.String("log", path), zap.Int("bits", repaired))
			if err := datadir.ReplaceFile(path, text); err != nil {
				return err
			}
		}
		if end == engine.LogDamaged {
			in.log.Error("a write-ahead log is damaged, and the latest writes are lost: check the disk for faults", zap.String("log", path))
			in.damage.Lost++
		}
		in.damage.Repaired += uint64(repaired)
		in.logState = max(in.logState, end)
	}
	return err
}

var _ engine.Replayer = (*badgerEngine)(nil)

// LogState implements [engine.Replayer].
func (e *badgerEngine) LogState() engine.LogState { return e.inspector.logState }

// ClearLogState implements [engine.Replayer].
func (e *badgerEngine) ClearLogState() error {
	if e.inspector.logState == engine.LogIntact {
		return nil
	}
	return errors.Join(os.Remove(filepath.Join(e.path, damagedName)), datadir.Sync(e.path))
}

// saveLogState records in a marker file that the write-ahead logs were found incomplete or damaged, so that a
// restart does not forget the loss. If the file reports worse damage from an earlier startup, that report is
// kept.
func (in *inspector) saveLogState() error {
	path := filepath.Join(in.dir, damagedName)
	text, err := os.ReadFile(path)
	switch {
	case err == nil && len(text) == 1:
		in.logState = max(in.logState, engine.LogState(text[0]-'0'))
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return err
	}
	if in.logState == engine.LogIntact {
		return nil
	}
	return writeLogState(in.dir, in.logState)
}

func writeLogState(dir string, state engine.LogState) error {
	return datadir.ReplaceFile(filepath.Join(dir, damagedName), []byte{'0' + byte(state)})
}

// repairLog corrects single-bit errors in the entries of a write-ahead log, in place. It returns the number
// of corrections and the state of the log.
func repairLog(log []byte) (repaired int, end engine.LogState) {
	if len(log) < logHeaderLen {
		return 0, engine.LogIntact
	}
	if bytes.Count(log[:8], []byte{0}) != 8 { // the encryption key id must be zero
		clear(log[:8])
		repaired++
	}
	for at := logHeaderLen; at < len(log); {
		size := logEntrySize(log[at:])
		if size == 0 {
			bit, ok := findFlippedBitInEntry(log[at:])
			if !ok {
				return repaired, classifyLogEnd(log, at)
			}
			log[at+bit/8] ^= 1 << (bit % 8)
			repaired++
			continue
		}
		at += size
	}
	return repaired, engine.LogIntact
}

// classifyLogEnd decides whether a write-ahead log ends normally, has a gap left by a crash, or was damaged
// by the disk. The argument "at" is the offset of the first unreadable entry.
//
// A new log is all zeros. So zeros in whole sectors, or at the end of a sector, mean that a write never
// reached the disk. Any other unreadable entry is damaged.
func classifyLogEnd(log []byte, at int) engine.LogState {
	switch {
	case !isPartlyWritten(log, at):
		return engine.LogDamaged
	case containsTxnEnd(log[at:]):
		return engine.LogGap
	}
	return engine.LogIntact
}

// isPartlyWritten reports whether some part of the log entry at offset at was never written. The signs are a
// run of zeros at the end of a sector, or zeros in place of the checksum.
func isPartlyWritten(log []byte, at int) bool {
	const sector, run, checksum = 512, 16, 4
	if log[at]&^(metaDelete|metaTxn|metaTxnEnd) != 0 || at+1 < len(log) && log[at+1] != 0 {
		return false // invalid meta bytes, so the entry is damaged
	}
	if log[at] == 0 {
		// The first byte of a complete entry is never zero, so the process died while writing this entry.
		// That holds even if later bytes are set, because a memory copy need not write its bytes in order.
		return true
	}
	size := logChecksumOffset(log[at:]) + checksum
	if size == checksum { // the entry's lengths are invalid
		size = maxLogEntryHeader
	}
	end := min(at+size, len(log))
	for from := at; from < end; {
		to := min((from/sector+1)*sector, end)
		length := run
		if to == end {
			length = checksum
		}
		if len(bytes.Trim(log[max(from, to-length):to], "\x00")) == 0 {
			return true
		}
		from = to
	}
	return false
}

// containsTxnEnd reports whether b contains an intact log entry that commits a transaction.
func containsTxnEnd(b []byte) bool {
	for {
		at := bytes.Index(b, txnEndKey)
		if at < 0 {
			return false
		}
		if at >= txnEndKeyOffset && logEntrySize(b[at-txnEndKeyOffset:]) > 0 {
			return true
		}
		b = b[at+len(txnEndKey):]
	}
}

// logEntrySize returns the size of the log entry at the start of b, or 0 if that entry is damaged or missing.
func logEntrySize(b []byte) int {
	end := logChecksumOffset(b)
	if end == 0 || !bitflip.IsIntact(b[:end+bitflip.ChecksumBytes]) {
		return 0
	}
	return end + bitflip.ChecksumBytes
}

// logChecksumOffset returns the offset of the checksum of the log entry at the start of b, computed from the
// lengths in its header. It returns 0 if the lengths are invalid.
func logChecksumOffset(b []byte) int {
	end := uint64(2)
	var lengths uint64
	for i := range 3 {
		if end >= uint64(len(b)) {
			return 0
		}
		v, n := binary.Uvarint(b[end:])
		if n <= 0 || i < 2 && v > uint64(len(b)) || i == 0 && v == 0 {
			return 0
		}
		if i < 2 {
			lengths += v
		}
		end += uint64(n)
	}
	if end += lengths; end+4 > uint64(len(b)) {
		return 0
	}
	return int(end)
}

// findFlippedBitInEntry returns the position of the single bit that must be flipped for the log entry at the
// start of b to match its checksum.
func findFlippedBitInEntry(b []byte) (bit int, ok bool) {
	if end := logChecksumOffset(b); end > 0 {
		if bit, ok := bitflip.Find(b[:end+bitflip.ChecksumBytes]); ok {
			return bit, true
		}
	}
	for bit := range min(maxLogEntryHeader, len(b)) * 8 { // the flipped bit may be in a length: try each header bit
		b[bit/8] ^= 1 << (bit % 8)
		size := logEntrySize(b)
		b[bit/8] ^= 1 << (bit % 8)
		if size > 0 {
			return bit, true
		}
	}
	return 0, false
}
