package jsontext

import (
	"bytes"
	"testing"
)

func FuzzText(f *testing.F) {
	for _, seed := range []string{`"a\u00e9\n"`, `{"base64": "/w=="}`, "\x01\"\u2028<", "\xff", "\b\f\n\r\t\\\x7f\u2029€", "", "base64:/w=="} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		encoded, err := Text(b).MarshalJSON()
		if err != nil || len(encoded) > Size(b) {
			t.Fatalf("%q is encoded as %s (%v), but Size returns %d", b, encoded, err, Size(b))
		}
		var written bytes.Buffer
		if err := Write(&written, b); err != nil || !bytes.Equal(written.Bytes(), encoded) {
			t.Fatalf("%q is encoded as %s, but written as %s (%v)", b, encoded, &written, err)
		}
		var text Text
		if err := text.UnmarshalJSON(encoded); err != nil || string(text) != string(b) {
			t.Fatalf("%q came back from a Text round trip as %q, %v", b, text, err)
		}
		var name Name
		if err := name.UnmarshalText([]byte(Name(b).JSON())); err != nil || string(name) != string(b) {
			t.Fatalf("%q came back from a Name round trip as %q, %v", b, name, err)
		}
	})
}
