package atomicbatch

import (
	"strings"
	"testing"
)

func applyText(document, patch string) (string, error) {
	members, err := parsePatch([]byte(patch))
	if err != nil {
		return "", err
	}
	merged, err := mergePatch([]byte(document), members)
	return string(merged), err
}

func TestMergePatch(t *testing.T) {
	for _, tt := range [][3]string{
		// The examples of RFC 7396, appendix A, in which both sides are objects.
		{`{"a":"b"}`, `{"a":"c"}`, `{"a":"c"}`},
		{`{"a":"b"}`, `{"b":"c"}`, `{"a":"b","b":"c"}`},
		{`{"a":"b"}`, `{"a":null}`, `{}`},
		{`{"a":"b","b":"c"}`, `{"a":null}`, `{"b":"c"}`},
		{`{"a":["b"]}`, `{"a":"c"}`, `{"a":"c"}`},
		{`{"a":"c"}`, `{"a":["b"]}`, `{"a":["b"]}`},
		{`{"a":{"b":"c"}}`, `{"a":{"b":"d","c":null}}`, `{"a":{"b":"d"}}`},
		{`{"a":[{"b":"c"}]}`, `{"a":[1]}`, `{"a":[1]}`},
		{`{"e":null}`, `{"a":1}`, `{"e":null,"a":1}`},
		{`{}`, `{"a":{"bb":{"ccc":null}}}`, `{"a":{"bb":{}}}`},

		{`{"a":[1]}`, `{"a":{"b":1,"c":null}}`, `{"a":{"b":1}}`},
		{`{"a":{"b":1}}`, `{"a":{},"c":{}}`, `{"a":{"b":1},"c":{}}`},
		{`{}`, `{"a":[{"b":null},null]}`, `{"a":[{"b":null},null]}`},
		{
			`{"a":18446744073709551615,"b":1.10}`, `{"c":-9223372036854775807,"d":1e400}`,
			`{"a":18446744073709551615,"b":1.10,"c":-9223372036854775807,"d":1e400}`,
		},
		{` { "z" : "<\u00e9>\ud83d" , "\u0061" : [ 1 ] } `, ` {"y":"&é","a":2,"":0} `, `{"z":"<\u00e9>\ud83d","a":2,"y":"&é","":0}`},
	} {
		if got, err := applyText(tt[0], tt[1]); got != tt[2] || err != nil {
			t.Errorf("%s patched with %s: got %s (%v), want %s", tt[0], tt[1], got, err, tt[2])
		}
	}
}

func TestMergePatchRefusesOtherText(t *testing.T) {
	for _, text := range []string{
		``, `null`, `1`, `"{}"`, `[{}]`, `{`, `{"a"}`, `{"a":}`, `{"a":{"b":1}`, `{}{}`, `{} x`, `{"a":1,"a":2}`, "{\"a\":\"\xff\"}",
		strings.Repeat(`{"a":`, 100_000) + "1" + strings.Repeat("}", 100_000),
	} {
		if got, err := applyText(text, `{"a":{"b":2}}`); err == nil {
			t.Errorf("the document %.20q becomes %.20q", text, got)
		}
		if got, err := applyText(`{}`, text); err == nil {
			t.Errorf("the patch %.20q gives %.20q", text, got)
		}
	}
}
