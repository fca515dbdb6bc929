package recovery

import (
	"encoding/binary"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// MetadataStore stores small named values durably, in the same commit order as the node's records. It must be
// safe for concurrent use.
type MetadataStore interface {
	// Get returns the value with the given name, or nil if there is none.
	Get(name string) ([]byte, error)
	// Update atomically replaces a value with the result of fn, and returns after the change is synced. It
	// calls fn at most once, and never concurrently with another update. A nil result deletes the value. If
	// fn fails, Update stores nothing and returns that error. After any other error, the new value may or may
	// not be stored.
	Update(name string, fn func(old []byte) ([]byte, error)) error
	// UpdateAll is like Update for several values, which share one sync. fn receives the index of each name.
	UpdateAll(names []string, fn func(i int, old []byte) ([]byte, error)) error
	// Scan calls fn for each value whose name starts with prefix, in name order.
	Scan(prefix string, fn func(name string, value []byte) error) error
}

// These are the names of the metadata entries. They are part of the disk format.
const (
	keyHistory    = "history"  // this node's History
	keyRegistered = "quorum"   // the latest start that a quorum acknowledged before all members had
	keyDataLoss   = "fall"     // this node's latest data loss
	keyDiskFault  = "rollback" // its latest loss that can include synced writes, unless keyDataLoss has CauseRollback
	keyUnsynced   = "unsynced" // present if acknowledged writes may be unsynced; holds the OS boot ID at that time
	keyBoot       = "boot"     // the OS boot in which the node last started
	keyGeneration = "tenure"   // generation of this data directory; absent for the node's first directory

	prefixMerged      = "merged/"  // "merged/<partition>" lists the replicas that the node has fetched from since it lost data
	prefixOthers      = "lives/"   // "lives/<node ID>" holds the rollback detection counters that the node last announced
	prefixGenerations = "tenures/" // "tenures/<node ID>" holds the sequence number of the node's newest data directory
)

func partitionKey(prefix string, partition uint16) string {
	return fmt.Sprintf("%s%04x", prefix, partition)
}

func partitionOf(prefix, name string) (uint16, error) {
	p, err := strconv.ParseUint(strings.TrimPrefix(name, prefix), 16, 16)
	return uint16(p), err
}

func positionKey(id kv.NodeID) string { return prefixOthers + id.String() }

func generationKey(id kv.NodeID) string { return prefixGenerations + id.String() }

// encodeDataLoss encodes f as version (byte), epoch (varint), cause (byte), time (Unix milliseconds, 8 bytes)
// and pending (bool).
func encodeDataLoss(f dataLoss) []byte {
	dst := binary.AppendUvarint([]byte{encodingVersion}, f.epoch)
	dst = binary.BigEndian.AppendUint64(append(dst, byte(f.cause)), uint64(f.since.UnixMilli()))
	return wire.AppendBool(dst, f.pending)
}

func decodeDataLoss(b []byte) (dataLoss, error) {
	r := newReader(b)
	f := dataLoss{epoch: readCount(r), cause: Cause(r.Byte()), since: time.UnixMilli(int64(r.Uint64())), pending: r.Bool()}
	r.RejectIf(f.epoch == 0 || f.cause != CauseRollback && f.cause != CauseUnsynced)
	return f, r.Close()
}

// encodeCatchup encodes a partition's catch-up progress for storage on disk:
//
//   - the encoding version (byte)
//   - c.epoch (varint) and c.complete (bool)
//   - the length of c.merged (varint)
//   - for each element of c.merged, the fields id (8 bytes), starts (varint) and final (bool)
func encodeCatchup(c catchup) []byte {
	dst := binary.AppendUvarint([]byte{encodingVersion}, c.epoch)
	dst = binary.AppendUvarint(wire.AppendBool(dst, c.complete), uint64(len(c.merged)))
	for _, s := range c.merged {
		dst = binary.BigEndian.AppendUint64(dst, uint64(s.id))
		dst = wire.AppendBool(binary.AppendUvarint(dst, s.starts), s.final)
	}
	return dst
}

// maxSources is an upper bound on the owners of a partition across all active layouts.
const maxSources = ring.MaxOwners * ring.MaxActive

func decodeCatchup(b []byte) (catchup, error) {
	r := newReader(b)
	c := catchup{epoch: readCount(r), complete: r.Bool()}
	for range r.Count(10, maxSources) {
		s := source{id: readID(r), starts: readCount(r), final: r.Bool()}
		if n := len(c.merged); n > 0 && c.merged[n-1].id >= s.id {
			r.Fail(wire.ErrBadValue)
		}
		c.merged = append(c.merged, s)
	}
	r.RejectIf(c.epoch == 0 || c.complete && c.merged != nil)
	return c, r.Close()
}

func encodeHistory(h History) []byte { return appendHistory([]byte{encodingVersion}, h) }

func decodeHistory(b []byte) (History, error) {
	r := newReader(b)
	h := readHistory(r)
	return h, r.Close()
}

func encodePosition(p Position) []byte { return appendPosition([]byte{encodingVersion}, p) }

func decodePosition(b []byte) (Position, error) {
	r := newReader(b)
	p := readPosition(r)
	return p, r.Close()
}

// loadValue reads and decodes a metadata entry. It returns the zero T if the entry does not exist.
func loadValue[T any](f MetadataStore, name string, decode func([]byte) (T, error)) (T, error) {
	var zero T
	b, err := f.Get(name)
	if err != nil {
		return zero, err
	}
	return decodeValue(name, b, decode)
}

// decodeValue decodes b, the value of the metadata entry name. It returns the zero T if b is nil.
func decodeValue[T any](name string, b []byte, decode func([]byte) (T, error)) (T, error) {
	var zero T
	if b == nil {
		return zero, nil
	}
	v, err := decode(b)
	if err != nil {
		return zero, fmt.Errorf("metadata entry %q is damaged (%w): %s", name, err, kv.KeepDirectory)
	}
	return v, nil
}
