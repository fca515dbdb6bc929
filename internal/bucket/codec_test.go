package bucket

import (
	"encoding/hex"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/base/wire/wiretest"
	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/kv"
)

// golden pins the encoding of version 1, which nodes of other releases must be able to read.
const golden = "010105636172747356" + // one bucket, "carts", with an entry of 86 bytes
	"02" + "018bcfe5687b0000" + "0000000000000007" + "00" + "01" + // fields Generation, First, Created and Switched
	"0000000000000005" + "02" + "03" + "0000000000000006" + "05" + "0000000000000007" + // fields MigratedAt and Uses (n=3 and n=5)
	"01" + "0000000000000007" + // field Migrated: node 7
	"018bcfe5687b0001" + "0000000000000008" + "00" + // fields Last and Deleted
	"05" + "00" + "0132" + "80c0e285e368" + "808040" + "0a" // n, r, w, TTL, max value, max siblings

func exampleTable() Table {
	return newTable(map[string]Entry{"carts": {
		Generation: 2, First: Stamp{0x018bcfe5687b0000, 7}, Switched: true, Last: Stamp{0x018bcfe5687b0001, 8},
		Properties: Properties{N: 5, W: "2", TTL: time.Hour, MaxValue: 1 << 20, MaxSiblings: 10},
		MigratedAt: 5, Uses: []Use{{3, 6}, {5, 7}}, Factors: FactorsOf(3) | FactorsOf(5), Migrated: []kv.NodeID{7},
	}})
}

// The mark of a switch to homes must look like a use of n=0, which release 0.8 reads and merges.
func TestLeaderlessUntilIsEncodedAsAUse(t *testing.T) {
	marked := exampleTable().EnableHomes("carts").MarkLeaderless("carts", true)
	e, _ := marked.Get("carts")
	asUse := e
	asUse.LeaderlessUntil, asUse.Uses = 0, append([]Use{{0, e.Last.At}}, e.Uses...)
	if newTable(map[string]Entry{"carts": asUse}).Digest() != marked.Digest() {
		t.Errorf("encodes to %x", marked.Append(nil))
	}
	decoded, err := Decode(marked.Append(nil))
	if got, _ := decoded.Get("carts"); err != nil || got.LeaderlessUntil != e.Last.At || len(got.Uses) != len(e.Uses) {
		t.Errorf("decodes to %+v, %v", got, err)
	}
}

func TestGolden(t *testing.T) {
	if got := hex.EncodeToString(exampleTable().Append(nil)); got != golden {
		t.Errorf("encodes to\n%s\nwant\n%s", got, golden)
	}
	b, err := hex.DecodeString(golden)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := Decode(b); err != nil || got.Digest() != exampleTable().Digest() {
		t.Errorf("decodes to %+v, %v", got, err)
	}
}

// A bucket property that a later release added must survive decoding and merging. It is dropped only when a
// node of this release changes the bucket's properties.
func TestUnknownFieldsArePreserved(t *testing.T) {
	e, _ := exampleTable().Get("carts")
	e.unknownFields = "new"
	younger := newTable(map[string]Entry{"carts": e})
	got, err := Decode(younger.Append(nil))
	if err != nil || got.Digest() != younger.Digest() {
		t.Fatalf("%+v, %v", got, err)
	}
	if merged := exampleTable().Merge(got); merged.Digest() != younger.Digest() {
		t.Errorf("merging loses the field: %+v", merged)
	}
	changed, err := got.Put("carts", Change{KeepPolicy: true}, 1, begin)
	if now, _ := changed.Get("carts"); err != nil || now.unknownFields != "" {
		t.Errorf("%+v, %v", now, err)
	}
}

// A quota only extends an entry of release 0.5, which preserves such bytes in every version of the table.
func TestQuotaExtendsEntry(t *testing.T) {
	for _, version := range []byte{tableVersion, extendedVersion} {
		e, _ := exampleTable().Get("carts")
		e.HasHomes = true
		old := e.append(nil, version)
		e.Quota = 300
		encoded := e.append(nil, version)
		if got, err := readEntry(encoded, version); err != nil || got.Quota != 300 || string(encoded) != string(old)+"\xac\x02" {
			t.Errorf("version %d: %x decodes to %+v, %v", version, encoded, got, err)
		}
	}
}

