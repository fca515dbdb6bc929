package kv

import (
	"bytes"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/base/wire"
)

func TestKeyValidate(t *testing.T) {
	for _, tt := range []struct {
		name string
		key  Key
		want string // substring of the expected error; empty if the key is valid
	}{
		{"plain", Key{Bucket: "carts", Name: "user-1"}, ""},
		{"every kind of bucket character", Key{Bucket: "Az09._-", Name: "k"}, ""},
		{"bucket at the limit", Key{Bucket: strings.Repeat("b", MaxBucketBytes), Name: "k"}, ""},
		{"name at the limit", Key{Bucket: "b", Name: strings.Repeat("k", MaxKeyBytes)}, ""},
		{"name of any bytes", Key{Bucket: "b", Name: "\x00\xff/../%2e"}, ""},
		{"three dots", Key{Bucket: "...", Name: "k"}, ""},
		{"no bucket", Key{Bucket: "", Name: "k"}, "1 to 128 characters"},
		{"bucket over the limit", Key{Bucket: strings.Repeat("b", MaxBucketBytes+1), Name: "k"}, "this one has 129"},
		{"slash in bucket", Key{Bucket: "a/b", Name: "k"}, "use letters"},
		{"space in bucket", Key{Bucket: "a b", Name: "k"}, "use letters"},
		{"NUL in bucket", Key{Bucket: "a\x00b", Name: "k"}, "use letters"},
		{"letter beyond ASCII in bucket", Key{Bucket: "körbe", Name: "k"}, "use letters"},
		{"bucket that is not UTF-8", Key{Bucket: "\xff", Name: "k"}, "use letters"},
		{"bucket .", Key{Bucket: ".", Name: "k"}, "not allowed"},
		{"bucket ..", Key{Bucket: "..", Name: "k"}, "not allowed"},
		{"no name", Key{Bucket: "b", Name: ""}, "the key is empty"},
		{"item", Key{Bucket: "b", Name: "k", Kind: ItemSet, Item: "\x00"}, ""},
		{"item over the limit", Key{Bucket: "b", Name: "k", Kind: ItemSet, Item: strings.Repeat("i", MaxItemBytes+1)}, "1 to 2048 bytes"},
		{"item without a name", Key{Bucket: "b", Name: "k", Kind: ItemSet}, "at least 1 byte"},
		{"long name of a list item", Key{Bucket: "b", Name: "k", Kind: ItemList, Item: strings.Repeat("i", LongNameBytes)}, "1 to 2048 bytes"},
		{"item without a kind", Key{Bucket: "b", Name: "k", Item: "i"}, "not known"},
		{"item of a later version", Key{Bucket: "b", Name: "k", Kind: slices.Max(slices.Collect(ItemKinds())) + 1, Item: "i"}, "not known"},
		{"name over the limit", Key{Bucket: "b", Name: strings.Repeat("k", MaxKeyBytes+1)}, "hash or shorten it"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			err := tt.key.Validate()
			if (err == nil) != (tt.want == "") || err != nil && !strings.Contains(err.Error(), tt.want) {
				t.Errorf("%v, want %q", err, tt.want)
			}
		})
	}
}

func TestKeyString(t *testing.T) {
	for want, key := range map[string]Key{
		`carts/user-1`:       {Bucket: "carts", Name: "user-1"},
		`carts/grüße/a b`:    {Bucket: "carts", Name: "grüße/a b"},
		`carts/"a\nb"`:       {Bucket: "carts", Name: "a\nb"},
		`carts/"\xff\x00"`:   {Bucket: "carts", Name: "\xff\x00"},
		`carts/"say \"hi\""`: {Bucket: "carts", Name: `say "hi"`},
		`carts/"C:\\x"`:      {Bucket: "carts", Name: `C:\x`},
	} {
		if got := key.String(); got != want {
			t.Errorf("%s, want %s", got, want)
		}
	}
}

