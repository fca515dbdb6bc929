package keys

import (
	"encoding/binary"
	"fmt"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/node/storage/engine"
)

// Every value that the store passes to an engine is wrapped in an envelope:
//
//	format u8, kind u8, checksum u64 (xxhash64), payload
//
// The checksum also covers the storage key. So a value is rejected if it appears under the wrong key, for
// example after a bit flip in the key or a misdirected read.
const (
	envelopeFormat = 1
	// EnvelopeBytes is the size of the header that precedes the payload.
	EnvelopeBytes = 10
)

// payloadKind says how to interpret the payload of an envelope.
type payloadKind byte

const (
	kindWhole payloadKind = 0 // the payload is the data itself
	kindParts payloadKind = 1 // the data is split into parts, and the payload is a [Reference] to them
	// kindPointer means that the engine keeps the real envelope in a blob file, and the payload says where.
	// Only the engine sees this kind.
	kindPointer payloadKind = 2
	// kindCompressed means that the payload is the real envelope in compressed form. The store sees this kind
	// only if the engine could not decompress it.
	kindCompressed payloadKind = 3
)

// NewEnvelope returns an empty envelope with capacity for a payload of size bytes. Append the payload to it,
// then call [Seal].
func NewEnvelope(size int) []byte { return make([]byte, EnvelopeBytes, EnvelopeBytes+size) }

// Seal fills in the header of an envelope that holds a whole payload and will be stored under key. It returns the envelope.
func Seal(key, envelope []byte) []byte { return sealAs(kindWhole, key, envelope) }

// Unseal verifies the checksum of envelope, a value that was read from the engine under key. It returns the
// payload after the header, without copying it. For data that is stored in pieces, the payload is only the
// [Reference] to them. The error matches [engine.ErrCorrupt] or [engine.ErrFormat].
func Unseal(key, envelope []byte) ([]byte, error) {
	_, payload, err := openEnvelope(key, envelope)
	return payload, err
}

// IsWhole reports whether a sealed envelope holds the data itself, rather than a reference to parts.
func IsWhole(envelope []byte) bool { return payloadKind(envelope[1]) == kindWhole }

// SealPointer returns the envelope that an engine stores under key in place of a value that it keeps in a blob
// file. location says where the value is.
func SealPointer(key, location []byte) []byte {
	return sealAs(kindPointer, key, append(NewEnvelope(len(location)), location...))
}

// UnsealPointer returns the location in an intact envelope from [SealPointer]. It returns false for any other
// value.
func UnsealPointer(key, envelope []byte) (location []byte, ok bool) {
	return unsealKind(kindPointer, key, envelope)
}

// SealCompressed returns the envelope that an engine stores under key in place of one that it has compressed.
func SealCompressed(key, compressed []byte) []byte {
	return sealAs(kindCompressed, key, append(NewEnvelope(len(compressed)), compressed...))
}

// UnsealCompressed returns the payload of an intact envelope from [SealCompressed]. It returns false for any
// other value.
func UnsealCompressed(key, envelope []byte) (compressed []byte, ok bool) {
	return unsealKind(kindCompressed, key, envelope)
}

func unsealKind(k payloadKind, key, envelope []byte) (payload []byte, ok bool) {
	if len(envelope) < EnvelopeBytes || payloadKind(envelope[1]) != k {
		return nil, false
	}
	_, payload, err := openEnvelope(key, envelope)
	return payload, err == nil
}

// sealAs fills in the header of an envelope from [NewEnvelope] that will be stored under key.
func sealAs(k payloadKind, key, envelope []byte) []byte {
	envelope[0], envelope[1] = envelopeFormat, byte(k)
	binary.BigEndian.PutUint64(envelope[2:], envelopeChecksum(key, envelope))
	return envelope
}

// openEnvelope is like [Unseal], but also returns the kind of the payload.
func openEnvelope(key, envelope []byte) (payloadKind, []byte, error) {
	if len(envelope) < EnvelopeBytes {
		return 0, nil, fmt.Errorf("%w: envelope of %d bytes is too short", engine.ErrCorrupt, len(envelope))
	}
	if got, want := envelopeChecksum(key, envelope), binary.BigEndian.Uint64(envelope[2:]); got != want {
		return 0, nil, fmt.Errorf("%w: computed checksum %016x, stored checksum %016x", engine.ErrCorrupt, got, want)
	}
	if envelope[0] != envelopeFormat {
		return 0, nil, fmt.Errorf("%w: envelope format %d", engine.ErrFormat, envelope[0])
	}
	return payloadKind(envelope[1]), envelope[EnvelopeBytes:], nil
}

// IsSealed reports whether value is an intact envelope for key. An engine can use it to salvage entries from
// a damaged file.
func IsSealed(key, value []byte) bool {
	_, _, err := openEnvelope(key, value)
	return err == nil
}

// envelopeChecksum returns the checksum of an envelope. The hash of the key serves as the seed, so moving a
// byte between the key and the payload changes the result.
func envelopeChecksum(key, envelope []byte) uint64 {
	var d xxhash.Digest
	d.ResetWithSeed(xxhash.Sum64(key))
	_, _ = d.Write(envelope[:2])
	_, _ = d.Write(envelope[EnvelopeBytes:])
	return d.Sum64()
}