func TestDecodeRefusesDamage(t *testing.T) {
	whole := exampleTable().Append(nil)
	for name, b := range map[string][]byte{
		"another version": append([]byte{2}, whole[1:]...),
		"truncated":       whole[:len(whole)-1],
		"trailing byte":   append(append([]byte{}, whole...), 0),
		"n=17":            []byte(strings.Replace(string(whole), "\x00\x05\x00\x012", "\x00\x11\x00\x012", 1)),
		"duplicate name":  append([]byte{1, 2}, append(whole[2:], whole[2:]...)...),
	} {
		if got, err := Decode(b); err == nil {
			t.Errorf("%s: read as %+v", name, got)
		}
	}
	if got, err := Decode(nil); err != nil || got.Digest() != 0 {
		t.Errorf("empty input: %+v, %v", got, err)
	}
}

// Release 0.3 reads only version 1 of the encoding. Every table must use that version, unless it has a bucket
// with [kv.GroupSlot], which release 0.3 does not support.
func TestVersionOfTable(t *testing.T) {
	for name, want := range map[string]byte{"plain": 1, "q~tag": 1, "q~one": 1, "q~slot": 2} {
		table, err := Table{}.Put(name, Change{Policy: LWW, DefaultN: 3}, 1, time.Unix(1, 0))
		if err != nil {
			t.Fatal(err)
		}
		b := table.Append(nil)
		if got, err := Decode(b); err != nil || b[0] != want || got.Digest() != table.Digest() {
			t.Errorf("%s: version %d, want %d; %v", name, b[0], want, err)
		}
	}
}

// writtenBy04 is a table that release 0.4 encoded. It has the linearizable bucket "q~slot", with a TTL of an hour.
const writtenBy04 = "020106717e736c6f744301018bcfe568000000000000000000000700000000000000000000010301" +
	"8bcfe56800000000018bcfe56800000000000000000000070000000080c0e285e368000001"

// Each property that release 0.4 lacks must make the table unreadable for that release, but only while it is set.
func TestExtendedProperties(t *testing.T) {
	stored, err := hex.DecodeString(writtenBy04)
	if err != nil {
		t.Fatal(err)
	}
	old, err := Decode(stored)
	if e, _ := old.Get("q~slot"); err != nil || !e.HasHomes || e.Properties != (Properties{TTL: time.Hour}) {
		t.Fatalf("decodes to %+v, %v", e, err)
	}
	if got := hex.EncodeToString(old.Append(nil)); got != writtenBy04 {
		t.Errorf("encodes to %s", got)
	}
	for ending, p := range map[string]Properties{
		"00010000": {ReplicasOnly: true}, "00008094ebdc0300": {ReapAfter: time.Second}, "000000027a31": {HomeZone: "z1"},
	} {
		n := &testNode{Table: old, t: t, id: 1}
		n.put(Change{Properties: p})
		b := n.Append(nil)
		got, err := Decode(b)
		e, _ := got.Get("b")
		if err != nil || b[0] != 3 || e.Properties != p || !strings.HasSuffix(hex.EncodeToString(e.append(nil, 3)), ending) {
			t.Errorf("%+v encodes to %x, and decodes to %+v, %v", p, b, e, err)
		}
		if n.put(Change{}); n.version() != 2 {
			t.Errorf("version %d after %+v was cleared", n.version(), p)
		}
	}
}

func FuzzTable(f *testing.F) {
	b, err := hex.DecodeString(golden)
	if err != nil {
		f.Fatal(err)
	}
	known, err := Decode(b)
	if err != nil {
		f.Fatal(err)
	}
	merged := func(b []byte) (Table, error) {
		table, err := Decode(b)
		return table.Merge(known), err
	}
	wiretest.Fuzz(f,
		wiretest.Message(Decode, known, known.withEntry("jobs", Entry{Properties: Properties{ReapAfter: 1, HomeZone: "z"}}.normalizeUses())),
		wiretest.Message(merged),
		wiretest.Message(tablesync.Decoder(Decode), tablesync.Message[Table]{Digest: 1, Table: known}),
	)
}
