package kv

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"strconv"
	"time"
	"uuid"
)

// NodeID identifies a node. It consists of 64 random bits that are drawn when the node's data directory is
// created. Once another node has replaced this one, the cluster rejects the id permanently. The name that
// operators use is separate: the ring layout maps names to ids.
type NodeID uint64

// String returns the id as sixteen hexadecimal digits.
func (id NodeID) String() string { return fmt.Sprintf("%016x", uint64(id)) }

// ParseNodeID parses the output of [NodeID.String].
func ParseNodeID(s string) (NodeID, error) {
	if len(s) != 16 {
		return 0, fmt.Errorf("node id %q: want 16 hexadecimal digits", s)
	}
	v, err := strconv.ParseUint(s, 16, 64)
	if err != nil {
		return 0, fmt.Errorf("node id %q: want 16 hexadecimal digits", s)
	}
	return NodeID(v), nil
}

// MarshalText encodes the id as sixteen hexadecimal digits.
func (id NodeID) MarshalText() ([]byte, error) { return []byte(id.String()), nil }

// UnmarshalText decodes the output of [NodeID.MarshalText].
func (id *NodeID) UnmarshalText(b []byte) error {
	v, err := ParseNodeID(string(b))
	if err != nil {
		return err
	}
	*id = v
	return nil
}

// WriteID identifies one write across all its attempts, which makes retries idempotent. It is a version 7
// UUID (RFC 9562). The first 48 bits are the time of issue in Unix milliseconds, so ids sort by time. The
// zero WriteID means that a write has no id.
type WriteID [16]byte

// ErrWriteID is wrapped by the errors of [ParseWriteID].
var ErrWriteID = errors.New("a write id must be a UUID of version 7")

// NewWriteID returns an id issued at now, with 74 bits taken from random.
func NewWriteID(now time.Time, random func() uint64) WriteID {
	var id WriteID
	ms := uint64(max(0, now.UnixMilli()))
	binary.BigEndian.PutUint64(id[:8], ms<<16|0x7000|random()&0x0fff)
	binary.BigEndian.PutUint64(id[8:], 1<<63|random()>>2)
	return id
}

// Maker returns the last 64 bits of the id, which identify its generator. All ids that a node generates for
// its own requests between two restarts have the same Maker.
func (id WriteID) Maker() uint64 { return binary.BigEndian.Uint64(id[8:]) }

// SameMaker reports whether both ids come from the same generator. See [WriteID.Maker].
func (id WriteID) SameMaker(o WriteID) bool { return id.Maker() == o.Maker() }

// ParseWriteID parses a version 7 UUID in the standard text form.
func ParseWriteID(s string) (WriteID, error) {
	id, err := uuid.Parse(s)
	if err != nil || len(s) != 36 { // Parse also accepts three other forms, which have other lengths
		return WriteID{}, fmt.Errorf("%w, not %q", ErrWriteID, s)
	}
	if id[6]>>4 != 7 || id[8]>>6 != 2 {
		return WriteID{}, fmt.Errorf("%w, but %q has another version or variant", ErrWriteID, s)
	}
	return WriteID(id), nil
}

// String returns the id in the standard text form of a UUID.
func (id WriteID) String() string { return uuid.UUID(id).String() }

// IsZero reports whether id is the zero WriteID.
func (id WriteID) IsZero() bool { return id == WriteID{} }

// Issued returns the time at which the id was generated, according to the generator's clock.
func (id WriteID) Issued() time.Time {
	return time.UnixMilli(int64(binary.BigEndian.Uint64(id[:8]) >> 16))
}

// Compare orders ids by time of issue, then by their random part.
func (id WriteID) Compare(o WriteID) int { return bytes.Compare(id[:], o[:]) }

// MarshalText encodes the id in the standard text form of a UUID.
func (id WriteID) MarshalText() ([]byte, error) { return []byte(id.String()), nil }

// UnmarshalText decodes the output of [WriteID.MarshalText].
func (id *WriteID) UnmarshalText(b []byte) error {
	v, err := ParseWriteID(string(b))
	if err != nil {
		return err
	}
	*id = v
	return nil
}
