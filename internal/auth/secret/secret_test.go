package secret

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"slices"
	"strings"
	"testing"
)

func TestParse(t *testing.T) {
	a, b := bytes.Repeat([]byte{0xfe}, MinBytes), bytes.Repeat([]byte{7}, MinBytes+64)
	inHex, padded := hex.EncodeToString(a), base64.StdEncoding.EncodeToString(a)
	long := base64.StdEncoding.EncodeToString(b)
	wrapped := long[:64] + "\n" + long[64:]
	asBase64, err := base64.StdEncoding.DecodeString(inHex)
	if err != nil {
		t.Fatal(err)
	}
	for text, want := range map[string]Set{
		inHex:                                 {a},
		padded + "\n":                         {a},
		strings.TrimRight(padded, "="):        {a},
		wrapped:                               {b},        // base64 that spans several lines is one secret
		inHex[:60] + "\n" + inHex[60:] + "\n": {asBase64}, // hex wrapped by xxd -p is also valid base64, and must be decoded as base64
		"# next\r\n" + inHex + "\r\n" + inHex: {a, a},
		padded + "\n" + padded:                {a, a},
		inHex + "\n\n" + wrapped:              {a, b},
		wrapped + "\n# old\n" + inHex:         {b, a},
	} {
		got, err := Parse(text)
		if err != nil || !slices.EqualFunc(got, want, bytes.Equal) {
			t.Errorf("%q: %x, %v", text, got, err)
		}
	}
	for text, want := range map[string]string{
		"":              "openssl rand",
		"# nothing\n":   "openssl rand",
		"abcd":          "the secret has 2 bytes",
		inHex + "\n\n!": "neither hex nor base64",
	} {
		if _, err := Parse(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v, want one with %q", text, err, want)
		}
	}
}

func TestAdmin(t *testing.T) {
	a, b, c := bytes.Repeat([]byte{1}, MinBytes), bytes.Repeat([]byte{2}, MinBytes), bytes.Repeat([]byte{3}, MinBytes)
	s := Set{a, b}.Admins()
	if !s.Has(AdminToken(a)) || !s.Has(AdminToken(b)) {
		t.Error("the admin token of a cluster secret was rejected")
	}
	if !s.Has(Set{c, b}.Admins().Token()) || s.Has(Set{c}.Admins().Token()) {
		t.Error("a joined token must be accepted exactly if one of its secrets is known")
	}
	for _, token := range []string{"", ".", adminPrefix, AdminToken(c), AdminToken(a) + "0", hex.EncodeToString(a)} {
		if s.Has(token) {
			t.Errorf("%q was accepted as an admin token", token)
		}
	}
}
