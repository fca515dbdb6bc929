package kv

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/vclock"
)

// goldenRecords returns the records whose encodings are pinned in testdata, keyed by file name.
func goldenRecords() map[string]Record {
	typical := Record{NMax: 3, Mine: Mine{Actor: 3, Session: 0x99}}
	typical.Clock = vclock.Clock{{Actor: 1, Counter: 12}, {Actor: 2, Counter: 7}, {Actor: 3, Counter: 300}}
	typical.Live = []Version{{Dot: vclock.Dot{Actor: 3, Counter: 300}, Value: Sibling{
		Kind: KindValue, N: 3, Stamp: 0x018bcfe5687b0000, WriteID: idOf(1_700_000_000_123), ContentType: "text/plain",
		Length: 5, Checksum: Checksum([]byte("hello")), Inline: []byte("hello"),
	}}}
	typical.IDs = []IssuedID{{idOf(1_700_000_000_123), []vclock.Dot{{Actor: 3, Counter: 300}}}}

	full := Record{NMax: 5, IDFloor: idOf(1)}
	full.Clock = vclock.Clock{{Actor: 0x0102030405060708, Counter: 2}, {Actor: math.MaxUint64, Counter: math.MaxUint64}}
	full.Live = []Version{
		{Dot: vclock.Dot{Actor: 0x0102030405060708, Counter: 2}, Value: Sibling{
			Kind: KindValue, N: 5, Stamp: 1, Expires: -1, WriteID: idOf(2), ContentType: "a/b",
			Meta:   []Meta{{"color", "red"}, {"size", ""}},
			Length: 1 << 20, Checksum: 0xfeed, External: true,
		}},
		{Dot: vclock.Dot{Actor: math.MaxUint64, Counter: 1}, Value: Sibling{Kind: KindTombstone, N: 1}},
	}
	full.IDs = []IssuedID{
		{idOf(2), []vclock.Dot{{Actor: 0x0102030405060708, Counter: 1}, {Actor: 0x0102030405060708, Counter: 2}}},
		{idOf(3), []vclock.Dot{{Actor: math.MaxUint64, Counter: 7}}},
	}
	return map[string]Record{"absent": {}, "typical": typical, "full": full}
}

// TestGolden pins format version 1, which is stored on disks and exchanged between nodes of different
// releases. A failure means that the format has changed. That requires a new version byte, and a decoder that
// still reads the old format.
func TestGolden(t *testing.T) {
	for name, r := range goldenRecords() {
		t.Run(name, func(t *testing.T) {
			want := readHex(t, filepath.Join("testdata", "record-v1-"+name+".hex"))
			if got := AppendLocal(nil, r); !bytes.Equal(got, want) {
				t.Errorf("encodes to\n%x\nwant\n%x", got, want)
			}
			got, err := DecodeLocal(want)
			if err != nil || !sameRecord(got, r) {
				t.Errorf("decodes to\n%+v, %v\nwant\n%+v", got, err, r)
			}
			r.Mine = Mine{}
			shared := want[len(want)-len(encoded(r)):]
			if got, err := DecodeRecord(shared); err != nil || !sameRecord(got, r) {
				t.Errorf("without Mine, decodes to\n%+v, %v\nwant\n%+v", got, err, r)
			}
		})
	}
}

// readHex decodes a file of hexadecimal digits, ignoring white space and comments that start with #.
func readHex(t *testing.T, file string) []byte {
	t.Helper()
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	var digits strings.Builder
	for line := range strings.Lines(string(text)) {
		line, _, _ = strings.Cut(line, "#")
		digits.WriteString(strings.Join(strings.Fields(line), ""))
	}
	b, err := hex.DecodeString(digits.String())
	if err != nil {
		t.Fatalf("%s: %v", file, err)
	}
	return b
}

// sameRecord compares all fields of two records, and treats empty and nil slices as equal.
func sameRecord(a, b Record) bool {
	return a.Clock.Equal(b.Clock) && a.NMax == b.NMax && a.IDFloor == b.IDFloor && a.Mine == b.Mine && equalNotes(a.Notes, b.Notes) &&
		slices.EqualFunc(a.Live, b.Live, func(v, w Version) bool { return v.Dot == w.Dot && sameSibling(v.Value, w.Value) }) &&
		slices.EqualFunc(a.IDs, b.IDs, func(i, j IssuedID) bool { return i.ID == j.ID && slices.Equal(i.Dots, j.Dots) })
}

func sameSibling(a, b Sibling) bool {
	if !bytes.Equal(a.Inline, b.Inline) || !slices.Equal(a.Meta, b.Meta) {
		return false
	}
	a.Inline, a.Meta, b.Inline, b.Meta = nil, nil, nil, nil
	return reflect.DeepEqual(a, b)
}

