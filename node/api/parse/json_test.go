package parse

import "testing"

func TestJSONRefusesRepeatedNames(t *testing.T) {
	for text, valid := range map[string]bool{
		`{"a": 1, "b": {"a": "a"}, "c": [{"a": 1}, {"a": 1}, {}]}`: true,
		`{"a": "\"a\": }{\\", "A": ["a", "a"]}`:                    true,
		"[\"\xff\", \"\\ud83d\"]":                                  true,
		`"}"`:                                                      true,
		`{"a": 1, "b": {"c": 1}, "a" : 2}`:                         false,
		`[{"b": {"\\": 1, "\\": 1}}]`:                              false,
	} {
		if err := JSON([]byte(text), new(any)); (err == nil) != valid {
			t.Errorf("%s: %v", text, err)
		}
	}
}

func TestJSONErrorsNameTheCause(t *testing.T) {
	for text, want := range map[string]string{
		`{"a": 1, "\u0061": 2}`:        `"a" is given twice in one object`,
		`{"a": {"x/y": 1, "x\/y": 2}}`: `"x/y" is given twice in one object`,
		`{"b": 1}`:                     `unknown field "b"`,
		`{"a": 1} {}`:                  "unexpected data after the JSON object",
		`{"a": 1`:                      "unexpected EOF",
		`{"a": x}`:                     "invalid character 'x' at start of value",
		`[]`:                           "the body cannot be of type array",
		" \n":                          "the body is empty",
	} {
		if err := JSON([]byte(text), new(struct{ A any })); err == nil || DescribeJSONError(err) != want {
			t.Errorf("%s: %v, want %s", text, err, want)
		}
	}
}
