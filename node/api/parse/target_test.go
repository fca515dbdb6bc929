package parse

import (
	"strings"
	"testing"

	"github.com/starling-kv/starling/kv"
)

func TestParseKey(t *testing.T) {
	for _, c := range []struct{ path, bucket, name string }{
		{"b/k", "b", "k"},
		{"b/a/b/c", "b", "a/b/c"},
		{"b//", "b", "/"},
		{"b/../x", "b", "../x"},
		{"b/%2e%2e%2fx", "b", "../x"},
		{"b/./x", "b", "./x"},
		{"b/a%2Fb", "b", "a/b"},
		{"b/%00", "b", "\x00"},
		{"b/%ff%FE", "b", "\xff\xfe"},
		{"b/\xff", "b", "\xff"},
		{"b/a+b", "b", "a+b"},
		{"b/%25252f", "b", "%252f"},
		{"b/%3F%23", "b", "?#"},
		{"b/http://x/", "b", "http://x/"},
		{"b/ü", "b", "ü"},
		{"%62/k", "b", "k"},
		{"b/" + strings.Repeat("%41", kv.MaxKeyBytes), "b", strings.Repeat("A", kv.MaxKeyBytes)},
	} {
		got, err := Key([]byte(c.path))
		if want := (kv.Key{Bucket: c.bucket, Name: c.name}); err != nil || got != want {
			t.Errorf("%.40q: got %.40q, %v", c.path, got, err)
		}
	}
}

func TestParseKeyRefuses(t *testing.T) {
	for _, c := range []struct{ path, message string }{
		{"", "missing key"},
		{"b", "missing key"},
		{"b/", "the key is empty"},
		{"/k", "a bucket name must have 1 to 128"},
		{"../k", "not allowed"},
		{"%2e%2e/k", "not allowed"},
		{"a%2fb/k", "use letters"},
		{"b%00/k", "use letters"},
		{strings.Repeat("b", 129) + "/k", "a bucket name must have 1 to 128"},
		{"b/%", "bad percent-encoding \"%\""},
		{"b/%4", "bad percent-encoding \"%4\""},
		{"b/%4g", "bad percent-encoding \"%4g\""},
		{"b/%%41", "bad percent-encoding \"%%4\""},
		{"b/%u0041", "bad percent-encoding \"%u0\""},
		{"b/" + strings.Repeat("x", kv.MaxKeyBytes+1), "at most 2048 bytes"},
		{"b%00/" + strings.Repeat("x", kv.MaxKeyBytes+1), "bad_request: bucket"},
	} {
		if _, err := Key([]byte(c.path)); err == nil || !strings.Contains(err.Error(), c.message) {
			t.Errorf("%.40q: %v, want %q", c.path, err, c.message)
		}
	}
}

func TestEscape(t *testing.T) {
	for name, want := range map[string]string{
		"a/b.c":   "a/b.c",
		"~-_09Zz": "~-_09Zz",
		"a b+c%":  "a%20b%2Bc%25",
		"\xff":    "%FF",
		"a//b":    "a%2F%2Fb",
		"a/../b":  "a%2F%2E%2E%2Fb",
		"./a.b":   "%2E%2Fa%2Eb",
		"a/":      "a%2F",
		"..a/b..": "..a/b..",
	} {
		if got := kv.EscapeName(name); got != want {
			t.Errorf("%q: %q, want %q", name, got, want)
		}
	}
}

func FuzzParseKey(f *testing.F) {
	for _, seed := range []string{"b/k", "b/%2e%2e/%00", "b//%zz", "%2e%2e/k", "b/%25%32%66"} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, path []byte) {
		key, err := Key(path)
		if err != nil {
			return
		}
		if err := key.Validate(); err != nil {
			t.Fatalf("%q became the invalid key %q: %v", path, key, err)
		}
		if again, err := Key([]byte(key.Bucket + "/" + kv.EscapeName(key.Name))); err != nil || again != key {
			t.Fatalf("%q: %q became %q, %v", path, key, again, err)
		}
	})
}