// records generates arbitrary valid records, including unlikely ones.
func records() *rapid.Generator[Record] {
	return rapid.Custom(func(t *rapid.T) Record {
		r := Record{NMax: rapid.Uint8().Draw(t, "n max")}
		dots := rapid.SliceOfNDistinct(anyDot(), 0, 8, rapid.ID).Draw(t, "dots")
		for i, d := range dots {
			r.Clock = r.Clock.With(d)
			if i%2 == 0 {
				r.Live = append(r.Live, Version{Dot: d, Value: siblings().Draw(t, "sibling")})
			}
		}
		slices.SortFunc(r.Live, func(a, b Version) int { return a.Dot.Compare(b.Dot) })
		if rapid.Bool().Draw(t, "has floor") {
			r.IDFloor = idOf(10)
		}
		for i, d := range dots {
			if i%3 > 0 {
				r.IDs = append(r.IDs, IssuedID{idOf(11 + i), unionDots(dots[:i%2], []vclock.Dot{d})})
			}
		}
		if rapid.Bool().Draw(t, "has a home") {
			r.Home = &Home{Number: rapid.Uint64Min(1).Draw(t, "home"), Step: rapid.Uint64Min(1).Draw(t, "step")}
			for i := range rapid.IntRange(0, 3).Draw(t, "answers") {
				r.Home.Answers = append(r.Home.Answers, Answer{idOf(11 + i), rapid.SliceOfN(rapid.Byte(), 0, 9).Draw(t, "answer")})
				r.Home.Dropped = append(r.Home.Dropped, idOf(1+i))
				some := rapid.SliceOfN(rapid.Byte(), 1, 9)
				r.Home.Due = append(r.Home.Due, Due{
					Name: "other", Item: Item{Kind: ItemHash, Name: "field"}, Record: some.Draw(t, "due"), Value: some.Draw(t, "its value"),
				})
			}
		}
		if rapid.Bool().Draw(t, "has mine") {
			r.Mine = Mine{Actor: anyDot().Draw(t, "mine").Actor, Session: rapid.Uint64().Draw(t, "session")}
		}
		return r
	})
}

func anyDot() *rapid.Generator[vclock.Dot] {
	return rapid.Custom(func(t *rapid.T) vclock.Dot {
		return vclock.Dot{Actor: vclock.Actor(rapid.Uint64Min(1).Draw(t, "actor")), Counter: rapid.Uint64Min(1).Draw(t, "counter")}
	})
}

func siblings() *rapid.Generator[Sibling] {
	return rapid.Custom(func(t *rapid.T) Sibling {
		s := Sibling{
			Kind:        rapid.SampledFrom([]Kind{KindValue, KindTombstone}).Draw(t, "kind"),
			N:           rapid.Uint8().Draw(t, "n"),
			Stamp:       HLC(rapid.Uint64().Draw(t, "stamp")),
			Expires:     rapid.Int64().Draw(t, "expires"),
			ContentType: rapid.String().Draw(t, "type"),
			Length:      rapid.Uint64().Draw(t, "length"),
			Checksum:    rapid.Uint64().Draw(t, "checksum"),
			External:    rapid.Bool().Draw(t, "external"),
		}
		if rapid.Bool().Draw(t, "has id") {
			s.WriteID = writeIDs(1000).Draw(t, "id")
		}
		for name, v := range rapid.MapOfN(rapid.String(), rapid.String(), 0, 4).Draw(t, "meta") {
			s.Meta = append(s.Meta, Meta{name, v})
		}
		slices.SortFunc(s.Meta, CompareMeta)
		if !s.External {
			s.Inline = rapid.SliceOfN(rapid.Byte(), 0, 32).Draw(t, "inline")
			s.Length = uint64(len(s.Inline))
		}
		return s
	})
}

func TestCodecRoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		r := records().Draw(t, "record")
		local := AppendLocal(nil, r)
		if got, err := DecodeLocal(local); err != nil || !sameRecord(got, r) {
			t.Fatalf("%+v\ncame back as\n%+v, %v", r, got, err)
		}
		r.Mine = Mine{}
		shared := AppendRecord([]byte("before"), r)[len("before"):]
		if got := Canonical(local); !bytes.Equal(got, shared) {
			t.Fatalf("the canonical part of %x is %x, want %x", local, got, shared)
		}
		if got, err := DecodeRecord(shared); err != nil || !sameRecord(got, r) {
			t.Fatalf("%+v\ncame back as\n%+v, %v", r, got, err)
		}
		outline := Record{NMax: r.NMax}
		outline.Clock = r.Clock
		if got, err := DecodeOutline(shared); err != nil || !sameRecord(got, outline) {
			t.Fatalf("the outline of %+v\nis\n%+v, %v", r, got, err)
		}
		cut := rapid.IntRange(0, len(shared)-1).Draw(t, "cut")
		if got, err := DecodeRecord(shared[:cut]); err == nil {
			t.Fatalf("cut to %d of %d bytes it was read as\n%+v", cut, len(shared), got)
		}
	})
}

