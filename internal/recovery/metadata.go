package recovery

import (
	"encoding/binary"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// MetadataStore keeps small values durable beside the records of a node, in one order
// with its writes. It is safe for concurrent use.
type MetadataStore interface {
	// Get returns the fact of the given name, nil if there is none.
	Get(name string) ([]byte, error)
	// Update calls fn at most once, alone of all updates, with the fact as it
	// is, and stores what it returns; nil removes the fact. It returns when that
	// is synced. If fn fails, nothing is stored and its error comes back. An
	// error after fn succeeded leaves open what is stored.
	Update(name string, fn func(old []byte) ([]byte, error)) error
	// Scan calls fn with every fact whose name begins with prefix, in the order
	// of names.
	Scan(prefix string, fn func(name string, value []byte) error) error
}

// The names of the facts.
const (
	keyHistory    = "history"  // the node's own past
	keyDataLoss   = "fall"     // the last fall
	keyUnsynced   = "unsynced" // the operating-system boot in which unsynced writes were acknowledged
	keyBoot       = "boot"     // the operating-system boot in which the node last started
	keyGeneration = "tenure"   // of this directory; none: it is the node's first

	prefixMerged      = "merged/"  // and the partition: what was merged of it since the last fall
	prefixOthers      = "lives/"   // and a node: how far that one was heard of
	prefixGenerations = "tenures/" // and a node: which of its directories was heard of last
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

// The encoding of a fall: version, epoch as a varint, byte cause, Unix
// milliseconds in 8 bytes, bool pending.
func encodeDataLoss(f dataLoss) []byte {
	dst := binary.AppendUvarint([]byte{encodingVersion}, f.epoch)
	dst = binary.BigEndian.AppendUint64(append(dst, byte(f.cause)), uint64(f.since.UnixMilli()))
	return wire.AppendBool(dst, f.pending)
}

func decodeDataLoss(b []byte) (dataLoss, error) {
	r := newReader(b)
	f := dataLoss{epoch: readCount(r), cause: Cause(r.Byte()), since: time.UnixMilli(int64(r.Uint64())), pending: r.Bool()}
	if f.epoch == 0 || f.cause != CauseSetBack && f.cause != CauseUnsynced {
		r.Fail(wire.ErrBadValue)
	}
	return f, r.Close()
}

// The encoding of a catchup: version, epoch as a varint, bool whole, varint
// count of sources, and each: id in 8 bytes, starts as a varint, bool final.
func encodeCatchup(c catchup) []byte {
	dst := binary.AppendUvarint([]byte{encodingVersion}, c.epoch)
	dst = binary.AppendUvarint(wire.AppendBool(dst, c.complete), uint64(len(c.merged)))
	for _, s := range c.merged {
		dst = binary.BigEndian.AppendUint64(dst, uint64(s.id))
		dst = wire.AppendBool(binary.AppendUvarint(dst, s.starts), s.final)
	}
	return dst
}

// maxSources is more than a partition has owners in all layouts ever.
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
	if c.epoch == 0 || c.complete && c.merged != nil {
		r.Fail(wire.ErrBadValue)
	}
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

// loadValue returns a fact, the zero T if there is none.
func loadValue[T any](f MetadataStore, name string, decode func([]byte) (T, error)) (T, error) {
	var zero T
	b, err := f.Get(name)
	if err != nil {
		return zero, err
	}
	return decodeValue(name, b, decode)
}

// decodeValue returns the fact that b encodes, the zero T if b is nil.
func decodeValue[T any](name string, b []byte, decode func([]byte) (T, error)) (T, error) {
	var zero T
	if b == nil {
		return zero, nil
	}
	v, err := decode(b)
	if err != nil {
		return zero, fmt.Errorf("the fact %q is damaged (%w): %s", name, err, kv.KeepDirectory)
	}
	return v, nil
}
