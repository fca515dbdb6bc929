package badgerengine

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io/fs"
	"os"
	"path/filepath"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/node/storage/datadir"
	storageengine "github.com/starling-kv/starling/node/storage/engine"
)

// How badger writes a log (memtable.go, encodeEntry), after a head that names the
// key of an encryption, which there is none: meta u8, user meta u8, the lengths of
// key and value and the expiry as varints, key, value, CRC-32C u32. Zeros follow
// the last one.
const (
	logHead      = 20
	longestEntry = 22 // bytes before the key, at most
)

// transactionEnd begins the key of the entry that makes those before it count. Its
// lengths take a byte each.
var transactionEnd = []byte("!badger!txn")

const beforeTransactionEnd = 5

// mendLogs repairs the logs of a process that was killed. Badger takes the first
// damaged entry for the end: if more of it is damaged than one bit, what follows is
// lost.
func (in *inspector) mendLogs() error {
	logs, err := glob(in.dir, logSuffix)
	for _, path := range logs {
		text, readErr := os.ReadFile(path)
		if readErr != nil {
			return readErr
		}
		mended, end := mendLog(text)
		if mended > 0 {
			in.log.Warn("the disk had changed single bits of a log; they are as they were: see to the disk",
				zap.String("log", path), zap.Int("bits", mended))
			if err := datadir.ReplaceFile(path, text); err != nil {
				return err
			}
		}
		if end == storageengine.EndLost {
			in.log.Error("the disk has damaged a log, and what was written last is lost: see to the disk", zap.String("log", path))
			in.damage.Lost++
		}
		in.damage.Mended += uint64(mended)
		in.end = max(in.end, end)
	}
	return err
}

var _ storageengine.Replayer = (*engine)(nil)

// End implements [storage.Replayer].
func (e *engine) End() storageengine.End { return e.inspector.end }

// ForgetEnd implements [storage.Replayer].
func (e *engine) ForgetEnd() error {
	if e.inspector.end == storageengine.EndWhole {
		return nil
	}
	return errors.Join(os.Remove(filepath.Join(e.path, damagedName)), datadir.SyncDir(e.path))
}

// keepEnd makes durable how the logs ended. What an earlier start found still counts,
// unless ForgetEnd was called since.
func (in *inspector) keepEnd() error {
	path := filepath.Join(in.dir, damagedName)
	text, err := os.ReadFile(path)
	switch {
	case err == nil && len(text) == 1:
		in.end = max(in.end, storageengine.End(text[0]-'0'))
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return err
	}
	if in.end == storageengine.EndWhole {
		return nil
	}
	return datadir.ReplaceFile(path, []byte{'0' + byte(in.end)})
}

// mendLog flips back what single bits of entries were flipped, and says how the log
// ends.
func mendLog(log []byte) (mended int, end storageengine.End) {
	if len(log) < logHead {
		return 0, storageengine.EndWhole
	}
	if bytes.Count(log[:8], []byte{0}) != 8 { // no encryption
		clear(log[:8])
		mended++
	}
	for at := logHead; at < len(log); {
		size := entrySize(log[at:])
		if size == 0 {
			bit, ok := flippedInEntry(log[at:])
			if !ok {
				return mended, endAt(log, at)
			}
			log[at+bit/8] ^= 1 << (bit % 8)
			mended++
			continue
		}
		at += size
	}
	return mended, storageengine.EndWhole
}

// endAt judges the first entry of a log that cannot be read. The rest of a new log is
// zeros, and so is what never reached the disk: whole sectors, or what was added to one.
func endAt(log []byte, at int) storageengine.End {
	switch {
	case !unwritten(log, at):
		return storageengine.EndLost
	case holdsTransaction(log[at:]):
		return storageengine.EndGap
	}
	return storageengine.EndWhole
}

// unwritten reports whether a part of the entry at a place was never written: then
// zeros precede the end of a sector, or stand for the checksum.
func unwritten(log []byte, at int) bool {
	const sector, run, checksum = 512, 16, 4
	if log[at]&^(metaDelete|metaTxn|metaTxnEnd) != 0 || at+1 < len(log) && log[at+1] != 0 {
		return false // no entry begins like this
	}
	if log[at] == 0 {
		// Each entry begins with a mark of its transaction. The copy into the log may put the
		// first bytes in place last, so that a killed process leaves others without them.
		return true
	}
	size := entryEnd(log[at:]) + checksum
	if size == checksum { // its lengths say nothing
		size = longestEntry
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

// holdsTransaction reports whether a transaction ends somewhere in b.
func holdsTransaction(b []byte) bool {
	for {
		at := bytes.Index(b, transactionEnd)
		if at < 0 {
			return false
		}
		if at >= beforeTransactionEnd && entrySize(b[at-beforeTransactionEnd:]) > 0 {
			return true
		}
		b = b[at+len(transactionEnd):]
	}
}

// entrySize returns the size of the entry that b begins with, 0 if it is damaged or
// there is none.
func entrySize(b []byte) int {
	end := entryEnd(b)
	if end == 0 || crc32.Checksum(b[:end], castagnoli) != binary.BigEndian.Uint32(b[end:]) {
		return 0
	}
	return end + 4
}

// entryEnd returns where the checksum of an entry is, as its lengths say, or 0.
func entryEnd(b []byte) int {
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

// flippedInEntry finds the one bit that makes an entry intact if it is flipped
// back.
func flippedInEntry(b []byte) (bit int, ok bool) {
	if end := entryEnd(b); end > 0 {
		difference := crc32.Checksum(b[:end], castagnoli) ^ binary.BigEndian.Uint32(b[end:])
		if difference&(difference-1) == 0 { // in the checksum
			var d [4]byte
			binary.BigEndian.PutUint32(d[:], difference)
			bit, _ := differentBit(d[:], make([]byte, 4))
			return end*8 + bit, true
		}
		if bit, ok := bitOf(difference, end*8); ok {
			return bit, true
		}
	}
	for bit := range min(longestEntry, len(b)) * 8 { // it may be in a length
		b[bit/8] ^= 1 << (bit % 8)
		size := entrySize(b)
		b[bit/8] ^= 1 << (bit % 8)
		if size > 0 {
			return bit, true
		}
	}
	return 0, false
}

// renewIdle removes files that badger makes anew and that hold nothing: values are
// never in a value log, and there are no keys. Damaged, they would keep it from
// opening.
func renewIdle(dir string) error {
	paths, err := glob(dir, valueLogSuffix)
	if err != nil {
		return err
	}
	for _, name := range []string{"DISCARD", "KEYREGISTRY"} {
		found, err := glob(dir, name)
		if err != nil {
			return err
		}
		paths = append(paths, found...)
	}
	var errs []error
	for _, path := range paths {
		errs = append(errs, os.Remove(path))
	}
	return errors.Join(errs...)
}
