package keys

import (
	"bytes"
	"cmp"
	"math"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

var allSpaces = []Space{
	SpaceRecord, SpaceHint, SpaceMissed, SpaceValue, SpaceHintValue,
	SpacePart, SpaceJournal, SpacePage, SpaceMeta, SpaceStore, SpaceIndex, SpaceItems, SpaceScore, SpaceBuild,
}

// addresses generates random addresses in the given key spaces. Each field has few possible values, so that
// any ambiguity in the encoding is likely to cause a collision.
func addresses(spaces ...Space) *rapid.Generator[Address] {
	return rapid.Custom(func(t *rapid.T) Address {
		number := func(label string, limit int) int { return rapid.IntRange(0, limit).Draw(t, label) }
		a := Address{Space: rapid.SampledFrom(spaces).Draw(t, "space")}
		if a.Space.hasTarget() {
			a.Slot.Target = kv.NodeID(1 + number("target", 2))
		}
		switch a.Space {
		case SpaceRecord, SpaceHint, SpaceMissed:
			a.Slot.Partition = uint16(number("partition", 2))
			a.Slot.Key = drawKey(t)
		case SpaceIndex, SpaceItems:
			a.Slot.Partition = uint16(number("partition", 2))
			k := drawKey(t)
			a.Slot.Key = k.Of(k.Kind, "")
			if a.Space == SpaceItems {
				a.Slot.Key.Kind = kv.ItemKind(1 + number("kind", 3))
			}
		case SpaceScore:
			a.Slot.Partition, a.Score = uint16(number("partition", 2)), drawScore(t)
			a.Slot.Key = drawKey(t).Of(kv.ItemZSet, drawText(t, "member", kv.MaxItemBytes))
		case SpaceValue, SpaceHintValue:
			a.Slot.Partition = uint16(number("partition", 2))
			a.Dot = vclock.Dot{Actor: vclock.Actor(1 + number("actor", 2)), Counter: uint64(1 + number("counter", 2))}
			a.Piece = uint16(number("chunk", 3))
		case SpacePart:
			a.ID, a.Piece = uint64(number("id", 2)), uint16(number("part", 3))
		case SpaceSecondary: // the rest of its keys has its own tests
		case SpaceJournal, SpaceBuild:
			a.ID = uint64(number("number", 2))
		case SpacePage:
			a.Slot.Partition, a.NMax = uint16(number("partition", 2)), uint8(number("n", 2))
		case SpaceMeta, SpaceStore:
			a.Name = drawText(t, "name", maxMetaName)
		}
		return a
	})
}

func drawScore(t *rapid.T) float64 {
	return rapid.SampledFrom([]float64{-math.MaxFloat64, -2, -1.5, -1e-300, 0, 1e-300, 1, 256, math.MaxFloat64}).Draw(t, "score")
}

func drawKey(t *rapid.T) kv.Key {
	k := kv.Key{Bucket: drawText(t, "bucket", kv.MaxBucketBytes), Name: drawText(t, "name", kv.MaxKeyBytes)}
	if kind := kv.ItemKind(rapid.IntRange(0, int(kv.ItemReceipt)).Draw(t, "kind")); kind != 0 {
		return k.Of(kind, drawText(t, "item", kv.MaxItemBytes))
	}
	return k
}

func drawText(t *rapid.T, label string, limit int) string {
	if rapid.IntRange(0, 9).Draw(t, label+" is long") == 0 {
		return strings.Repeat("x", limit)
	}
	return rapid.StringOfN(rapid.RuneFrom([]rune("ab\x00")), 1, 3, -1).Draw(t, label)
}

func TestAddressRoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		a := addresses(allSpaces...).Draw(t, "address")
		got, err := ParseAddress(a.Bytes())
		if err != nil || got != a {
			t.Fatalf("parsed %+v, %v, want %+v", got, err, a)
		}
	})
}

func TestAddressesHaveDistinctKeys(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		a, b := addresses(allSpaces...).Draw(t, "a"), addresses(allSpaces...).Draw(t, "b")
		if bytes.Equal(a.Bytes(), b.Bytes()) != (a == b) {
			t.Fatalf("%+v and %+v have keys %q and %q", a, b, a.Bytes(), b.Bytes())
		}
	})
}

