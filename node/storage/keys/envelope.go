package keys

import (
	"encoding/binary"
	"fmt"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/node/storage/engine"
)

// Every value that the store gives to an engine is sealed in an envelope:
//
//	format u8, kind u8, checksum u64 (xxhash64), payload
//
// The checksum covers the storage key too, so that a value that turns up under
// another key, by a flipped bit in a key or a misdirected read, is refused.
const (
	envelopeFormat = 1
	EnvelopeBytes  = 10
)

// payloadKind says what a payload is.
type payloadKind byte

const (
	kindWhole payloadKind = 0 // the thing itself
	kindParts payloadKind = 1 // a reference to its parts, see parts.go
)

// NewEnvelope returns room for an envelope with a payload of about size bytes,
// to be appended to and then closed with [sealAs].
func NewEnvelope(size int) []byte { return make([]byte, EnvelopeBytes, EnvelopeBytes+size) }

// Seal fills in the header of an envelope that holds a whole payload and will be stored under key. It returns the envelope.
func Seal(key, envelope []byte) []byte { return sealAs(kindWhole, key, envelope) }

// Unseal verifies an envelope that was found under key and returns its payload, which shares the envelope's memory.
// It does not follow a reference to parts. The error matches [engine.ErrCorrupt] or [engine.ErrFormat].
func Unseal(key, envelope []byte) ([]byte, error) {
	_, payload, err := openEnvelope(key, envelope)
	return payload, err
}

// IsWhole reports whether a sealed envelope holds the data itself, rather than a reference to parts.
func IsWhole(envelope []byte) bool { return payloadKind(envelope[1]) == kindWhole }

// sealAs closes an envelope from [NewEnvelope] that is to be stored under key.
func sealAs(k payloadKind, key, envelope []byte) []byte {
	envelope[0], envelope[1] = envelopeFormat, byte(k)
	binary.BigEndian.PutUint64(envelope[2:], envelopeChecksum(key, envelope))
	return envelope
}

// openEnvelope returns the payload of an envelope that was found under key, whose
// storage it shares. Errors are [ErrCorrupt] or [ErrFormat].
func openEnvelope(key, envelope []byte) (payloadKind, []byte, error) {
	if len(envelope) < EnvelopeBytes {
		return 0, nil, fmt.Errorf("%w: envelope of %d bytes", engine.ErrCorrupt, len(envelope))
	}
	if got, want := envelopeChecksum(key, envelope), binary.BigEndian.Uint64(envelope[2:]); got != want {
		return 0, nil, fmt.Errorf("%w: checksum %016x where %016x is stored", engine.ErrCorrupt, got, want)
	}
	if envelope[0] != envelopeFormat {
		return 0, nil, fmt.Errorf("%w: envelope format %d", engine.ErrFormat, envelope[0])
	}
	return payloadKind(envelope[1]), envelope[EnvelopeBytes:], nil
}

// Sealed reports whether value, found under key, is what the store gave to an
// engine. An engine may ask it about files that are damaged.
func Sealed(key, value []byte) bool {
	_, _, err := openEnvelope(key, value)
	return err == nil
}

// envelopeChecksum hashes the key first and uses that as the seed, so that no byte
// can move between key, format, kind and payload unnoticed.
func envelopeChecksum(key, envelope []byte) uint64 {
	var d xxhash.Digest
	d.ResetWithSeed(xxhash.Sum64(key))
	_, _ = d.Write(envelope[:2])
	_, _ = d.Write(envelope[EnvelopeBytes:])
	return d.Sum64()
}
