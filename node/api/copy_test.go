package api

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/kv"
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

// A copy needs a token that may read one bucket and write the other.
func TestCopying(t *testing.T) {
	table := new(accessTable)
	store := &scripted{list: func(context.Context, coordinator.List) (coordinator.Listed, error) {
		return coordinator.Listed{Keys: []coordinator.ListedKey{{Name: "a"}, {Name: "b"}}, Next: "b"}, nil
	}}
	var once sync.Once
	n := start(t, store, withAccess(table), func(o *Options) {
		o.Copy = func(_ context.Context, from, to kv.Key, _ bool) (_ bool, err error) {
			once.Do(func() { err = &kv.Error{Code: kv.CodeTimeout} }) // it is tried again
			if err != nil {
				return false, err
			}
			if from.Name == "b" {
				return false, errors.New("no room")
			}
			return from == kv.Key{Bucket: "more", Name: "a"} && to == kv.Key{Bucket: "b", Name: "a"}, nil
		}
	})
	may := func(role access.Role, bucket string) string {
		text, _, err := table.give(access.Grant{Role: role, Buckets: []string{bucket}})
		if err != nil {
			t.Fatal(err)
		}
		return "Authorization: Bearer " + text
	}
	all, one := may(access.Write, "*"), may(access.Write, "b")
	table.shut()
	for _, c := range []struct {
		target, who string
		status      int
		says        string
	}{
		{"/copy/b?from=more", all, 200, `{"copied":1,"same":0,"deleted":0,"failed":[{"key":"b","error":"no room"}],"next":"b"}`},
		{"/copy/b?from=more", one, 403, "read"},
		{"/copy/b?from=b", all, 400, "itself"},
		{"/copy/b", all, 400, "from"},
		{"/copy/b?from=more&missing=true&delete=true", all, 400, "choose one"},
		{"/copy/none?from=b", all, 404, "starling bucket set none"},
	} {
		if a := do(t, n.admin, "POST", c.target, "", c.who); a.status != c.status || !strings.Contains(a.body, c.says) {
			t.Errorf("%s: %d %s, want %d %s", c.target, a.status, a.body, c.status, c.says)
		}
	}
}
