package quarantine

import (
	"encoding/binary"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// MetadataStore stores small named values durably, in the same commit order as the node's records. It must be
// safe for concurrent use.
type MetadataStore interface {
	// Get returns the value with the given name, or nil if there is none.
	Get(name string) ([]byte, error)
	// Update atomically replaces a value with the result of fn, and returns after the change is synced. It
	// calls fn at most once, and never concurrently with another update. A nil result deletes the value. If
	// fn fails, Update stores nothing and returns that error.
	Update(name string, fn func(old []byte) ([]byte, error)) error
	// Scan calls fn for each value whose name starts with prefix, in name order.
	Scan(prefix string, fn func(name string, value []byte) error) error
}

// partitionInfo is the stored metadata of a partition that has records in quarantine.
type partitionInfo struct {
	// reapNumber is the number of the partition's latest tombstone garbage collection round at the time its
	// records were quarantined. If records were quarantined several times, it is the lowest such number.
	reapNumber uint64
	// since is when the first records were quarantined, or zero if that is unknown.
	since time.Time
}

// keyPrefix starts the metadata name of each partitionInfo. The partition follows as four hexadecimal digits.
const keyPrefix = "quarantine/"

func metadataKey(partition uint16) string { return fmt.Sprintf("%s%04x", keyPrefix, partition) }

// loadPartitionInfo returns the stored partitionInfo of a partition, and whether it exists.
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
	return fmt.Errorf("metadata entry %q is damaged (%w): %s", name, err, kv.KeepDirectory)
}

// listPartitions returns the partitions that have a stored partitionInfo, in ascending order.
func listPartitions(f MetadataStore) ([]uint16, error) {
	var out []uint16
	err := f.Scan(keyPrefix, func(name string, _ []byte) error {
		p, err := strconv.ParseUint(strings.TrimPrefix(name, keyPrefix), 16, 16)
		out = append(out, uint16(p))
		return err
	})
	return out, err
}

// encodingVersion is the first byte of an encoded partitionInfo. The byte is followed by the field reapNumber
// as a varint, and the field since as 8 bytes of Unix milliseconds. A zero time is omitted.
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
		r.Fail(fmt.Errorf("%w: format version %d, expected %d: start the version that wrote it", wire.ErrBadValue, v, encodingVersion))
	}
	n := partitionInfo{reapNumber: r.Uvarint()}
	if r.Len() > 0 {
		if n.since = time.UnixMilli(int64(r.Uint64())); n.since.IsZero() {
			r.Fail(wire.ErrBadValue)
		}
	}
	return n, r.Close()
}
