package parse

import "testing"

func TestJSONRefusesRepeatedNames(t *testing.T) {
	for text, valid := range map[string]bool{
		`{"a": 1, "b": {"a": "a"}, "c": [{"a": 1}, {"a": 1}, {}]}`: true,
		`{"a": "\"a\": }{\\", "A": ["a", "a"]}`:                    true,
		`"}"`:                                                      true,
		`{"a": 1, "b": {"c": 1}, "a" : 2}`:                         false,
		`[{"b": {"\\": 1, "\\": 1}}]`:                              false,
	} {
		if err := JSON([]byte(text), new(any)); (err == nil) != valid {
			t.Errorf("%s: %v", text, err)
		}
	}
}
