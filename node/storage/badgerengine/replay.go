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
	"github.com/starling-kv/starling/node/storage/engine"
)

// These constants describe badger's write-ahead log (memtable.go, encodeEntry). The file's header names an
// encryption key, which is zero here. Each entry after it has the form
//
//	meta u8, user meta u8, key length varint, value length varint, expiry varint, key, value, CRC-32C u32
//
// The rest of the file is zeros.
const (
	logHeaderLen      = 20
	maxLogEntryHeader = 22 // largest number of bytes before an entry's key
)

// txnEndKey is the key prefix of the log entry that commits a transaction. That entry's varints take one byte
// each, so its key begins at txnEndKeyOffset.
var txnEndKey = []byte("!badger!txn")

const txnEndKeyOffset = 5

// repairLogs repairs the write-ahead logs that a killed process left behind. Badger treats the first damaged
// entry as the end of a log. So if more than one bit of an entry is damaged, all later entries are lost.
func (in *inspector) repairLogs() error {
	logs, err := filesWithSuffix(in.dir, logSuffix)
	for _, path := range logs {
		text, readErr := os.ReadFile(path)
		if readErr != nil {
			return readErr
		}
		repaired, end := repairLog(text)
		if repaired > 0 {
			in.log.Warn("the disk had changed single bits of a log; they are as they were: see to the disk",
				zap.String("log", path), zap.Int("bits", repaired))
			if err := datadir.ReplaceFile(path, text); err != nil {
				return err
			}
		}
		if end == engine.EndLost {
			in.log.Error("the disk has damaged a log, and what was written last is lost: see to the disk", zap.String("log", path))
			in.damage.Lost++
		}
		in.damage.Mended += uint64(repaired)
		in.logState = max(in.logState, end)
	}
	return err
}

var _ engine.Replayer = (*badgerEngine)(nil)

// LogState implements [engine.Replayer].
func (e *badgerEngine) End() engine.End { return e.inspector.logState }

// ClearLogState implements [engine.Replayer].
func (e *badgerEngine) ForgetEnd() error {
	if e.inspector.logState == engine.EndWhole {
		return nil
	}
	return errors.Join(os.Remove(filepath.Join(e.path, damagedName)), datadir.SyncDir(e.path))
}

// saveLogState durably records the state of the write-ahead logs, unless they are intact. A worse state from
// an earlier start takes precedence until ClearLogState is called.
func (in *inspector) saveLogState() error {
	path := filepath.Join(in.dir, damagedName)
	text, err := os.ReadFile(path)
	switch {
	case err == nil && len(text) == 1:
		in.logState = max(in.logState, engine.End(text[0]-'0'))
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return err
	}
	if in.logState == engine.EndWhole {
		return nil
	}
	return datadir.ReplaceFile(path, []byte{'0' + byte(in.logState)})
}

// repairLog corrects single-bit errors in the entries of a write-ahead log, in place. It returns the number
// of corrections and the state of the log.
func repairLog(log []byte) (repaired int, end engine.End) {
	if len(log) < logHeaderLen {
		return 0, engine.EndWhole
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
	return repaired, engine.EndWhole
}

// classifyLogEnd returns the state of a log whose first unreadable entry is at offset at. It tells a crash
// from disk damage by looking for zeros. A new log is all zeros, so data that never reached the disk reads as
// zeros, either in whole sectors or at the end of a sector.
func classifyLogEnd(log []byte, at int) engine.End {
	switch {
	case !isPartlyWritten(log, at):
		return engine.EndLost
	case containsTxnEnd(log[at:]):
		return engine.EndGap
	}
	return engine.EndWhole
}

// isPartlyWritten reports whether some part of the log entry at offset at was never written. The signs are a
// run of zeros at the end of a sector, or zeros in place of the checksum.
func isPartlyWritten(log []byte, at int) bool {
	const sector, run, checksum = 512, 16, 4
	if log[at]&^(metaDelete|metaTxn|metaTxnEnd) != 0 || at+1 < len(log) && log[at+1] != 0 {
		return false // invalid meta bytes, so the entry is damaged
	}
	if log[at] == 0 {
		// A complete entry begins with a nonzero transaction flag. The copy into the log may store the first
		// bytes last, so a killed process can leave the later bytes without them.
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
	if end == 0 || crc32.Checksum(b[:end], castagnoli) != binary.BigEndian.Uint32(b[end:]) {
		return 0
	}
	return end + 4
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
		difference := crc32.Checksum(b[:end], castagnoli) ^ binary.BigEndian.Uint32(b[end:])
		if difference&(difference-1) == 0 { // the flipped bit is in the checksum itself
			var d [4]byte
			binary.BigEndian.PutUint32(d[:], difference)
			bit, _ := findDifferingBit(d[:], make([]byte, 4))
			return end*8 + bit, true
		}
		if bit, ok := locateBitByCRC(difference, end*8); ok {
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

// removeUnusedFiles removes the value logs, their discard statistics and the encryption key registry. These
// files hold no data here, and badger recreates them, but it would fail to open if one were damaged.
func removeUnusedFiles(dir string) error {
	paths, err := filesWithSuffix(dir, valueLogSuffix)
	if err != nil {
		return err
	}
	for _, name := range []string{"DISCARD", "KEYREGISTRY"} {
		found, err := filesWithSuffix(dir, name)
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
