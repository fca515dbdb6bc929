package keys

import (
	"bytes"
	"errors"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/node/storage/engine"
)

func sealed(key, payload string) []byte {
	return sealAs(kindWhole, []byte(key), append(NewEnvelope(len(payload)), payload...))
}

func TestEnvelopeRoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		key, payload := rapid.String().Draw(t, "key"), rapid.String().Draw(t, "payload")
		k, got, err := openEnvelope([]byte(key), sealed(key, payload))
		if err != nil || k != kindWhole || string(got) != payload {
			t.Fatalf("unsealed %d %q, %v, want %q", k, got, err, payload)
		}
	})
}

func TestEnvelopeNoticesEveryFlippedBit(t *testing.T) {
	envelope := sealed("key", "a payload of some length")
	for bit := range len(envelope) * 8 {
		damaged := bytes.Clone(envelope)
		damaged[bit/8] ^= 1 << (bit % 8)
		if _, _, err := openEnvelope([]byte("key"), damaged); !errors.Is(err, engine.ErrCorrupt) {
			t.Errorf("bit %d: %v, want ErrCorrupt", bit, err)
		}
	}
}

// The checksum covers the storage key, and the boundary between key and payload.
func TestEnvelopeIsBoundToItsKey(t *testing.T) {
	if _, _, err := openEnvelope([]byte("another"), sealed("key", "payload")); !errors.Is(err, engine.ErrCorrupt) {
		t.Errorf("under another key: %v, want ErrCorrupt", err)
	}
	if bytes.Equal(sealed("ab", "c")[2:EnvelopeBytes], sealed("a", "bc")[2:EnvelopeBytes]) {
		t.Error("ab + c and a + bc have the same checksum")
	}
}

func TestEnvelopeOfAnotherFormat(t *testing.T) {
	envelope := sealed("key", "payload")
	envelope[0] = envelopeFormat + 1
	sum := envelopeChecksum([]byte("key"), envelope)
	for i := range 8 {
		envelope[2+i] = byte(sum >> (56 - 8*i))
	}
	if _, _, err := openEnvelope([]byte("key"), envelope); !errors.Is(err, engine.ErrFormat) {
		t.Errorf("format %d: %v, want ErrFormat", envelope[0], err)
	}
}