func TestCanonicalOfTruncatedInput(t *testing.T) {
	for _, b := range [][]byte{nil, {0}, {1}, append([]byte{1}, make([]byte, 15)...)} {
		if got := Canonical(b); len(got) != 0 {
			t.Errorf("%x has the canonical part %x, want none", b, got)
		}
	}
}

func TestDecodeRefusesTruncated(t *testing.T) {
	for name, r := range goldenRecords() {
		shared, local := encoded(r), AppendLocal(nil, r)
		for i := range shared {
			if got, err := DecodeRecord(shared[:i]); err == nil {
				t.Errorf("%s cut to %d of %d bytes was read as\n%+v", name, i, len(shared), got)
			}
		}
		for i := range local {
			if got, err := DecodeLocal(local[:i]); err == nil {
				t.Errorf("%s with Mine, cut to %d of %d bytes was read as\n%+v", name, i, len(local), got)
			}
		}
	}
}

// TestDecodeRefuses checks that the decoder rejects records that each violate one invariant.
func TestDecodeRefuses(t *testing.T) {
	dot := func(a vclock.Actor, n uint64) vclock.Dot { return vclock.Dot{Actor: a, Counter: n} }
	for name, spoil := range map[string]func(*Record){
		"live dot not covered":   func(r *Record) { r.Live[0].Dot.Counter++ },
		"live dot zero":          func(r *Record) { r.Live[0].Dot = vclock.Dot{} },
		"live dots not in order": func(r *Record) { r.Live = append(r.Live, Version{Dot: dot(1, 1), Value: r.Live[0].Value}) },
		"live dot twice":         func(r *Record) { r.Live = append(r.Live, r.Live[0]) },
		"no kind":                func(r *Record) { r.Live[0].Value.Kind = 0 },
		"unknown kind":           func(r *Record) { r.Live[0].Value.Kind = 3 },
		"inline value over the limit": func(r *Record) {
			r.Live[0].Value.Inline = make([]byte, InlineLimit+1)
			r.Live[0].Value.Length = InlineLimit + 1
		},
		"meta not in order":           func(r *Record) { r.Live[0].Value.Meta = []Meta{{"b", ""}, {"a", ""}} },
		"meta name twice":             func(r *Record) { r.Live[0].Value.Meta = []Meta{{"a", "1"}, {"a", "2"}} },
		"content type over the limit": func(r *Record) { r.Live[0].Value.ContentType = strings.Repeat("x", maxFieldBytes+1) },
		"more metadata than fields allowed": func(r *Record) {
			for n := range maxMetaFields + 1 {
				r.Live[0].Value.Meta = append(r.Live[0].Value.Meta, Meta{Name: string(rune(n + 1))})
			}
		},
		"id without dots": func(r *Record) {
			// The first id is the invalid one. The second only pads the encoding, so that the decoder's
			// length check does not reject the record first.
			r.IDs = []IssuedID{{idOf(1), nil}, {idOf(2), []vclock.Dot{dot(1, 1), dot(2, 1)}}}
		},
		"id with dots not in order": func(r *Record) { r.IDs[0].Dots = []vclock.Dot{dot(2, 1), dot(1, 1)} },
		"id with one dot twice":     func(r *Record) { r.IDs[0].Dots = []vclock.Dot{dot(2, 1), dot(2, 1)} },
		"id with a dot not covered": func(r *Record) { r.IDs[0].Dots = []vclock.Dot{dot(9, 1)} },
		"ids not in order":          func(r *Record) { r.IDs = append(r.IDs, IssuedID{idOf(1), []vclock.Dot{dot(1, 1)}}) },
		"id twice":                  func(r *Record) { r.IDs = append(r.IDs, r.IDs[0]) },
		"id zero":                   func(r *Record) { r.IDs[0].ID = WriteID{} },
		"id at the floor":           func(r *Record) { r.IDFloor = r.IDs[0].ID },
		"id below the floor":        func(r *Record) { r.IDFloor[0] = 0xff },
		"more ids than are kept": func(r *Record) {
			r.IDs = nil
			for n := range MaxIDs + 1 {
				r.IDs = append(r.IDs, IssuedID{idOf(n + 1), []vclock.Dot{dot(1, 1)}})
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := goldenRecords()["typical"]
			if _, err := DecodeRecord(encoded(r)); err != nil {
				t.Fatal(err)
			}
			spoil(&r)
			if got, err := DecodeRecord(encoded(r)); err == nil {
				t.Errorf("read as %+v", got)
			}
		})
	}
}

