package kv

import (
	"bytes"
	"math"
	"path/filepath"
	"slices"
	"testing"

	"github.com/starling-kv/starling/vclock"
)

// recordWithNotes returns a record that uses all fields of format version 2.
func recordWithNotes() Record {
	r := Record{NMax: 3, Mine: Mine{Actor: 3, Session: 0x99}, Notes: &Notes{
		Base: []Removed{{Dot: vclock.Dot{Actor: 1, Counter: 12}, Count: 9, Sum: Number{Whole: -40, Fraction: 0.5}}},
		Void: []Repeated{
			{Increment: Increment{vclock.Dot{Actor: 3, Counter: 299}, Number{Whole: 7}}},
			{Increment{vclock.Dot{Actor: 9, Counter: 1}, Number{}}, []vclock.Dot{{Actor: 7, Counter: 1}, {Actor: 8, Counter: 3}}},
		},
		Cut: 0x018bcfe5687b0000,
	}}
	r.Clock = vclock.Clock{{Actor: 1, Counter: 12}, {Actor: 2, Counter: 7}, {Actor: 3, Counter: 300}}
	last := total{from: 250, count: 50, sum: Number{Whole: 1000}}.toSibling()
	last.N, last.Stamp = 3, 0x018bcfe5687b0001
	receipt := Record{}.Receive(Increment{Dot: vclock.Dot{Actor: 5, Counter: 2}, Amount: Number{Whole: 1}}, Author{Mint: fixedActor(2)})
	end := newExpirySibling(1_700_000_000_123, 0x018bcfe5687b0001)
	end.N, end.Stamp = 3, 0x018bcfe5687b0002
	r.Live = []Version{
		{Dot: vclock.Dot{Actor: 2, Counter: 6}, Value: end},
		{Dot: vclock.Dot{Actor: 2, Counter: 7}, Value: receipt.Live[0].Value},
		{Dot: vclock.Dot{Actor: 3, Counter: 300}, Value: last},
	}
	return r
}

// TestGoldenNotes pins format version 2, as [TestGolden] pins version 1.
func TestGoldenNotes(t *testing.T) {
	want := readHex(t, filepath.Join("testdata", "record-v2-counted.hex"))
	if got := AppendLocal(nil, recordWithNotes()); !bytes.Equal(got, want) {
		t.Errorf("encodes to\n%x\nwant\n%x", got, want)
	}
	if got, err := DecodeLocal(want); err != nil || !sameRecord(got, recordWithNotes()) {
		t.Errorf("decodes to\n%+v, %v\nwant\n%+v", got, err, recordWithNotes())
	}
	if size, hint := len(encoded(recordWithNotes())), SizeHint(recordWithNotes()); hint < size {
		t.Errorf("the hint is %d for %d bytes", hint, size)
	}
}

// A record with only values and tombstones is encoded in format version 1, and is rejected in version 2.
func TestPlainRecordsKeepTheirFormat(t *testing.T) {
	for name, r := range goldenRecords() {
		b := encoded(r)
		if b[0] != recordVersion {
			t.Errorf("%s has format %d", name, b[0])
		}
		b[0] = recordVersionNotes
		if got, err := DecodeRecord(append(b, 0, 0, 0)); err == nil {
			t.Errorf("%s was read in format %d as %+v", name, b[0], got)
		}
	}
	b := encoded(recordWithNotes())
	b[0] = recordVersion
	if got, err := DecodeRecord(b); err == nil {
		t.Errorf("read in format 1: %+v", got)
	}
}

// TestDecodeRefusesNotes checks that the decoder rejects version 2 records that each violate one invariant.
func TestDecodeRefusesNotes(t *testing.T) {
	inlined := func(at int, change func(b []byte) []byte) func(*Record) {
		return func(r *Record) {
			s := &r.Live[at].Value
			s.Inline = change(bytes.Clone(s.Inline))
			s.Length = uint64(len(s.Inline))
		}
	}
	more := func(b []byte) []byte { return append(b, 0) }
	less := func(b []byte) []byte { return b[:len(b)-1] }
	for name, spoil := range map[string]func(*Record){
		"a byte after a total":    inlined(2, more),
		"a total cut short":       inlined(2, less),
		"a byte after a receipt":  inlined(1, more),
		"a receipt cut short":     inlined(1, less),
		"a byte after an expiry":  inlined(0, more),
		"expiry set too late":     func(r *Record) { r.Live[0].Value.Stamp = 0x018bcfe5687b0000 },
		"expiry before 1970":      func(r *Record) { r.Live[0].Value.Expires = -1 },
		"external expiry":         func(r *Record) { r.Live[0].Value.External = true },
		"external total":          func(r *Record) { r.Live[2].Value.External = true },
		"total starts too late":   func(r *Record) { r.Live[2].Value = total{from: 301}.toSibling() },
		"an unknown kind":         func(r *Record) { r.Live[2].Value.Kind = KindNameTail + 1 },
		"an actor removed twice":  func(r *Record) { r.Notes.Base = append(r.Notes.Base, r.Notes.Base[0]) },
		"a removal not covered":   func(r *Record) { r.Notes.Base[0].Dot.Counter = 13 },
		"removal without actor":   func(r *Record) { r.Notes.Base[0].Dot = vclock.Dot{} },
		"removal of NaN":          func(r *Record) { r.Notes.Base[0].Sum.Fraction = math.NaN() },
		"an infinite removal":     func(r *Record) { r.Notes.Base[0].Sum.Fraction = math.Inf(1) },
		"void twice":              func(r *Record) { r.Notes.Void[1] = r.Notes.Void[0] },
		"void out of order":       func(r *Record) { slices.Reverse(r.Notes.Void) },
		"void and removed":        func(r *Record) { r.Notes.Void[0].Dot = vclock.Dot{Actor: 1, Counter: 12} },
		"void before a total":     func(r *Record) { r.Notes.Void[0].Dot.Counter = 250 },
		"twins out of order":      func(r *Record) { slices.Reverse(r.Notes.Void[1].Twins) },
		"a twin that was seen":    func(r *Record) { r.Notes.Void[1].Twins[0] = vclock.Dot{Actor: 1, Counter: 12} },
		"a twin of a larger dot":  func(r *Record) { r.Notes.Void[1].Twins[1].Actor = 10 },
		"removed before a total":  func(r *Record) { r.Notes.Base[0].Dot = vclock.Dot{Actor: 3, Counter: 250} },
		"a fraction that is zero": nil,
		"a flag neither 0 nor 1":  nil,
	} {
		t.Run(name, func(t *testing.T) {
			r := recordWithNotes()
			b := encoded(r)
			if _, err := DecodeRecord(b); err != nil {
				t.Fatal(err)
			}
			if spoil != nil {
				spoil(&r)
				b = encoded(r)
			} else {
				at := bytes.Index(b, []byte{0x3f, 0xe0, 0, 0, 0, 0, 0, 0}) // the encoding of the fraction 0.5
				if clear(b[at : at+2]); name == "a flag neither 0 nor 1" {
					b[at-1] = 2
				}
			}
			if got, err := DecodeRecord(b); err == nil {
				t.Errorf("read as %+v with %+v", got, got.Notes)
			}
		})
	}
}
