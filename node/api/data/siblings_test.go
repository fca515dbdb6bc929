package data

import (
	"bytes"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// The chosen multipart boundary must not occur in any value, even if a value contains the first boundary that
// is tried.
func TestBoundaryIsInNoValue(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		values := make([]coordinator.Value, 3)
		for i, data := range []string{"a", "b", "c"} {
			values[i].Value, values[i].Data = kv.ValueOf([]byte(data)), []byte(data)
		}
		first := boundaryFor(values)
		at := rapid.IntRange(0, 2).Draw(t, "at")
		// Put the boundary into a value but keep the old checksum, as if an attacker had found a checksum
		// collision.
		values[at].Data = []byte(rapid.StringN(0, 9, -1).Draw(t, "before") + first + rapid.StringN(0, 9, -1).Draw(t, "after"))
		second := boundaryFor(values)
		if first == second || bytes.Contains(values[at].Data, []byte(second)) {
			t.Fatalf("%q, then %q for %q", first, second, values[at].Data)
		}
	})
}

func TestPrefersJSON(t *testing.T) {
	for accept, want := range map[string]bool{
		"":                      false,
		"*/*":                   false,
		"application/*":         true,
		"multipart/*":           false,
		"application/*, */*":    true,
		"application/json, */*": true,
		"multipart/mixed;q=0":   true,
		"*/*, multipart/*;q=0":  true,
		"application/json;q=0.2, application/*, multipart/mixed;q=0.5": false,
		"application/json":                        true,
		"APPLICATION/JSON":                        true,
		"application/json;q=0":                    false,
		"application/json; q=0.5":                 true,
		"application/json;q=0.5, multipart/mixed": false,
		"application/json, multipart/mixed":       false,
		"multipart/mixed;q=0.1,application/json":  true,
		"text/html, application/json;v=1;q=0.3":   true,
		"application/json;q=x":                    false,
		"application/json;q=NaN":                  false,
		"application/jsonp":                       false,
	} {
		if result := prefersJSON([]byte(accept)); result != want {
			t.Errorf("%q: %v", accept, result)
		}
	}
}

func TestStoredContentTypeCannotAddHeaders(t *testing.T) {
	for stored, want := range map[string]string{
		"text/plain": "text/plain", "text/plain\r\nX-Extra: 1": typeOctetStream, "a\nb": typeOctetStream, "a\rb": typeOctetStream,
	} {
		value := kv.ValueOf([]byte("milk"))
		value.ContentType = stored
		if got := contentType(value); got != want {
			t.Errorf("the stored content type %q is sent as %q, want %q", stored, got, want)
		}
	}
}
