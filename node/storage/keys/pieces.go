package keys

import (
	"encoding/binary"
	"fmt"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/node/storage/engine"
)

// Data that is too large for one key-value pair in the engine is split into pieces of pieceBytes. The last
// piece may be shorter. There are two cases. A large client value is split into pieces keyed by its dot (the
// id of the write). A large record or metadata value is split into pieces keyed by a random id, and these
// pieces are called parts.
//
// Pieces are immutable. They are written no later than the reference to them, and deleted by the commit that
// drops the reference. So if a reader finds a piece missing, a writer has replaced the data in the meantime.
const (
	pieceBytes = 256 << 10
	// MinLargePieceBytes is the size from which a piece may be kept in a blob file. A blob wastes half a disk
	// block on average and needs a sync of its own, which does not pay for smaller pieces.
	MinLargePieceBytes = 16 << 10
	// MaxPieces is the largest number of pieces per value, because a piece number has 16 bits.
	MaxPieces = 1 << 16
)

// PieceCount returns the number of pieces needed for length bytes.
func PieceCount(length uint64) uint64 { return (length + pieceBytes - 1) / pieceBytes }

// SetPieces returns the operations that split data into pieces and store them. The argument first is the
// address of the first piece.
func SetPieces(first Address, data []byte) []engine.Op {
	ops := make([]engine.Op, 0, PieceCount(uint64(len(data))))
	for i := 0; len(data) > 0; i++ {
		n := min(len(data), pieceBytes)
		key := first.withPiece(i).Bytes()
		large := n >= MinLargePieceBytes
		ops = append(ops, engine.Op{Key: key, Value: Seal(key, append(NewEnvelope(n), data[:n]...)), Large: large, Compressible: !large})
		data = data[n:]
	}
	return ops
}

// DeletePieces returns the operations that delete the pieces that [SetPieces] wrote for length bytes.
func DeletePieces(first Address, length uint64) []engine.Op {
	ops := make([]engine.Op, 0, PieceCount(length))
	for i := range int(PieceCount(length)) {
		large := length-uint64(i)*pieceBytes >= MinLargePieceBytes
		ops = append(ops, engine.Op{Key: first.withPiece(i).Bytes(), Delete: true, Large: large})
	}
	return ops
}

// ReadPieces reads length bytes that [SetPieces] stored, given the address of the first piece. It returns
// [engine.ErrNotFound] if a piece is missing.
func ReadPieces(e engine.Getter, first Address, length uint64) ([]byte, error) {
	count := PieceCount(length)
	if count > MaxPieces {
		return nil, fmt.Errorf("%w: invalid length of %d bytes", engine.ErrCorrupt, length)
	}
	var data []byte
	if count != 1 { // a single piece is returned without a copy
		data = make([]byte, 0, min(length, 16<<20))
	}
	if viewer, ok := e.(engine.Viewer); ok && count >= minViewedPieces {
		data = viewPieces(viewer, first, length, data)
	}
	for i := int(PieceCount(uint64(len(data)))); i < int(count); i++ {
		want := min(length-uint64(len(data)), pieceBytes)
		piece, err := readPiece(e, first.withPiece(i).Bytes())
		if err != nil {
			return nil, fmt.Errorf("piece %d: %w", i, err)
		}
		if uint64(len(piece)) != want {
			return nil, fmt.Errorf("%w: piece %d has %d bytes instead of %d", engine.ErrCorrupt, i, len(piece), want)
		}
		if count == 1 {
			return piece, nil
		}
		data = append(data, piece...)
	}
	return data, nil
}

// minViewedPieces is the smallest number of pieces for which a large value is read with [engine.Viewer]
// instead of Get. With fewer pieces, the Viewer's buffers would cost as much memory as they save.
const minViewedPieces = 3

