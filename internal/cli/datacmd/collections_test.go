package datacmd

import "testing"

// TestFieldNames: the first equals sign of a line ends the name of the field.
func TestFieldNames(t *testing.T) {
	for name, want := range map[string]string{"a b": "a b", "a=b": "a%3Db", "a%3Db": "a%253Db"} {
		if got := printableFieldName(name); got != want {
			t.Errorf("%q is printed as %q, want %q", name, got, want)
		}
	}
}
