package datacmd

import "testing"

// An equals sign in a field name must be escaped, so that the first "=" in a NAME=VALUE line always ends the
// name.
func TestFieldNames(t *testing.T) {
	for name, want := range map[string]string{"a b": "a b", "a=b": "a%3Db", "a%3Db": "a%253Db"} {
		if got := printableFieldName(name); got != want {
			t.Errorf("%q is printed as %q, want %q", name, got, want)
		}
	}
}