// viewPieces appends the pieces of a large value to data, which must be empty. It stops at the first piece
// that is missing or damaged. It avoids badger's Get, which copies each piece three times; with Get, a few
// large reads could exceed the node's memory budget for responses.
func viewPieces(e engine.Viewer, first Address, length uint64, data []byte) []byte {
	prefix := first.withPiece(0).Bytes()
	prefix = prefix[:len(prefix)-2] // strip the piece number
	e.View(prefix, func(envelope []byte) bool {
		// Verify the piece against the key of the piece expected next. The checksum includes the key, so a
		// missing piece causes a mismatch.
		_, piece, err := openEnvelope(first.withPiece(len(data)/pieceBytes).Bytes(), envelope)
		if err != nil || uint64(len(piece)) != min(length-uint64(len(data)), pieceBytes) {
			return false
		}
		data = append(data, piece...)
		return uint64(len(data)) < length
	})
	return data
}

func readPiece(e engine.Getter, key []byte) ([]byte, error) {
	envelope, err := e.Get(key)
	if err != nil {
		return nil, err
	}
	_, piece, err := openEnvelope(key, envelope)
	return piece, err
}

// Reference locates the parts of a record or metadata value that is too large for one entry. The zero value
// means that the entry has no parts.
type Reference struct {
	ID       uint64 // random id, drawn for each write so that parts are never overwritten
	Length   uint64
	Checksum uint64 // xxhash64 of the complete data
}

// IsZero reports whether r refers to no parts.
func (r Reference) IsZero() bool { return r == Reference{} }

func (r Reference) appendTo(dst []byte) []byte {
	dst = binary.BigEndian.AppendUint64(dst, r.ID)
	dst = binary.AppendUvarint(dst, r.Length)
	return binary.BigEndian.AppendUint64(dst, r.Checksum)
}

func parseReference(b []byte) (Reference, error) {
	r := wire.NewReader(b)
	ref := Reference{ID: r.Uint64(), Length: r.Uvarint(), Checksum: r.Uint64()}
	if err := r.Close(); err != nil {
		return Reference{}, fmt.Errorf("%w: reference to parts: %w", engine.ErrCorrupt, err)
	}
	return ref, nil
}

// SealEntry returns the engine operations that store a payload under key, with a checksum. envelope is a
// buffer from [NewEnvelope] with the payload appended.
//
// A small payload needs only one operation, entry. A large payload is split: the operations in parts store
// the pieces, and entry stores only ref, which locates them. SealEntry calls id to get a unique id for the
// pieces.
func SealEntry(key, envelope []byte, id func() uint64) (parts []engine.Op, entry engine.Op, ref Reference) {
	payload := envelope[EnvelopeBytes:]
	if len(payload) <= pieceBytes {
		return nil, engine.Op{Key: key, Value: Seal(key, envelope)}, Reference{}
	}
	ref = Reference{ID: id(), Length: uint64(len(payload)), Checksum: xxhash.Sum64(payload)}
	return SetPieces(PartAddress(ref.ID), payload), engine.Op{Key: key, Value: sealAs(kindParts, key, ref.appendTo(NewEnvelope(32)))}, ref
}

// UnsealEntry returns the payload of the entry found under key, and reads its parts from e if it has any. It
// returns [engine.ErrNotFound] if a part is missing.
func UnsealEntry(e engine.Getter, key, envelope []byte) ([]byte, Reference, error) {
	k, payload, err := openEnvelope(key, envelope)
	switch {
	case err != nil:
		return nil, Reference{}, err
	case k == kindWhole:
		return payload, Reference{}, nil
	case k == kindCompressed:
		return nil, Reference{}, fmt.Errorf("%w: the entry's compression dictionary is lost", engine.ErrCorrupt)
	case k != kindParts:
		return nil, Reference{}, fmt.Errorf("%w: unknown payload kind %d", engine.ErrFormat, k)
	}
	ref, err := parseReference(payload)
	if err != nil {
		return nil, Reference{}, err
	}
	complete, err := ReadPieces(e, PartAddress(ref.ID), ref.Length)
	if err != nil {
		return nil, Reference{}, err
	}
	if xxhash.Sum64(complete) != ref.Checksum {
		return nil, Reference{}, fmt.Errorf("%w: checksum mismatch in the reassembled parts", engine.ErrCorrupt)
	}
	return complete, ref, nil
}
