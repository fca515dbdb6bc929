package jsontext

import (
	"encoding/json"
	"strings"
	"testing"

	"pgregory.net/rapid"
)

func TestText(t *testing.T) {
	for text, want := range map[Text]string{"": `""`, "é\n": `"é\n"`, "a\xff": `{"base64":"Yf8="}`} {
		if b, err := json.Marshal(text); err != nil || string(b) != want {
			t.Errorf("%q: %s, %v", text, b, err)
		}
	}
	rapid.Check(t, func(t *rapid.T) {
		text := Text(rapid.SliceOfN(rapid.Byte(), 0, 4).Draw(t, "bytes"))
		b, err := json.Marshal(text)
		var back Text
		if err != nil || json.Unmarshal(b, &back) != nil || back != text {
			t.Fatalf("%q became %s, %q, %v", text, b, back, err)
		}
	})
	for _, bad := range []string{"1", `{"base64":"?"}`, "[]"} {
		if json.Unmarshal([]byte(bad), new(Text)) == nil {
			t.Errorf("%s was accepted as a Text", bad)
		}
	}
}

// document is a JSON request body that contains both [Text] and [Name] values.
type document struct {
	Items []Text        `json:"items"`
	Named map[Name]Text `json:"named"`
}

func TestNames(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		name := rapid.OneOf(rapid.String(), rapid.SampledFrom([]string{"base64:", "base64:/w==", "a&b<c>", "a\xff"})).Draw(t, "name")
		b, err := json.Marshal(map[string]any{"named": map[string]Text{Name(name).JSON(): Text(name)}})
		if err != nil {
			t.Fatal(err)
		}
		var out document
		if err := json.Unmarshal(b, &out); err != nil || len(out.Named) != 1 || out.Named[Name(name)] != Text(name) {
			t.Fatalf("%s reads as %+v, %v", b, out, err)
		}
	})
}

func TestInvalidTextIsRejected(t *testing.T) {
	for body, want := range map[string]string{
		`{"items": [5]}`:               "put it in quotes",
		`{"items": [{"base64": "?"}]}`: "is not a valid string",
		`{"items": [{"base32": "x"}]}`: "is not a valid string",
		`{"items": [{}]}`:              "is not a valid string",
		`{"named": {"base64:?": "x"}}`: "invalid base64",
	} {
		if err := json.Unmarshal([]byte(body), new(document)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", body, err, want)
		}
	}
}
