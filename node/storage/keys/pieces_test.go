package keys

import (
	"bytes"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/starling-kv/starling/internal/base/wire/wiretest"
	"github.com/starling-kv/starling/node/storage/engine"
)

// mapEngine is a minimal engine that supports only Get.
type mapEngine map[string][]byte

func (m mapEngine) Get(key []byte) ([]byte, error) {
	if v, ok := m[string(key)]; ok {
		return bytes.Clone(v), nil
	}
	return nil, engine.ErrNotFound
}

func (m mapEngine) apply(ops ...engine.Op) {
	for _, op := range ops {
		if op.Delete {
			delete(m, string(op.Key))
		} else {
			m[string(op.Key)] = op.Value
		}
	}
}

func (mapEngine) Scan([]byte, []byte, func(_, _ []byte) error) error { return engine.ErrClosed }

func (mapEngine) ScanBack([]byte, []byte, func(_, _ []byte) error) error { return engine.ErrClosed }

func (mapEngine) Snapshot() (engine.Snapshot, error) { return nil, engine.ErrClosed }

func (mapEngine) Commit(*engine.Batch, bool) error { return engine.ErrClosed }

func (mapEngine) MaxBatch() int { return engine.MinMaxBatch }

func (mapEngine) Close() error { return nil }

func randomBytes(seed uint64, n int) []byte {
	random := rand.New(rand.NewPCG(seed, 0))
	b := make([]byte, n)
	for i := range b {
		b[i] = byte(random.Uint32())
	}
	return b
}

func TestPiecesOfAllLengths(t *testing.T) {
	for _, n := range []int{0, 1, pieceBytes - 1, pieceBytes, pieceBytes + 1, 3 * pieceBytes, 3*pieceBytes + 5} {
		e, data := mapEngine{}, randomBytes(1, n)
		e.apply(SetPieces(PartAddress(1), data)...)
		if got, err := ReadPieces(e, PartAddress(1), uint64(n)); err != nil || !bytes.Equal(got, data) {
			t.Errorf("%d bytes: read %d, %v", n, len(got), err)
		}
		if n > 0 {
			if _, err := ReadPieces(e, PartAddress(1), uint64(n)+1); err == nil {
				t.Errorf("%d bytes: reading one byte more succeeded", n)
			}
			if _, err := ReadPieces(e, PartAddress(2), uint64(n)); !errors.Is(err, engine.ErrNotFound) {
				t.Errorf("%d bytes under another id: %v, want ErrNotFound", n, err)
			}
		}
		if e.apply(DeletePieces(PartAddress(1), uint64(n))...); len(e) != 0 {
			t.Errorf("%d bytes: %d pieces are left after the deletion", n, len(e))
		}
	}
}

// viewingEngine is a mapEngine whose View stops after a number of values, as a real engine does at a damaged
// block.
type viewingEngine struct {
	mapEngine

	most int
}

func (e viewingEngine) View(prefix []byte, fn func(value []byte) bool) {
	keys := slices.DeleteFunc(slices.Sorted(maps.Keys(e.mapEngine)), func(key string) bool { return !bytes.HasPrefix([]byte(key), prefix) })
	for _, key := range keys[:min(len(keys), e.most)] {
		if !fn(e.mapEngine[key]) {
			return
		}
	}
}

func TestViewedPieces(t *testing.T) {
	data := randomBytes(1, 4*pieceBytes+5)
	read := func(e engine.Engine) ([]byte, error) { return ReadPieces(e, PartAddress(1), uint64(len(data))) }
	for _, limit := range []int{0, 2, 5} {
		e := viewingEngine{mapEngine{}, limit}
		e.apply(SetPieces(PartAddress(1), data)...)
		if got, err := read(e); err != nil || !bytes.Equal(got, data) {
			t.Errorf("View shows %d pieces: read %d bytes, %v", limit, len(got), err)
		}
		second := string(PartAddress(1).withPiece(1).Bytes())
		e.mapEngine[second][100] ^= 1
		if _, err := read(e); !errors.Is(err, engine.ErrCorrupt) {
			t.Errorf("View shows %d pieces, one is damaged: %v, want ErrCorrupt", limit, err)
		}
		delete(e.mapEngine, second)
		if _, err := read(e); !errors.Is(err, engine.ErrNotFound) {
			t.Errorf("View shows %d pieces, one is missing: %v, want ErrNotFound", limit, err)
		}
	}
}

func TestEntriesOfAllLengths(t *testing.T) {
	at := MetaAddress("fact")
	for _, n := range []int{0, 1, pieceBytes, pieceBytes + 1, 3*pieceBytes + 5} {
		e, data := mapEngine{}, randomBytes(2, n)
		parts, entry, ref := SealEntry(at.Bytes(), append(NewEnvelope(n), data...), func() uint64 { return 7 })
		e.apply(parts...)
		e.apply(entry)
		if ref.IsZero() != (n <= pieceBytes) {
			t.Errorf("%d bytes: reference %+v", n, ref)
		}
		got, gotRef, err := UnsealEntry(e, at.Bytes(), e[string(at.Bytes())])
		if err != nil || !bytes.Equal(got, data) || gotRef != ref {
			t.Errorf("%d bytes: read %d at %+v, %v", n, len(got), gotRef, err)
		}
	}
}

// A large entry whose parts come from two different writes must be detected as corrupt, even if the lengths
// match.
func TestPartsOfDifferentWrites(t *testing.T) {
	at, e := MetaAddress("fact"), mapEngine{}
	for seed := range uint64(2) {
		parts, entry, _ := SealEntry(at.Bytes(), append(NewEnvelope(0), randomBytes(seed, 2*pieceBytes)...), func() uint64 { return 7 })
		e.apply(parts[seed])
		e.apply(entry)
	}
	if _, _, err := UnsealEntry(e, at.Bytes(), e[string(at.Bytes())]); !errors.Is(err, engine.ErrCorrupt) {
		t.Errorf("parts of two writes: %v, want ErrCorrupt", err)
	}
}

func FuzzUnsealEntry(f *testing.F) {
	key := MetaAddress("fact").Bytes()
	_, complete, _ := SealEntry(MetaAddress("fact").Bytes(), append(NewEnvelope(0), "payload"...), nil)
	_, parts, _ := SealEntry(MetaAddress("fact").Bytes(), append(NewEnvelope(0), make([]byte, pieceBytes+1)...), func() uint64 { return 7 })
	f.Add(complete.Value[EnvelopeBytes:], byte(kindWhole))
	f.Add(parts.Value[EnvelopeBytes:], byte(kindParts))
	f.Fuzz(func(t *testing.T, payload []byte, k byte) {
		// Seal the input, so that it passes the checksum and reaches the decoder.
		envelope := sealAs(payloadKind(k), key, append(NewEnvelope(len(payload)), payload...))
		got, ref, err := UnsealEntry(mapEngine{}, key, envelope)
		if err == nil && ref.IsZero() && !bytes.Equal(got, payload) {
			t.Errorf("%q unsealed as %q", payload, got)
		}
		if ref, err := parseReference(payload); err == nil && !bytes.Equal(ref.appendTo(nil), payload) {
			t.Errorf("reference %q parsed as %+v", payload, ref)
		}
	})
}

func FuzzReference(f *testing.F) {
	wiretest.Fuzz(f, wiretest.Of(parseReference, func(r Reference) []byte { return r.appendTo(nil) }))
}