// TestDecodeLimits checks that the decoder accepts each field at its maximum size, and rejects anything
// larger.
func TestDecodeLimits(t *testing.T) {
	one := func(s Sibling) Record {
		return put(Record{}, s, nil, 1)
	}
	for _, tt := range []struct {
		name string
		most int
		of   func(n int) Record
	}{
		{"siblings", 1 << 16, func(n int) Record { return smallestRecord(n, 0) }},
		{"write ids", 128, func(n int) Record { return smallestRecord(0, n) }},
		{"attempts at a write", 1 << 10, func(n int) Record {
			r := smallestRecord(n, 0)
			r.IDs = []IssuedID{{ID: idOf(1)}}
			for _, v := range r.Live {
				r.IDs[0].Dots = append(r.IDs[0].Dots, v.Dot)
			}
			return r
		}},
		{"fields of metadata", 1 << 10, func(n int) Record {
			s := Sibling{Kind: KindTombstone}
			for i := range n {
				s.Meta = append(s.Meta, Meta{Name: fmt.Sprintf("%04d", i)})
			}
			return one(s)
		}},
		{"bytes of a content type", 64 << 10, func(n int) Record {
			return one(Sibling{Kind: KindValue, ContentType: strings.Repeat("x", n)})
		}},
		{"inline bytes", 4 << 10, func(n int) Record { return one(value(strings.Repeat("x", n), WriteID{})) }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			if _, err := DecodeRecord(encoded(tt.of(tt.most))); err != nil {
				t.Errorf("%d: %v", tt.most, err)
			}
			if _, err := DecodeRecord(encoded(tt.of(tt.most + 1))); !errors.Is(err, wire.ErrTooLarge) {
				t.Errorf("%d: %v, want %v", tt.most+1, err, wire.ErrTooLarge)
			}
		})
	}
}

// smallestRecord returns a record with the given numbers of siblings and write ids, each with the shortest
// possible encoding.
func smallestRecord(siblings, ids int) Record {
	r := Record{}
	for n := range max(siblings, ids) {
		d := vclock.Dot{Actor: 1, Counter: uint64(n + 1)}
		r.Clock = vclock.Clock{d}
		if n < siblings {
			r.Live = append(r.Live, Version{Dot: d, Value: Sibling{Kind: KindTombstone}})
		}
		if n < ids {
			r.IDs = append(r.IDs, IssuedID{idOf(n + 1), []vclock.Dot{d}})
		}
	}
	return r
}

// The decoder rejects a count only if the remaining input is too short for that many elements of minimal
// size.
func TestDecodeAcceptsMinimalElements(t *testing.T) {
	for name, r := range map[string]Record{"siblings": smallestRecord(100, 0), "ids": smallestRecord(0, 100)} {
		if got, err := DecodeRecord(encoded(r)); err != nil || !sameRecord(got, r) {
			t.Errorf("%s: came back as\n%+v, %v", name, got, err)
		}
	}
}

// TestDecodeRefusesBytes corrupts one byte at a time in a valid encoded record, and checks the decoder's
// error.
func TestDecodeRefusesBytes(t *testing.T) {
	typical := AppendLocal(nil, goldenRecords()["typical"])
	const local = 1 + 8 + 8 // size in bytes of the replica-local prefix of a stored record
	for _, tt := range []struct {
		name string
		at   int
		to   byte
		want string
	}{
		{"invalid Mine flags", 0, 4, "out of range"},
		{"another version", local, 4, "record format 4 is not known"},
		{"no version", local, 0, "record format 0 is not known"},
		{"unknown flag", local + 2 + 1 + 3*8 + 4 + 1 + 8 + 2 + 1, siblingHasID | siblingHasType | 1<<4, "out of range"},
		{"invalid floor flag", len(typical) - 1, 2, "out of range"},
		{"floor announced and missing", len(typical) - 1, 1, "truncated"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			b := bytes.Clone(typical)
			b[tt.at] = tt.to
			if got, err := DecodeLocal(b); err == nil || !strings.Contains(err.Error(), tt.want) {
				t.Errorf("%+v, %v, want %q", got, err, tt.want)
			}
		})
	}
	mineless := bytes.Clone(typical)
	clear(mineless[1:9])
	if got, err := DecodeLocal(mineless); err == nil {
		t.Errorf("Mine without an actor was read as %+v", got)
	}
	floor := slices.Concat(typical[:len(typical)-1], []byte{1}, make([]byte, len(WriteID{})))
	if got, err := DecodeLocal(floor); err == nil {
		t.Errorf("a floor of zero was read as %+v", got)
	}
	if got, err := DecodeLocal(append(bytes.Clone(typical), 0)); err == nil {
		t.Errorf("input with a trailing byte was read as %+v", got)
	}
}

