package admin

import (
	"fmt"
	"strings"
	"testing"

	"github.com/starling-kv/starling/coordinator"
)

// listed are keys a, b and so on, as a list returns them that goes on behind next.
func listed(names, next string) coordinator.Listed {
	l := coordinator.Listed{Next: next}
	for name := range strings.FieldsSeq(names) {
		l.Keys = append(l.Keys, coordinator.ListedKey{Name: name, Presence: coordinator.Presence{Values: 1}})
	}
	return l
}

func TestCopiedPages(t *testing.T) {
	for _, c := range []struct {
		from, has coordinator.Listed
		exact     bool
		want      string
	}{
		{listed("a b c", ""), listed("", ""), false, `a b c to ""`},
		{listed("a b c", "c"), listed("b d", "d"), false, `a b(there) c to "c"`},
		{listed("a b c d", "d"), listed("b c", "c"), true, `a b(there) c(there) to "c"`},
		{listed("b", ""), listed("a b c", "c"), true, `b(there) a(gone) c(gone) to "c"`},
		{listed("b d", "d"), listed("a c e", ""), true, `b d a(gone) c(gone) to "d"`},
		{listed("", ""), listed("a", ""), false, `to ""`},
	} {
		keys, next := mergeToCopy(c.from, c.has, c.exact)
		var all strings.Builder
		for _, k := range keys {
			all.WriteString(k.Name + map[bool]string{true: "(there)"}[k.there] + map[bool]string{true: "(gone)"}[k.gone] + " ")
		}
		if got := fmt.Sprintf("%sto %q", all.String(), next); got != c.want {
			t.Errorf("%v and %v: %s, want %s", c.from, c.has, got, c.want)
		}
	}
}
