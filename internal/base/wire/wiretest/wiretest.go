// Package wiretest fuzzes the decoders of Starling's binary formats.
package wiretest

import (
	"bytes"
	"testing"
)

// Codec is a decoder under test, together with seed inputs for the fuzzer.
type Codec struct {
	seeds [][]byte
	check func(t *testing.T, b []byte) error
}

// Of pairs a decoder with its encoder for fuzzing. Every value that decodes must encode and decode again to
// the same value, so that nodes can forward it. The encoding need not equal the input, because a decoder may
// skip fields that later releases add.
func Of[M any](decode func([]byte) (M, error), encode func(M) []byte, samples ...M) Codec {
	c := Codec{check: func(t *testing.T, b []byte) error {
		t.Helper()
		m, err := decode(b)
		if err != nil {
			return err
		}
		first := encode(m)
		again, err := decode(first)
		if err != nil {
			t.Fatalf("%T: %x is accepted, but its encoding %x is refused: %v", m, b, first, err)
		}
		if second := encode(again); !bytes.Equal(first, second) {
			t.Fatalf("%T: %x is encoded as %x, and the next time as %x", m, b, first, second)
		}
		return nil
	}}
	for _, m := range samples {
		c.seeds = append(c.seeds, encode(m))
	}
	return c
}

// Message returns the codec for a message type that has an Append method.
func Message[M interface{ Append(dst []byte) []byte }](decode func([]byte) (M, error), samples ...M) Codec {
	return Of(decode, func(m M) []byte { return m.Append(nil) }, samples...)
}

// Decoder returns a codec without an encoder. It checks only that decode does not panic.
func Decoder[M any](decode func([]byte) (M, error), seeds ...[]byte) Codec {
	return Codec{seeds: seeds, check: func(_ *testing.T, b []byte) error {
		_, err := decode(b)
		return err
	}}
}

// Fuzz fuzzes the codecs. It gives every input to every codec, so that a saved corpus entry still tests the
// same decoder after more codecs are added.
func Fuzz(f *testing.F, codecs ...Codec) {
	f.Helper()
	bySeed := make(map[string][]Codec)
	for _, c := range codecs {
		for _, seed := range c.seeds {
			f.Add(seed)
			bySeed[string(seed)] = append(bySeed[string(seed)], c)
		}
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		for _, c := range bySeed[string(b)] {
			if err := c.check(t, b); err != nil {
				t.Fatalf("the decoder rejects the seed %x, so the fuzzer cannot build on it: %v", b, err)
			}
		}
		for _, c := range codecs {
			_ = c.check(t, b)
		}
	})
}
