package access

import (
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/internal/base/wire/wiretest"
	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/kv"
)

var epoch = time.UnixMilli(1_700_000_000_000)

// testToken returns the text and the hash of the i-th test token.
func testToken(i int) (text string, hash Hash) {
	text = NewText([RandomBytes]byte{byte(i)})
	return text, HashOf([]byte(text))
}

func TestMergeLaws(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		tables := make([]Table, 3)
		for range rapid.IntRange(0, 25).Draw(t, "steps") {
			i := rapid.IntRange(0, 2).Draw(t, "node")
			tables[i] = applyRandomChange(t, tables, i)
		}
		a, b, c := tables[0], tables[1], tables[2]
		checkLaw(t, "commutative", a.Merge(b), b.Merge(a))
		checkLaw(t, "associative", a.Merge(b).Merge(c), a.Merge(b.Merge(c)))
		checkLaw(t, "idempotent", a.Merge(b).Merge(b), a.Merge(b))
		now := epoch.Add(expiredRetention + time.Duration(rapid.IntRange(0, 5).Draw(t, "later"))*time.Second)
		checkLaw(t, "tidied before or after", a.Merge(b).Tidied(now), a.Tidied(now).Merge(b.Tidied(now)))
		again, err := Decode(a.Append(nil))
		if err != nil {
			t.Fatal(err)
		}
		checkLaw(t, "decoded", again, a)
		all := a.Merge(b).Merge(c)
		for hash, k := range a.tokens {
			if k.Revoked && !all.tokens[hash].Revoked {
				t.Fatalf("%s was revoked, but is valid after the merge", k.Name)
			}
		}
	})
}

// applyRandomChange returns the table of node i after one random operation.
func applyRandomChange(t *rapid.T, tables []Table, i int) Table {
	now := epoch.Add(time.Duration(rapid.IntRange(0, 5).Draw(t, "time")) * time.Millisecond)
	token := rapid.IntRange(0, 4).Draw(t, "token")
	text, hash := testToken(token)
	next, err := tables[i], error(nil)
	switch rapid.IntRange(0, 6).Draw(t, "what") {
	case 0:
		next, err = next.Revoke(NameOf(text), now)
	case 1:
		next = next.Merge(tables[rapid.IntRange(0, 2).Draw(t, "from")])
	case 2:
		next = next.Set(rapid.Bool().Draw(t, "closed"), kv.NodeID(i%2), now) // two nodes share an ID, as if a disk had been copied
	case 3:
		next = next.SetByDefault()
	default:
		g := Grant{Role: Read}
		if token > 0 { // a token never changes in production, so every test node must create it with the same expiry
			g.Until = epoch.Add(time.Duration(token) * time.Second)
		}
		if !next.tokens[hash].Revoked {
			next, err = next.Create(hash, NameOf(text), g, now)
		}
	}
	if err != nil && !errors.Is(err, ErrUnknown) && !errors.Is(err, ErrRefused) {
		t.Fatal(err)
	}
	return next
}

func checkLaw(t *rapid.T, law string, got, want Table) {
	if got.Digest() != want.Digest() || string(got.Append(nil)) != string(want.Append(nil)) {
		t.Fatalf("not %s:\n%+v\n%+v", law, got, want)
	}
}

// golden pins the encoding of version 1, which nodes of other releases must be able to read.
const golden = "01" + "01" + "018bcfe5687b0000" + "0000000000000007" + "01" + // authentication turned on by node 7; one token
	"137cc6dc19c923b8e2f972e6d982f0a50bcd8c0d8ee9075e44813a5a9ac2b093" + "23" +
	// the token's name, revoked flag, role, creation time, expiry and rate limit
	"0b73745f3032303030303030" + "00" + "02" + "80d095ffbc31" + "80adf180bd31" + "64" +
	"01" + "06" + "63617274732a" // the token's bucket list: "carts*"

func exampleTable(t *testing.T) Table {
	t.Helper()
	text, hash := testToken(2)
	table, err := Table{mode: Mode{AuthRequired: true, At: kv.HLC(0x018bcfe5687b0000), By: 7}}.Create(
		hash, NameOf(text), Grant{Role: Write, Buckets: []string{"carts*"}, Until: epoch.Add(time.Hour), Rate: 100}, epoch)
	if err != nil {
		t.Fatal(err)
	}
	return table
}

func TestGolden(t *testing.T) {
	if got := hex.EncodeToString(exampleTable(t).Append(nil)); got != golden {
		t.Errorf("encodes to\n%s\nwant\n%s", got, golden)
	}
	b, err := hex.DecodeString(golden)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := Decode(b); err != nil || got.Digest() != exampleTable(t).Digest() {
		t.Errorf("decodes to %+v, %v", got, err)
	}
}