// Storage keys must sort by these fields, in order: target node (hints only), partition, Merkle leaf, item
// kind, bucket length, bucket, length of the key name (collection items only), key name, and item name.
func TestAddressOrder(t *testing.T) {
	order := func(a, b Address) int {
		return cmp.Or(
			cmp.Compare(a.Slot.Target, b.Slot.Target),
			cmp.Compare(a.Slot.Partition, b.Slot.Partition),
			cmp.Compare(a.Slot.Key.Leaf(), b.Slot.Key.Leaf()),
			cmp.Compare(a.Slot.Key.Kind, b.Slot.Key.Kind),
			cmp.Compare(len(a.Slot.Key.Bucket), len(b.Slot.Key.Bucket)),
			cmp.Compare(a.Slot.Key.Bucket, b.Slot.Key.Bucket),
			cmp.Compare(nameLength(a), nameLength(b)),
			cmp.Compare(a.Slot.Key.Name, b.Slot.Key.Name),
			cmp.Compare(a.Slot.Key.Item, b.Slot.Key.Item),
		)
	}
	rapid.Check(t, func(t *rapid.T) {
		kind := rapid.SampledFrom([]Space{SpaceRecord, SpaceHint, SpaceMissed}).Draw(t, "kind")
		a, b := addresses(kind).Draw(t, "a"), addresses(kind).Draw(t, "b")
		if bytes.Compare(a.Bytes(), b.Bytes()) != order(a, b) {
			t.Fatalf("%+v and %+v are encoded in the wrong order", a, b)
		}
	})
}

// The key index sorts by bucket length, bucket and name.
func TestIndexOrder(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		a, b := addresses(SpaceIndex).Draw(t, "a"), addresses(SpaceIndex).Draw(t, "b")
		want := cmp.Or(
			cmp.Compare(len(a.Slot.Key.Bucket), len(b.Slot.Key.Bucket)),
			cmp.Compare(a.Slot.Key.Bucket, b.Slot.Key.Bucket),
			cmp.Compare(a.Slot.Key.Name, b.Slot.Key.Name),
			cmp.Compare(a.Slot.Partition, b.Slot.Partition),
			cmp.Compare(a.Slot.Key.Kind, b.Slot.Key.Kind),
		)
		if bytes.Compare(a.Bytes(), b.Bytes()) != want {
			t.Fatalf("%+v and %+v are encoded in the wrong order", a, b)
		}
	})
}

// The members of a sorted set are ordered by score and name.
func TestScoreOrder(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		draw := func() kv.Place { return kv.Place{Score: drawScore(t), Name: drawText(t, "member", 3)} }
		at := func(p kv.Place) []byte {
			return ScoreAddress(kv.Slot{Key: kv.Key{Bucket: "b", Name: "k", Kind: kv.ItemZSet, Item: p.Name}}, p.Score).Bytes()
		}
		if a, b := draw(), draw(); bytes.Compare(at(a), at(b)) != a.Compare(b) {
			t.Fatalf("%+v and %+v are encoded in the wrong order", a, b)
		}
	})
}

func nameLength(a Address) int {
	if a.Slot.Key.Kind == 0 {
		return 0
	}
	return len(a.Slot.Key.Name)
}

func TestItemsRange(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		a, key := addresses(SpaceRecord).Draw(t, "address"), drawKey(t)
		kind, first := kv.ItemKind(rapid.IntRange(1, 2).Draw(t, "of")), rapid.SampledFrom([]string{"", "a", "b"}).Draw(t, "first")
		from, to := ItemsRange(1, key, kind, first)
		b, k := a.Bytes(), a.Slot.Key
		want := a.Slot.Partition == 1 && k.Own() == key.Own() && k.Kind == kind && k.Item >= first
		if got := bytes.Compare(from, b) <= 0 && bytes.Compare(b, to) < 0; got != want {
			t.Fatalf("%+v in the range of the %v items of %v from %q on: %v, want %v", a, kind, key, first, got, want)
		}
	})
}

