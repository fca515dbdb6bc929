package badgerengine

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"os"

	"github.com/dgraph-io/badger/v4/y"
	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/node/storage/engine"
)

// sweepBytes is how much of a log's older part each check reads again.
const sweepBytes = 128 << 10

// A logVerifier checks that a restart could replay a write-ahead log up to its latest commit.
//
// A log has a fixed size, and keeps its inode when an earlier copy is written over it. The copy ends in zeros, and badger
// continues to append behind some of them. A replay stops at the first zeros, and so loses all later commits too.
type logVerifier struct {
	tail  logCursor // follows the commits
	sweep logCursor // cycles through the whole log, to find an overwrite that ends before the tail
}

// verifyFile returns an error that wraps [engine.ErrFileLost] if a replay would not reach the given version.
func (v *logVerifier) verifyFile(path string, size int64, version uint64) error {
	if version == 0 {
		return nil
	}
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer func() { _ = f.Close() }()
	// The mapping is private, so that correcting a flipped bit does not change the file.
	log, err := unix.Mmap(int(f.Fd()), 0, int(size), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE)
	if err != nil {
		return os.NewSyscallError("mmap", err)
	}
	_ = unix.Madvise(log, unix.MADV_RANDOM) // read-ahead would slow down syncs: see prepareNewest
	if err = v.verifyEntries(log, version); err != nil {
		err = fmt.Errorf("%w: %s was overwritten: %w", engine.ErrFileLost, path, err)
	}
	return errors.Join(err, unix.Munmap(log))
}

func (v *logVerifier) verifyEntries(log []byte, version uint64) (err error) {
	defer recoverFaults(&err)() // the file may be truncated meanwhile
	if v.sweep == v.tail {
		v.sweep = logCursor{}
	}
	if err := v.tail.advanceTo(log, version, math.MaxInt); err != nil {
		return err
	}
	return v.sweep.advanceTo(log, version, sweepBytes)
}

// A logCursor points to the last verified entry of a log. The zero value points to the first entry.
type logCursor struct{ offset int }

// advanceTo verifies the entry at the cursor and those after it, up to the commit of version or for about maxBytes.
func (c *logCursor) advanceTo(log []byte, version uint64, maxBytes int) error {
	start := max(c.offset, logHeaderLen)
	for at := start; c.offset-start < maxBytes; {
		size := logEntrySize(log[at:])
		if size == 0 {
			bit, ok := findFlippedBitInEntry(log[at:]) // a restart would repair it
			if !ok {
				return fmt.Errorf("no valid entry at offset %d", at)
			}
			log[at+bit/8] ^= 1 << (bit % 8)
			size = logEntrySize(log[at:])
		}
		if c.offset = at; isCommitOf(log[at:at+size], version) {
			break
		}
		at += size
	}
	return nil
}

// isCommitOf reports whether an intact log entry ends the transaction with the given version.
func isCommitOf(entry []byte, version uint64) bool {
	return entry[0]&metaTxnEnd != 0 && bytes.HasPrefix(entry[txnEndKeyOffset:], txnEndKey) &&
		y.ParseTs(entry[txnEndKeyOffset:][:len(txnEndKey)+8]) == version
}