func TestDecodeRefusesDamage(t *testing.T) {
	whole := exampleTable(t).Append(nil)
	for name, b := range map[string][]byte{
		"another version": append([]byte{2}, whole[1:]...),
		"truncated":       whole[:len(whole)-1],
		"trailing bytes":  append(append([]byte{}, whole...), 0),
		"duplicate hash":  append(append(append([]byte{}, whole[:18]...), 2), append(whole[19:], whole[19:]...)...),
	} {
		if got, err := Decode(b); err == nil {
			t.Errorf("%s: read as %+v", name, got)
		}
	}
	if got, err := Decode(nil); err != nil || got.Digest() != 0 {
		t.Errorf("empty input: %+v, %v", got, err)
	}
}

// Token fields that a later release adds survive decoding and encoding.
func TestUnknownFieldsArePreserved(t *testing.T) {
	_, hash := testToken(2)
	token := exampleTable(t).tokens[hash]
	token.unknownFields = "new"
	newer := exampleTable(t).withToken(hash, token)
	if got, err := Decode(newer.Append(nil)); err != nil || got.Digest() != newer.Digest() {
		t.Errorf("%+v, %v", got, err)
	}
}

// The authentication setting in a node's configuration applies only until a command turns authentication on
// or off.
func TestModePrecedence(t *testing.T) {
	closed := Table{}.SetByDefault()
	if !closed.AuthRequired() || !closed.Mode().IsDefault() {
		t.Errorf("default mode: %+v", closed.Mode())
	}
	open := closed.Set(false, 1, epoch)
	if open.AuthRequired() || open.Merge(closed).AuthRequired() || open.SetByDefault().AuthRequired() {
		t.Error("the default mode overrode an explicit command")
	}
	if again := open.Set(true, 2, epoch.Add(-time.Hour)); !again.Merge(open).AuthRequired() {
		t.Error("a later command lost to an earlier one because of clock skew")
	}
}

func TestBadGrants(t *testing.T) {
	long := make([]string, MaxPatterns+1)
	for i := range long {
		long[i] = fmt.Sprintf("b%d", i)
	}
	for name, g := range map[string]Grant{
		"use read, write":   {Role: 9},
		"letters, digits":   {Role: Read, Buckets: []string{"a/b"}},
		"may also end in *": {Role: Read, Buckets: []string{"a*b"}},
		"omit the bucket":   {Role: Metrics, Buckets: []string{"a"}},
		"common prefix":     {Role: Read, Buckets: long},
		"requests a second": {Role: Read, Rate: MaxRate + 1},
		"in the past":       {Role: Read, Until: epoch},
		"100 years":         {Role: Read, Until: epoch.Add(MaxLife + time.Hour)},
	} {
		if _, err := g.Normalize(epoch); err == nil || !strings.Contains(err.Error(), name) {
			t.Errorf("%+v: %v, want %q", g, err, name)
		}
	}
	if g, err := (Grant{Role: Read, Buckets: []string{"a", "*"}}).Normalize(epoch); err != nil || len(g.Buckets) > 0 {
		t.Errorf("* stands for all buckets: %+v, %v", g, err)
	}
}

// The table's size is limited, and revoked tokens without an expiry cannot fill it permanently.
func TestTableSizeLimits(t *testing.T) {
	filled := func(entries int, k Token) Table {
		tokens := make(map[Hash]Token, entries)
		for i := range entries {
			tokens[HashOf([]byte{byte(i), byte(i >> 8), byte(i >> 16)})] = k
		}
		return newTable(Mode{}, tokens)
	}
	revoked := Token{Name: "st_00000000", Revoked: true}
	text, hash := testToken(1)
	month, ever := Grant{Role: Read, Until: epoch.Add(30 * 24 * time.Hour)}, Grant{Role: Read}
	each := filled(2, revoked).size - filled(1, revoked).size
	for _, c := range []struct {
		name    string
		table   Table
		g       Grant
		refused error
	}{
		{"half full", filled(MaxBytes/2/each, revoked), ever, errExpiryRequired},
		{"half full", filled(MaxBytes/2/each, revoked), month, nil},
		{"full", filled(MaxBytes/each+1, revoked), month, errTableFull},
		{"most tokens", filled(MaxTokens, Token{Name: "st_00000000", Grant: ever}), month, errTooManyTokens},
	} {
		if _, err := c.table.Create(hash, NameOf(text), c.g, epoch); !errors.Is(err, c.refused) || c.refused == nil && err != nil {
			t.Errorf("%s, %d bytes, until %v: %v, want %v", c.name, c.table.size, c.g.Until, err, c.refused)
		}
	}
	revoked.Grant = month
	if left := filled(MaxTokens, revoked).Tidied(month.Until.Add(expiredRetention)); left.size > 0 {
		t.Errorf("expired tokens still take %d bytes", left.size)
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
		wiretest.Message(Decode, known),
		wiretest.Message(merged),
		wiretest.Message(tablesync.Decoder(Decode), tablesync.Message[Table]{Digest: 1, Table: known}),
	)
}
