package quarantine

import (
	"encoding/binary"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// MetadataStore keeps small values durable beside the records of a node, in one order
// with its writes. It is safe for concurrent use.
type MetadataStore interface {
	// Get returns the fact of the given name, nil if there is none.
	Get(name string) ([]byte, error)
	// Update calls fn at most once, alone of all updates, with the fact as it
	// is, and stores what it returns; nil removes the fact. It returns when that
	// is synced. If fn fails, nothing is stored and its error comes back.
	Update(name string, fn func(old []byte) ([]byte, error)) error
	// Scan calls fn with every fact whose name begins with prefix, in the order
	// of names.
	Scan(prefix string, fn func(name string, value []byte) error) error
}

// partitionInfo is what is known of the records in quarantine of a partition.
type partitionInfo struct {
	// reapNumber is the reap number that the partition had when records were put
	// away, the lowest if that was at several times.
	reapNumber uint64
	// since is when the first of them were; zero: unknown.
	since time.Time
}

// keyPrefix begins the names of the facts that keep notes: the partition follows
// as four hexadecimal digits.
const keyPrefix = "quarantine/"

func metadataKey(partition uint16) string { return fmt.Sprintf("%s%04x", keyPrefix, partition) }

// loadPartitionInfo returns the note of a partition, and whether there is one.
func loadPartitionInfo(f MetadataStore, partition uint16) (n partitionInfo, ok bool, err error) {
	name := metadataKey(partition)
	b, err := f.Get(name)
	if err != nil || b == nil {
		return n, false, err
	}
	n, err = decodePartitionInfo(b)
	return n, true, wrapDamaged(name, err)
}

func wrapDamaged(name string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("the fact %q is damaged (%w): %s", name, err, kv.KeepDirectory)
}

// listPartitions returns those that have a note, by ascending number.
func listPartitions(f MetadataStore) ([]uint16, error) {
	var out []uint16
	err := f.Scan(keyPrefix, func(name string, _ []byte) error {
		p, err := strconv.ParseUint(strings.TrimPrefix(name, keyPrefix), 16, 16)
		out = append(out, uint16(p))
		return err
	})
	return out, err
}

// encodingVersion is the version of the format of a note: the version, the reap number
// as a varint, and Unix milliseconds in 8 bytes, which are left out where the
// time is not known.
const encodingVersion = 1

func encodePartitionInfo(n partitionInfo) []byte {
	dst := binary.AppendUvarint([]byte{encodingVersion}, n.reapNumber)
	if n.since.IsZero() {
		return dst
	}
	return binary.BigEndian.AppendUint64(dst, uint64(n.since.UnixMilli()))
}

func decodePartitionInfo(b []byte) (partitionInfo, error) {
	r := wire.NewReader(b)
	if v := r.Byte(); v != encodingVersion && r.Err() == nil {
		r.Fail(fmt.Errorf("%w: version %d, this node knows %d: start the version that wrote it", wire.ErrBadValue, v, encodingVersion))
	}
	n := partitionInfo{reapNumber: r.Uvarint()}
	if r.Len() > 0 {
		if n.since = time.UnixMilli(int64(r.Uint64())); n.since.IsZero() {
			r.Fail(wire.ErrBadValue)
		}
	}
	return n, r.Close()
}
