package recovery

import (
	"encoding/binary"
	"fmt"
	"math"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// Announcement gives a member the sender's restart and checkpoint counters. The member saves them, and
// detects a rollback of the sender's disk if they ever go backward. A node sends an Announcement to every
// other member at startup, and periodically while it acknowledges writes.
type Announcement struct {
	From    kv.NodeID
	History History // the sender's process starts and checkpoints, as recorded on its disk; never empty
	// Generation identifies the sender's data directory. It is not encoded in the message: the receiver takes
	// it from the connection.
	Generation Generation
}

// AnnounceReply is a member's reply to an [Announcement].
type AnnounceReply struct {
	// Stored is true if the member has durably saved the announcement. It is false if the member has detected
	// that the sender's disk lost data.
	Stored bool
	// Remembered holds the sender's restart and checkpoint counters as the replying member knew them before
	// this announcement.
	Remembered Position
	// By identifies the current run of the replying member's process. The sender announces again when the
	// member restarts, because the member's disk may then be empty.
	By Start
}

// encodingVersion is the first byte of every message and metadata value.
const encodingVersion = 1

// Append appends the encoded announcement to dst. The encoding is a version byte (1), followed by the fields
// From (8 bytes) and History.
func (a Announcement) Append(dst []byte) []byte {
	dst = append(dst, encodingVersion)
	dst = binary.BigEndian.AppendUint64(dst, uint64(a.From))
	return appendHistory(dst, a.History)
}

// DecodeAnnouncement decodes the output of [Announcement.Append]. It returns an error for any other input.
func DecodeAnnouncement(b []byte) (Announcement, error) {
	r := newReader(b)
	a := Announcement{From: readID(r), History: readHistory(r)}
	r.RejectIf(r.Err() == nil && a.History.Tip() == (Position{}))
	if err := r.Close(); err != nil {
		return Announcement{}, fmt.Errorf("decode announcement: %w", err)
	}
	return a, nil
}

// Append appends the encoded reply to dst. The encoding is a version byte (1), followed by the fields Stored,
// Remembered and By.
func (r AnnounceReply) Append(dst []byte) []byte {
	dst = wire.AppendBool(append(dst, encodingVersion), r.Stored)
	return appendStart(appendPosition(dst, r.Remembered), r.By)
}

// DecodeAnnounceReply decodes the output of [AnnounceReply.Append]. It returns an error for any other input.
func DecodeAnnounceReply(b []byte) (AnnounceReply, error) {
	r := newReader(b)
	reply := AnnounceReply{Stored: r.Bool(), Remembered: readPosition(r), By: readStart(r)}
	if err := r.Close(); err != nil {
		return AnnounceReply{}, fmt.Errorf("decode announcement reply: %w", err)
	}
	return reply, nil
}

// newReader checks the version byte of b, and returns a reader for the remaining bytes.
func newReader(b []byte) *wire.Reader {
	r := wire.NewReader(b)
	if v := r.Byte(); v != encodingVersion && r.Err() == nil {
		r.Fail(fmt.Errorf("%w: format version %d, expected %d: start the version that wrote it", wire.ErrBadValue, v, encodingVersion))
	}
	return r
}

// appendHistory appends h.Base, the length of h.Recent as a varint, and each position in h.Recent.
func appendHistory(dst []byte, h History) []byte {
	dst = appendPosition(dst, h.Base)
	return wire.AppendList(dst, h.Recent, appendPosition)
}

func readHistory(r *wire.Reader) History {
	h := History{Base: readPosition(r)}
	var last Start
	for range r.Count(positionBytes, maxRecent) {
		p := readPosition(r)
		r.RejectIf(p.Start.compare(last) <= 0)
		last = p.Start
		h.Recent = append(h.Recent, p)
	}
	r.RejectIf(h.Tip().compare(h.Base) < 0)
	return h
}

// appendPosition encodes p as its Start, followed by its checkpoint number as a varint.
func appendPosition(dst []byte, p Position) []byte {
	return binary.AppendUvarint(appendStart(dst, p.Start), p.Checkpoint)
}

func readPosition(r *wire.Reader) Position {
	p := Position{Start: readStart(r), Checkpoint: readCount(r)}
	r.RejectIf(p.Start == (Start{}) && p.Checkpoint != 0)
	return p
}

// positionBytes is the minimum size of an encoded position.
const positionBytes = 10

// appendStart encodes s as its Number (a varint), followed by its Nonce (8 bytes).
func appendStart(dst []byte, s Start) []byte {
	return binary.BigEndian.AppendUint64(binary.AppendUvarint(dst, s.Number), s.Nonce)
}

func readStart(r *wire.Reader) Start {
	s := Start{Number: readCount(r), Nonce: r.Uint64()}
	r.RejectIf(s.Number == 0 && s.Nonce != 0)
	return s
}

// readCount reads a varint counter. It rejects values above MaxInt64, so that incrementing cannot overflow.
func readCount(r *wire.Reader) uint64 {
	v := r.Uvarint()
	r.RejectIf(v > math.MaxInt64)
	return v
}

// readID reads a node ID, and rejects the reserved IDs.
func readID(r *wire.Reader) kv.NodeID {
	id := kv.NodeID(r.Uint64())
	r.RejectIf(id == 0 || id == kv.Quarantine)
	return id
}