// A truncated input that announces the largest allowed count must not cause a large allocation.
func TestDecodeCannotBeMadeToAllocate(t *testing.T) {
	for name, b := range map[string][]byte{
		"clock":    {recordVersion, 3, 0xff, 0xff, 0x03},
		"siblings": {recordVersion, 3, 0, 0xff, 0xff, 0x03},
		"ids":      {recordVersion, 3, 0, 0, MaxIDs & 0x7f, 1},
	} {
		if _, err := DecodeRecord(b); err == nil {
			t.Errorf("%s: accepted", name)
		}
		checkAllocation(t, len(b), func() { _, _ = DecodeRecord(b) })
	}
}

// FuzzDecodeRecord checks that every accepted input is the canonical encoding of its record, and that
// decoding allocates only a small multiple of the input size.
func FuzzDecodeRecord(f *testing.F) {
	for _, r := range goldenRecords() {
		b := encoded(r)
		f.Add(b)
		f.Add(b[:len(b)/2])
	}
	f.Add(encoded(recordWithNotes()))
	f.Fuzz(func(t *testing.T, b []byte) {
		checkAllocation(t, len(b), func() { _, _ = DecodeRecord(b) })
		r, err := DecodeRecord(b)
		if err != nil {
			return
		}
		if again := AppendRecord(nil, r); !bytes.Equal(again, b) {
			t.Fatalf("%x was read as\n%+v\nwhich is %x", b, r, again)
		}
		if !r.Merge(Record{}).Covers(r) {
			t.Fatalf("%+v\ndoes not cover itself", r)
		}
	})
}

func FuzzDecodeLocal(f *testing.F) {
	for _, r := range goldenRecords() {
		f.Add(AppendLocal(nil, r))
	}
	f.Add(AppendLocal(nil, recordWithNotes()))
	f.Fuzz(func(t *testing.T, b []byte) {
		r, err := DecodeLocal(b)
		if err != nil {
			return
		}
		if again := AppendLocal(nil, r); !bytes.Equal(again, b) {
			t.Fatalf("%x was read as\n%+v\nwhich is %x", b, r, again)
		}
		r.Put(Sibling{Kind: KindValue}, r.Clock, r.Mine.Session, fixedActor(1), time.Time{})
		r.Visible(time.Time{})
		_, _, _ = r.Add(Number{Whole: 1}, Author{Session: r.Mine.Session, Mint: fixedActor(1)})
	})
}

// checkAllocation fails the test if decode allocates more than a small multiple of the input size. Metadata
// is the most expensive field: 3 bytes of input decode to 32.
func checkAllocation(t *testing.T, size int, decode func()) {
	t.Helper()
	limit := uint64(32*size + 4096)
	var before, after runtime.MemStats
	for range 3 { // retry, because other goroutines may allocate at the same time
		runtime.ReadMemStats(&before)
		decode()
		runtime.ReadMemStats(&after)
		if after.TotalAlloc-before.TotalAlloc <= limit {
			return
		}
	}
	t.Errorf("decoding %d bytes allocated %d", size, after.TotalAlloc-before.TotalAlloc)
}

// The size hint for a typical record is large enough for a single allocation, and wastes little.
func TestSizeHint(t *testing.T) {
	r := Record{NMax: 3, IDFloor: idOf(1)}
	for i := range uint64(4) {
		d := vclock.Dot{Actor: vclock.Actor(i + 1), Counter: 5000}
		r.Clock = r.Clock.With(d)
		r.Live = append(r.Live, Version{Dot: d, Value: Sibling{
			N: 3, WriteID: idOf(int(i) + 2), ContentType: "text/plain", Inline: make([]byte, 100), Length: 100, Meta: []Meta{{"name", "value"}},
		}})
		r.IDs = append(r.IDs, IssuedID{idOf(int(i) + 2), []vclock.Dot{d}})
		size := len(AppendRecord(nil, r))
		if hint := SizeHint(r); hint < size || hint > size+size/4 {
			t.Errorf("%d siblings: the hint is %d for %d bytes", i+1, hint, size)
		}
	}
}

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
