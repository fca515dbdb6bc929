package index

import (
	"cmp"
	"errors"
	"math/big"
	"slices"
	"strconv"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/kv"
)

func TestExtract(t *testing.T) {
	longest := strings.Repeat("x", MaxValueBytes)
	for _, c := range []struct {
		pointer, document string
		want              []Value
	}{
		{"/a", `{"z": {"a": "inner"}, "a": "x", "b": [1]} `, []Value{"x"}},
		{"/a", `{"\u0061": "\u00e9\n"}`, []Value{"é\n"}},
		{"/a", `{"a": ""}`, []Value{""}},
		{"/a", `{"a": ["y", 1, "x", ["nested"], null, "y"]}`, []Value{"x", "y"}},
		{"/a", `{"a": "` + longest + `x", "a": "last"}`, []Value{"last"}},
		{"/a", `{"a": "` + strings.Repeat(`\u0078`, MaxValueBytes) + `"}`, []Value{Value(longest)}},
		{"/a/b", `{"a": {"b": "first"}, "a": {}}`, nil},
		{"/a/1/b", `{"a": [{"b": "x"}, {"b": "y"}]}`, []Value{"y"}},
		{"/a/01", `{"a": ["x", "y"]}`, nil},
		{"/a~1b/~0/", `{"a/b": {"~": {"": "x"}}}`, []Value{"x"}},
		{"/a/b", `{"a": "x"}`, nil},
		{"/a", `{"a": 1}`, nil},
		{"/a", `{"a": "x"`, nil},
		{"/a", `{"a": "x"} {}`, nil},
		{"/a", `{"a": "` + longest + `x", }`, nil},
		{"/a", `{"\udc00": "cut \ud83d", "a": "x"}`, []Value{"x"}},
		{"/a", `{"a": "x\ud83dy"}`, []Value{"x\ufffdy"}},
		{"/a", "{\"a\": \"x\xffy\"}", []Value{"x\ufffdy"}},
		{"/a", strings.Repeat("[", 20000), nil},
		{"/a", ``, nil},
	} {
		d := Definition{Pointer: c.pointer, Type: String}
		if got, err := d.Extract([]byte(c.document)); err != nil || !slices.Equal(got, c.want) {
			t.Errorf("%s in %.80s: got %.80q, %v, want %.80q", c.pointer, c.document, got, err, c.want)
		}
	}
}

func TestLimits(t *testing.T) {
	numbers := func(n int) string { return "[" + strings.Repeat("1,", n-1) + "1]" }
	indexes := []Definition{{Pointer: "/s", Type: String}, {Pointer: "/n", Type: Number}}
	for document, isRefused := range map[string]bool{
		`{"n":` + numbers(MaxEntries) + `}`:                         false,
		`{"n":` + numbers(MaxEntries+1) + `}`:                       true,
		`{"s":` + numbers(MaxEntries+1) + `}`:                       false,
		`{"s":"` + strings.Repeat("x", MaxValueBytes+1) + `"}`:      true,
		`{"s":["` + strings.Repeat("x", 100*MaxValueBytes) + `"]}`:  true,
		`{"n":` + strings.Repeat("1", MaxValueBytes+1) + `}`:        true,
		`{"other":"` + strings.Repeat("x", MaxValueBytes+1) + `"} `: false,
	} {
		e, _ := errors.AsType[*kv.Error](CheckLimits(indexes, []byte(document)))
		if (e != nil) != isRefused || (isRefused && e.Code != kv.CodeTooLarge) {
			t.Errorf("%.40s (%d bytes): got %v", document, len(document), e)
		}
	}
}

func TestNumbersSortExactly(t *testing.T) {
	near := func(center *big.Int) *rapid.Generator[string] {
		return rapid.Map(rapid.Int64Range(-3000, -1), func(n int64) string { return new(big.Int).Add(center, big.NewInt(n)).String() })
	}
	number := rapid.OneOf(
		rapid.Map(rapid.Int64(), func(n int64) string { return strconv.FormatInt(n, 10) }),
		rapid.Map(rapid.Float64Range(-1e15, 1e15), func(f float64) string { return strconv.FormatFloat(f, 'g', -1, 64) }),
		near(big.NewInt(1<<53+1500)), near(big.NewInt(-1<<63+3000)), near(new(big.Int).Lsh(big.NewInt(1), 64)),
		rapid.SampledFrom([]string{"0", "-0", "0.0", "1e3", "1000", "9007199254740993", "9.007199254740993e15", "1e300", "-1e300"}),
	)
	d := Definition{Pointer: "/n", Type: Number}
	rapid.Check(t, func(t *rapid.T) {
		a, b := number.Draw(t, "a"), number.Draw(t, "b")
		exactA, _ := new(big.Rat).SetString(a)
		exactB, _ := new(big.Rat).SetString(b)
		stored, _ := d.Extract([]byte(`{"n":` + a + `}`))
		if asked, err := d.ParseValue(b); err != nil || cmp.Compare(stored[0], asked) != exactA.Cmp(exactB) {
			t.Fatalf("%x and %x, %v", stored, asked, err)
		}
	})
	for _, text := range []string{"", "x", "NaN", "0x10", "+1", "01", " 1", "1 ", `"1"`, "1,2"} {
		if _, err := d.ParseValue(text); err == nil {
			t.Errorf("%q is accepted as a number", text)
		}
	}
}

func TestPositionsSortByValueAndName(t *testing.T) {
	text := func(shortest int) *rapid.Generator[string] {
		return rapid.Map(rapid.SliceOfN(rapid.SampledFrom([]byte{0, 1, 'a', 0xff}), shortest, 3), func(b []byte) string { return string(b) })
	}
	rapid.Check(t, func(t *rapid.T) {
		v, w, name, other := Value(text(0).Draw(t, "v")), Value(text(0).Draw(t, "w")), text(1).Draw(t, "name"), text(1).Draw(t, "other")
		p := Position(v, name)
		if cmp.Compare(p, Position(w, other)) != cmp.Or(cmp.Compare(v, w), cmp.Compare(name, other)) {
			t.Fatal("the positions are out of order")
		}
		if (p > Below(w)) != (v >= w) || (p < Above(w)) != (v <= w) {
			t.Fatal("a bound is wrong")
		}
		if gotValue, gotName, ok := SplitPosition(p); !ok || gotValue != v || gotName != name {
			t.Fatalf("splits into %q and %q", gotValue, gotName)
		}
	})
}

func TestGroupOf(t *testing.T) {
	for _, c := range []struct{ bucket, name, want string }{
		{"b~tag", "x/{acme}/{other}", "acme"},
		{"b~tag", "acme", "none"},
		{"b~tag", "{}/1", "none"},
		{"b~slot", "{acme}/1", "acme"},
		{"b~slot", "acme", "acme"},
		{"b~one", "{acme}/1", ""},
	} {
		group, ok := (&Definition{Bucket: c.bucket, PerGroup: true}).GroupOf(c.name)
		if !ok {
			group = "none"
		}
		member := kv.Key{Bucket: c.bucket, Name: FormatTag(group)}
		if group != c.want || (ok && member.Log() != kv.Key{Bucket: c.bucket, Name: c.name}.Log()) {
			t.Errorf("%s/%s is in the group %q, want %q", c.bucket, c.name, group, c.want)
		}
	}
}