func TestKeyEncoding(t *testing.T) {
	own := Key{Bucket: "carts", Name: "ann"}
	longest := Key{Bucket: strings.Repeat("b", MaxBucketBytes), Name: strings.Repeat("k", MaxKeyBytes)}
	longest = longest.Of(ItemHash, strings.Repeat("i", MaxItemBytes))
	for _, k := range []Key{own, own.Of(ItemSet, "milk"), longest, longest.Receipt(WriteID{1})} {
		rd := wire.NewReader(AppendKey(nil, k))
		if got := ReadKey(rd); got != k || rd.Close() != nil {
			t.Errorf("read %v, %v, want %v", got, rd.Err(), k)
		}
	}
	first := wire.AppendString(wire.AppendString(nil, "carts"), "ann")
	if got := AppendKey(nil, own); !bytes.Equal(got, first) {
		t.Errorf("a plain key encodes to %q, but the first release expects %q", got, first)
	}
	for name, b := range map[string][]byte{
		"kind 0":        wire.AppendString(wire.AppendString(wire.AppendString(nil, "b\x00\x00"), "k"), "i"),
		"unknown kind":  wire.AppendString(wire.AppendString(wire.AppendString(nil, "b\x00\x09"), "k"), "i"),
		"without item":  wire.AppendString(wire.AppendString(nil, "b\x00\x01"), "k"),
		"NUL in bucket": wire.AppendString(wire.AppendString(nil, "a\x00bc"), "k"),
	} {
		if rd := wire.NewReader(b); ReadKey(rd) != (Key{}) && rd.Err() == nil {
			t.Errorf("%s was read", name)
		}
	}
}

func TestReceiptNames(t *testing.T) {
	own, id := Key{Bucket: "b", Name: "k"}, WriteID{1, 15: 2}
	for _, k := range []Key{own, own.Of(ItemHash, "logins")} {
		of, got, ok := k.Receipt(id).Received()
		if of != k || got != id || !ok {
			t.Errorf("the receipt of %v is for %v under %v, %v", k, of, got, ok)
		}
	}
	if _, _, ok := own.Of(ItemSet, strings.Repeat("i", 20)).Received(); ok {
		t.Error("a set member was parsed as a receipt")
	}
	if _, _, ok := own.Of(ItemReceipt, strings.Repeat("\xff", 20)).Received(); ok {
		t.Error("a name with a wrong length field was parsed as a receipt")
	}
	for _, other := range []Key{own, own.Of(ItemHash, "login"), own.Of(ItemHash, "logins\x00"), own.Of(ItemZSet, "logins")} {
		if strings.HasPrefix(other.Receipt(id).Item, own.Of(ItemHash, "logins").Receipts()) {
			t.Errorf("a receipt for %v has the prefix of another key's receipts", other)
		}
	}
}

func TestSpread(t *testing.T) {
	own := Key{Bucket: "b", Name: "k"}
	if own.Spread() != own.Hash() {
		t.Error("Spread differs from Hash for a plain key, but the first release relies on their equality")
	}
	a, b := own.Of(ItemSet, "a"), own.Of(ItemHash, "a")
	if a.Spread() == b.Spread() || Digest(a, nil) == Digest(b, nil) {
		t.Error("items with the same name in different collections have the same hash")
	}
	if a.Leaf() != own.Leaf() {
		t.Error("an item is in a different leaf than its key")
	}
}

func TestKeyHash(t *testing.T) {
	// The hash determines where keys are stored on every disk, so it must never change.
	if got, want := (Key{Bucket: "carts", Name: "user-1"}).Hash(), uint64(0xcac422a33e1c3f1a); got != want {
		t.Errorf("hash %#x, want %#x", got, want)
	}
	if (Key{Bucket: "ab", Name: "c"}).Hash() == (Key{Bucket: "a", Name: "bc"}).Hash() {
		t.Error("moving a byte from the bucket to the name does not change the hash")
	}
	long := Key{Bucket: "b", Name: strings.Repeat("k", MaxKeyBytes)}
	if long.Hash() == (Key{Bucket: "b", Name: long.Name[1:]}).Hash() {
		t.Error("the hash ignores part of a long name")
	}
	short := Key{Bucket: "carts", Name: "user-1"}
	if n := testing.AllocsPerRun(100, func() { short.Hash() }); n != 0 {
		t.Errorf("%v allocations", n)
	}
}