func TestRangeBounds(t *testing.T) {
	inside := func(a Address, from, to []byte) bool {
		key := a.Bytes()
		return bytes.Compare(from, key) <= 0 && bytes.Compare(key, to) < 0
	}
	rapid.Check(t, func(t *rapid.T) {
		a := addresses(allSpaces...).Draw(t, "address")
		partition := rapid.SampledFrom([]uint16{0, 1, 2, 255, 65535}).Draw(t, "partition")
		from, to := PartitionRange(partition)
		if inside(a, from, to) != (a.Space == SpaceRecord && a.Slot.Partition == partition) {
			t.Fatalf("the range of partition %d wrongly includes or excludes %+v", partition, a)
		}
		target := rapid.SampledFrom([]kv.NodeID{1, 2, 1<<64 - 1}).Draw(t, "target")
		from, to = TargetRange(SpaceHint, target)
		if inside(a, from, to) != (a.Space == SpaceHint && a.Slot.Target == target) {
			t.Fatalf("the range of target %v wrongly includes or excludes %+v", target, a)
		}
		from, to = MetaRange("a")
		if inside(a, from, to) != (a.Space == SpaceMeta && strings.HasPrefix(a.Name, "a")) {
			t.Fatalf("the metadata range wrongly includes or excludes %+v", a)
		}
	})
}

func TestLastPartitionRange(t *testing.T) {
	a := SlotAddress(kv.Slot{Partition: 65535, Key: kv.Key{Bucket: "b", Name: "\xff\xff"}}).Bytes()
	if from, to := PartitionRange(65535); bytes.Compare(a, from) < 0 || bytes.Compare(a, to) >= 0 {
		t.Errorf("%q is not between %q and %q", a, from, to)
	}
}

func TestParseAddressRefuses(t *testing.T) {
	record := SlotAddress(kv.Slot{Partition: 1, Key: kv.Key{Bucket: "b", Name: "n"}}).Bytes()
	otherGeneration := bytes.Clone(record)
	otherGeneration[7] = 1
	otherKind := bytes.Clone(record)
	otherKind[4] = 9
	item := SlotAddress(kv.Slot{Partition: 1, Key: kv.Key{Bucket: "b", Name: "n", Kind: kv.ItemSet, Item: "i"}}).Bytes()
	otherLeaf := bytes.Clone(record)
	otherLeaf[3]++
	tests := map[string][]byte{
		"another leaf":           otherLeaf,
		"nothing":                {},
		"unknown space":          []byte("x123"),
		"short record":           record[:5],
		"record, no name":        record[:len(record)-1],
		"other generation":       otherGeneration,
		"unknown kind":           otherKind,
		"item without name":      item[:len(item)-1],
		"item without key":       item[:len(item)-2],
		"hint without target":    append([]byte{'h', 0, 0, 0, 0, 0, 0, 0, 0}, record[1:]...),
		"value without dot":      append([]byte{'v'}, make([]byte, 20)...),
		"trailing byte":          append(PartAddress(1).Bytes(), 0),
		"metadata without name":  []byte("m"),
		"overlong metadata name": append([]byte("m"), make([]byte, maxMetaName+1)...),
		"overlong name":          append(bytes.Clone(record), make([]byte, kv.MaxKeyBytes)...),
	}
	for name, b := range tests {
		if a, err := ParseAddress(b); err == nil {
			t.Errorf("%s: parsed as %v", name, a)
		}
	}
}

func FuzzParseAddress(f *testing.F) {
	f.Add(SlotAddress(kv.Slot{Partition: 1, Key: kv.Key{Bucket: "b", Name: "n"}}).Bytes())
	f.Add(ValueAddress(kv.Slot{Target: 7, Partition: 1}, vclock.Dot{Actor: 1, Counter: 2}).withPiece(3).Bytes())
	f.Add(MetaAddress("fact").Bytes())
	f.Fuzz(func(t *testing.T, b []byte) {
		a, err := ParseAddress(b)
		if err != nil {
			return
		}
		if !bytes.Equal(a.Bytes(), b) {
			t.Errorf("%q parsed as %+v, whose key is %q", b, a, a.Bytes())
		}
		_ = a.String()
	})
}
